import java.util.*;
import org.apache.kafka.common.protocol.Errors;
import org.apache.kafka.common.record.internal.Records;

/**
 * Records the results of ListOffsets as a topic is uploaded, evicted and trimmed. The brokers may differ in their segment boundaries and
 * leader epochs, so a result is the order of the offsets, such as {@code 0 = earliest < local < tiered+1 = pending < latest}.
 */
final class Offsets {
    private static final String SMALL_SEGMENTS = "segment.bytes=1048576";
    /** Retains more than one closed segment, so that some records are in both tiers. */
    private static final String EVICT = "local.retention.bytes=2000000";

    private final Broker broker;
    private final Map<String, String> results;
    private final String topic;
    private boolean wasUploaded;

    Offsets(Broker broker, Map<String, String> results, String topic) {
        this.broker = broker;
        this.results = results;
        this.topic = topic;
    }

    void untiered() throws Exception {
        create("");
        observe("empty");
        write(3);
        observe("written");
        trim("trimmed", 15);
        for (int version = 7; version <= 11; version++) {
            for (long query : new long[] {Broker.EARLIEST_LOCAL, Broker.LATEST_TIERED, Broker.EARLIEST_PENDING}) {
                results.put("%s: %d in version %d".formatted(topic, query, version),
                        "error " + broker.listOffsets(topic, query, version).get("errorCode"));
            }
        }
    }

    void trimmed() throws Exception {
        create(Settings.ON);
        observe("empty");
        write(1);
        observe("only the active segment");
        write(7);
        awaitUploads();
        observe("uploaded");
        evict();
        observe("evicted");
        long uploaded = offset(Broker.LATEST_TIERED) + 1;
        trim("trimmed inside the evicted range", 5);
        trim("trimmed inside the range in both tiers", uploaded - 5);
        trim("trimmed to the end of the uploads", uploaded);
        trim("trimmed past the uploads", uploaded + 5);
        write(2);
        awaitUploads();
        observe("uploaded after the trim");
        trim("trimmed to the end", offset(Broker.LATEST));
    }

    void readOnly() throws Exception {
        create(Settings.ON + " " + Settings.NO_COPY);
        write(3);
        observe("nothing uploaded");
        trim("trimmed", 15);
        broker.alter(topic, "remote.log.copy.disable=false").require();
        awaitUploads();
        observe("copying enabled");
    }

    void switched() throws Exception {
        create("");
        write(8);
        broker.alter(topic, Settings.ON).require();
        awaitUploads();
        evict();
        observe("enabled for existing records");
        broker.alter(topic, "local.retention.bytes " + Settings.NO_COPY).require();
        observe("copying disabled");
        broker.alter(topic, Settings.OFF + " " + Settings.DELETE).require();
        broker.await("the remote records to be dropped", () -> offset(Broker.EARLIEST) > 0 && offset(Broker.LATEST_TIERED) < 0);
        wasUploaded = false;
        observe("disabled");
        broker.alter(topic, Settings.ON + " remote.log.copy.disable").require();
        write(2);
        awaitUploads();
        observe("enabled again");
    }

    /** Kafka closes the idle segment because of local.retention.ms. Without segment.ms, Timberline would wait for a minute. */
    void idle() throws Exception {
        create(Settings.ON + " local.retention.ms=500 segment.ms=500");
        write(2);
        broker.await("all records to be evicted", () -> offset(Broker.EARLIEST_LOCAL) == offset(Broker.LATEST));
        observe("everything evicted");
    }

    private void create(String settings) throws Exception {
        broker.create(topic, SMALL_SEGMENTS + " " + settings).require();
    }

    private void write(int batches) throws Exception {
        for (int batch = 0; batch < batches; batch++) broker.produce(topic, System.currentTimeMillis() - Broker.RECORDS_PER_BATCH);
    }

    private long offset(long query) throws Exception {
        return broker.offset(topic, query).offset();
    }

    /** The active segment has room for only one batch. */
    private void awaitUploads() throws Exception {
        long closed = offset(Broker.LATEST) - Broker.RECORDS_PER_BATCH;
        broker.await("the closed segments to be uploaded", () -> offset(Broker.LATEST_TIERED) + 1 >= closed);
        wasUploaded = true;
    }

    private void evict() throws Exception {
        broker.alter(topic, EVICT).require();
        broker.await("a segment to be evicted", () -> offset(Broker.EARLIEST_LOCAL) > 0);
    }

    private void trim(String state, long offset) throws Exception {
        broker.trim(topic, offset);
        observe(state);
    }

    private void observe(String state) throws Exception {
        Map<String, Broker.Offset> responses = new LinkedHashMap<>();
        responses.put("earliest", broker.offset(topic, Broker.EARLIEST));
        responses.put("local", broker.offset(topic, Broker.EARLIEST_LOCAL));
        responses.put("tiered", broker.offset(topic, Broker.LATEST_TIERED));
        responses.put("pending", broker.offset(topic, Broker.EARLIEST_PENDING));
        responses.put("latest", broker.offset(topic, Broker.LATEST));
        // Once every uploaded record is trimmed, Kafka keeps the last uploaded offset, whereas Timberline soon returns -1.
        if (responses.get("tiered").offset() < responses.get("earliest").offset() && wasUploaded) responses.remove("tiered");

        var order = new TreeMap<Long, List<String>>(Map.of(-1L, new ArrayList<>(List.of("-1")), 0L, new ArrayList<>(List.of("0"))));
        List<String> withoutEpoch = new ArrayList<>(), timestamps = new ArrayList<>();
        responses.forEach((name, response) -> {
            boolean inclusive = name.equals("tiered") && response.offset() >= 0;
            order.computeIfAbsent(response.offset() + (inclusive ? 1 : 0), offset -> new ArrayList<>()).add(inclusive ? "tiered+1" : name);
            if (response.epoch() < 0) withoutEpoch.add(name);
            timestamps.add(name + " " + response.timestamp());
        });
        String prefix = topic + ": " + state + ": ";
        results.put(prefix + "offsets", String.join(" < ", order.values().stream().map(names -> String.join(" = ", names)).toList()));
        results.put(prefix + "no leader epoch", withoutEpoch.toString());
        results.put(prefix + "timestamps", timestamps.toString());

        long start = responses.get("earliest").offset();
        results.put(prefix + "fetch at the log start", fetch(start));
        if (start > 0) results.put(prefix + "fetch before the log start", fetch(start - 1));
    }

    private String fetch(long offset) throws Exception {
        var response = broker.fetch(topic, offset);
        if (response.errorCode() != 0) return Errors.forCode(response.errorCode()).name();
        var batches = ((Records) response.records()).batches().iterator();
        if (!batches.hasNext()) return "no records";
        var first = batches.next();
        return first.baseOffset() <= offset && offset <= first.lastOffset() ? "the batch with that offset" : "another batch";
    }
}
