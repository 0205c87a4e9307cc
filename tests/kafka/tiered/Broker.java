import com.fasterxml.jackson.databind.JsonNode;
import java.io.IOException;
import java.util.*;
import java.util.concurrent.Callable;
import org.apache.kafka.common.compress.Compression;
import org.apache.kafka.common.message.*;
import org.apache.kafka.common.protocol.*;
import org.apache.kafka.common.record.internal.*;

/** The requests of the comparison, sent to a single broker. Every topic has one partition. */
final class Broker {
    static final long LATEST = -1, EARLIEST = -2, EARLIEST_LOCAL = -4, LATEST_TIERED = -5, EARLIEST_PENDING = -6;
    static final int RECORDS_PER_BATCH = 10;
    /** Two batches exceed the smallest segment size. */
    private static final int VALUE_BYTES = 60_000;
    static final int TIMEOUT_S = Integer.parseInt(System.getenv().getOrDefault("TIMEOUT_S", "90"));
    private static final Set<Errors> NOT_READY = EnumSet.of(Errors.UNKNOWN_TOPIC_OR_PARTITION, Errors.NOT_LEADER_OR_FOLLOWER,
            Errors.LEADER_NOT_AVAILABLE, Errors.REPLICA_NOT_AVAILABLE, Errors.OFFSET_NOT_AVAILABLE,
            Errors.REQUEST_TIMED_OUT); // Kafka occasionally returns this for a lookup in the remote tier

    record Status(Errors error, String message) {
        Status(JsonNode response) {
            this(errorOf(response), response.path("errorMessage").asText(""));
        }

        void require() {
            if (error != Errors.NONE) throw new IllegalStateException(error + " " + message);
        }
    }

    record Offset(long offset, long timestamp, int epoch) {}

    final String name, address;
    private final Connection connection;

    Broker(String name, int port) {
        this.name = name;
        address = "127.0.0.1:" + port;
        connection = new Connection(port);
    }

    private static Errors errorOf(JsonNode response) {
        return Errors.forCode((short) response.get("errorCode").asInt());
    }

    void await(String goal, Callable<Boolean> condition) throws Exception {
        long deadline = System.nanoTime() + TIMEOUT_S * 1_000_000_000L;
        while (!condition.call()) {
            if (System.nanoTime() > deadline) throw new IllegalStateException(name + ": timed out waiting for " + goal);
            Thread.sleep(50);
        }
    }

    /** Repeats the request while the topic is not ready, and returns the part of the response at the JSON pointer. */
    private JsonNode call(ApiKeys api, int version, String pointer, String format, Object... values) throws Exception {
        ApiMessage request = Connection.parse(api, format.formatted(values));
        JsonNode[] part = {null};
        await(api.name + " to be accepted", () -> {
            part[0] = Connection.JSON.valueToTree(connection.send(request, version)).at(pointer);
            return !NOT_READY.contains(errorOf(part[0]));
        });
        return part[0];
    }

    /** Converts "a=1 b" to JSON. A name without a value is deleted, which only IncrementalAlterConfigs can express. */
    private static String configs(String settings, boolean incremental) {
        var list = new StringJoiner(",", "[", "]");
        for (String setting : settings.split(" ")) {
            String[] parts = setting.split("=", 2);
            if (parts.length == 2) list.add("{name: '%s', value: '%s'}".formatted(parts[0], parts[1]));
            else if (incremental && !setting.isEmpty()) list.add("{name: '%s', configOperation: 1, value: null}".formatted(setting));
        }
        return list.toString();
    }

    Status create(String topic, String settings) throws Exception {
        var status = new Status(call(ApiKeys.CREATE_TOPICS, 7, "/topics/0",
                "{topics: [{name: '%s', numPartitions: 1, replicationFactor: 1, configs: %s}], timeoutMs: 30000}", topic, configs(settings, false)));
        if (status.error == Errors.NONE) offset(topic, LATEST);
        return status;
    }

    Status alter(String topic, String settings) throws Exception {
        return new Status(call(ApiKeys.INCREMENTAL_ALTER_CONFIGS, 1, "/responses/0",
                "{resources: [{resourceType: 2, resourceName: '%s', configs: %s}]}", topic, configs(settings, true)));
    }

    Status replace(String topic, String settings) throws Exception {
        return new Status(call(ApiKeys.ALTER_CONFIGS, 2, "/responses/0",
                "{resources: [{resourceType: 2, resourceName: '%s', configs: %s}]}", topic, configs(settings, false)));
    }

    /** Returns a missing node if the broker does not list the setting. */
    JsonNode describe(String topic, String key) throws Exception {
        return call(ApiKeys.DESCRIBE_CONFIGS, 4, "/results/0",
                "{resources: [{resourceType: 2, resourceName: '%s', configurationKeys: ['%s']}]}", topic, key).at("/configs/0");
    }

    void delete(String topic) throws Exception {
        new Status(call(ApiKeys.DELETE_TOPICS, 5, "/responses/0", "{topicNames: ['%s'], timeoutMs: 30000}", topic)).require();
    }

    /** Writes one batch whose records have consecutive timestamps. */
    void produce(String topic, long timestamp) throws IOException {
        var records = new SimpleRecord[RECORDS_PER_BATCH];
        Arrays.setAll(records, index -> new SimpleRecord(timestamp + index, new byte[VALUE_BYTES]));
        var request = (ProduceRequestData) Connection.parse(ApiKeys.PRODUCE,
                "{acks: -1, timeoutMs: 30000, topicData: [{name: '%s', partitionData: [{index: 0}]}]}".formatted(topic));
        request.topicData().iterator().next().partitionData().get(0).setRecords(MemoryRecords.withRecords(Compression.NONE, records));
        new Status(Connection.JSON.valueToTree(connection.send(request, 9)).at("/responses/0/partitionResponses/0")).require();
    }

    void trim(String topic, long offset) throws Exception {
        new Status(call(ApiKeys.DELETE_RECORDS, 2, "/topics/0/partitions/0",
                "{topics: [{name: '%s', partitions: [{partitionIndex: 0, offset: %d}]}], timeoutMs: 30000}", topic, offset)).require();
    }

    JsonNode listOffsets(String topic, long timestamp, int version) throws Exception {
        return call(ApiKeys.LIST_OFFSETS, version, "/topics/0/partitions/0",
                "{replicaId: -1, timeoutMs: 30000, topics: [{name: '%s', partitions: [{partitionIndex: 0, timestamp: %d}]}]}", topic, timestamp);
    }

    Offset offset(String topic, long timestamp) throws Exception {
        JsonNode response = listOffsets(topic, timestamp, 11);
        new Status(response).require();
        return new Offset(response.get("offset").asLong(), response.get("timestamp").asLong(), response.get("leaderEpoch").asInt());
    }

    FetchResponseData.PartitionData fetch(String topic, long offset) throws IOException {
        ApiMessage request = Connection.parse(ApiKeys.FETCH, """
                {replicaId: -1, maxWaitMs: 100, minBytes: 1,
                 topics: [{topic: '%s', partitions: [{partition: 0, fetchOffset: %d, partitionMaxBytes: 1}]}]}
                """.formatted(topic, offset));
        return ((FetchResponseData) connection.send(request, 12)).responses().get(0).partitions().get(0);
    }
}
