package timberline;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.File;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.util.ArrayList;
import java.util.Collection;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.stream.IntStream;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.AlterConfigOp;
import org.apache.kafka.clients.admin.ConfigEntry;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.message.MetadataResponseData;
import org.apache.kafka.common.requests.AbstractRequest;
import org.apache.kafka.common.requests.AbstractResponse;
import org.apache.kafka.common.requests.MetadataRequest;
import org.apache.kafka.common.requests.MetadataResponse;
import org.apache.kafka.server.IntegrationTestUtils;

/** One `timberline server --ephemeral`. Broker IDs start at 0 here, as in Kafka's tests; see Translation. */
public final class Cluster {
    /** Kafka's setting, and the flag that it becomes. Other settings are ignored. */
    private static final Map<String, String> FLAGS = Map.ofEntries(
        Map.entry("auto.create.topics.enable", "kafka.auto_create_topics=%s"),
        Map.entry("num.partitions", "kafka.partitions=%s"),
        Map.entry("message.max.bytes", "log.max_message_bytes=%sB"),
        Map.entry("group.initial.rebalance.delay.ms", "kafka.first_rebalance_delay=%sms"),
        Map.entry("group.max.size", "groups.members_max=%s"),
        Map.entry("group.consumer.max.size", "groups.members_max=%s"),
        Map.entry("producer.id.expiration.ms", "log.producer_expiry=%sms"),
        Map.entry("producer.id.expiration.check.interval.ms", "log.housekeeping_interval=%sms"),
        Map.entry("log.retention.check.interval.ms", "log.housekeeping_interval=100ms"), // Timberline's minimum
        Map.entry("transaction.max.timeout.ms", "transactions.max_timeout=7d"), // Timberline's maximum
        Map.entry("transactional.id.expiration.ms", "transactions.ids_retention=%sms"));
    /** Timberline has these only per queue, so they are set on the group IDs that the tests use. */
    private static final List<String> QUEUE_DEFAULTS =
        List.of("share.record.lock.duration.ms", "share.delivery.count.limit", "share.partition.max.record.locks");
    /** Plug-ins that Timberline has built in. Tests of share groups run with each of Kafka's two stores for their state. */
    private static final Set<String> BUILT_IN = Set.of("authorizer.class.name", "group.share.persister.class.name");

    public final int size;
    private final boolean isSecured;
    final Map<String, String> settings;
    private final Set<Integer> running = ConcurrentHashMap.newKeySet();
    private Process process;
    private JsonNode ready;

    public Cluster(int brokers, Map<String, String> settings, boolean isSecured) {
        require(brokers <= 3, "more than three brokers");
        require(!settings.containsKey("group.share.max.size"), "a limit on the members of a share group");
        require(isSecured || !settings.containsKey("authorizer.class.name"), "ACLs without TLS");
        settings.forEach((key, value) -> require(value.isEmpty() || BUILT_IN.contains(key) || !key.matches(".*(class|class\\.name|reporters)"), "a plug-in: " + key));
        this.size = brokers == 1 ? 1 : 3;
        this.settings = settings;
        this.isSecured = isSecured;
    }

    /** An Error, so that the tests' retry loops do not swallow it. The runner reports it as "needs". */
    public static Error unsupported(String what) { return new Error("needs " + what); }

    public static void require(boolean condition, String what) {
        if (!condition) throw unsupported(what);
    }

    public synchronized void start() {
        if (process != null) return;
        var command = new ArrayList<>(List.of(System.getenv("TIMBERLINE"), "server", "--ephemeral", "--brokers", "" + size));
        // Some tests connect long before their first request. Kafka allows them ten minutes.
        var flags = new java.util.TreeMap<>(Map.of("kafka.partitions", "1", "listen.handshake_timeout", "10m"));
        // With the default, a busy machine causes elections.
        flags.put("cluster.election_timeout", "1s");
        if (isSecured) flags.putAll(Security.flags(settings));
        FLAGS.forEach((key, flag) -> {
            if (settings.containsKey(key)) flags.put(flag.split("=")[0], flag.split("=")[1].formatted(settings.get(key)));
        });
        // The heartbeat interval is a quarter of the session timeout. Shorter sessions would expire on a busy machine.
        boolean comparesInterval = "5000".equals(settings.get("group.consumer.heartbeat.interval.ms")) || settings.containsKey("group.consumer.migration.policy");
        if (comparesInterval) flags.put("groups.session_timeout", "20s");
        flags.forEach((key, value) -> command.addAll(List.of("--set", key + "=" + value)));
        try {
            process = new ProcessBuilder(command).redirectError(ProcessBuilder.Redirect.appendTo(new File("timberline.log"))).start();
            String line = process.inputReader().readLine();
            if (line == null) throw new IOException("did not start: " + command);
            ready = new ObjectMapper().readTree(line);
            IntStream.range(0, size).forEach(running::add);
            if (flags.containsKey("access.mode")) Security.createFirstUser(ready.get("grpc").asText());
            setQueueDefaults();
        } catch (Exception e) {
            close();
            throw new IllegalStateException(e);
        }
    }

    private void setQueueDefaults() throws Exception {
        Collection<AlterConfigOp> changes = QUEUE_DEFAULTS.stream().filter(key -> settings.containsKey("group." + key))
            .map(key -> new AlterConfigOp(new ConfigEntry(key, settings.get("group." + key)), AlterConfigOp.OpType.SET)).toList();
        if (changes.isEmpty()) return;
        try (var admin = Admin.create(Map.of("bootstrap.servers", bootstrapServers()))) {
            for (var group : List.of("group1", "group2", "group")) {
                admin.incrementalAlterConfigs(Map.of(new ConfigResource(ConfigResource.Type.GROUP, group), changes)).all().get();
            }
        }
    }

    public String bootstrapServers() { return ready.get("kafka").asText(); }
    int port(int id) { return Integer.parseInt(bootstrapServers().split(",")[id].split(":")[1]); }
    boolean isRunning(int id) { return running.contains(id); }
    int anyRunning() { return running.iterator().next(); }

    synchronized void kill(int id) {
        if (running.remove(id)) send("kill " + (id + 1));
    }

    synchronized void restart(int id) {
        if (running.contains(id)) return;
        send("restart " + (id + 1));
        running.add(id);
    }

    private void send(String command) {
        try {
            process.outputWriter().append(command).append('\n').flush();
            String response = process.inputReader().readLine();
            if (response == null || !response.contains("\"ok\":true")) throw new IOException(command + ": " + response);
        } catch (IOException e) {
            throw new UncheckedIOException(e);
        }
    }

    /** Sends a request to one broker. */
    <T extends AbstractResponse> T ask(int id, AbstractRequest request) throws IOException {
        try (var socket = isSecured ? Security.connect(port(id)) : IntegrationTestUtils.connect(port(id))) {
            return IntegrationTestUtils.sendAndReceive(request, socket);
        }
    }

    /** What one broker knows about all topics. */
    MetadataResponseData metadata(int id) throws IOException {
        return this.<MetadataResponse>ask(id, MetadataRequest.Builder.allTopics().build()).data();
    }

    public void close() {
        running.clear();
        if (process == null) return;
        process.destroy();
        process.onExit().join();
    }
}
