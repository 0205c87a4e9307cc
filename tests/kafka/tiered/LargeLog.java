import java.time.Duration;
import java.util.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.*;

/**
 * Writes a seeded history of interleaved transactions with unordered timestamps to a tiered topic and to an untiered twin, and compares
 * reads and timestamp lookups at random positions. Unlike those of the reader matrix, these segments are large and have many batches.
 */
final class LargeLog {
    private static final TopicPartition TIERED = new TopicPartition("large", 0), TWIN = new TopicPartition("large-twin", 0);
    private static final int PRODUCERS = 3, WRITES = 400, READS = 25, RECORDS_PER_READ = 300, LOOKUPS = 100;
    private static final int WRITE_INTERVAL_MS = 1000, TIMESTAMP_JITTER_MS = 30_000;
    private static final String END = "end";

    private final Broker broker;
    private final Random random = new Random(1);
    private final long firstTimestamp = System.currentTimeMillis() - Duration.ofHours(1).toMillis();

    private LargeLog(Broker broker) {
        this.broker = broker;
    }

    static void run(Broker broker, Map<String, String> results) throws Exception {
        var log = new LargeLog(broker);
        broker.create(TIERED.topic(), Settings.ON + " segment.bytes=5000000 local.retention.bytes=0").require();
        broker.create(TWIN.topic(), "").require();
        log.write();
        long end = broker.offset(TIERED.topic(), Broker.LATEST).offset();
        broker.await("most records to be evicted", () -> broker.offset(TIERED.topic(), Broker.EARLIEST_LOCAL).offset() > end * 2 / 3);
        for (long start : new long[] {0, end / 3}) {
            for (var partition : List.of(TIERED, TWIN)) broker.trim(partition.topic(), start);
            String prefix = start == 0 ? "large log: " : "large log, trimmed: ";
            results.put(prefix + "lookups by timestamp", log.compareLookups());
            for (String isolation : List.of("read_committed", "read_uncommitted")) {
                results.put(prefix + isolation, log.compareReads(isolation, start, end));
            }
        }
    }

    private KafkaProducer<String, byte[]> producer(Map<String, Object> overrides) {
        var config = new HashMap<>(overrides);
        config.put("bootstrap.servers", broker.address);
        config.put("retry.backoff.ms", 10);
        return new KafkaProducer<>(config, new StringSerializer(), new ByteArraySerializer());
    }

    private void write() throws Exception {
        List<KafkaProducer<String, byte[]>> producers = new ArrayList<>();
        for (int index = 0; index < PRODUCERS; index++) {
            producers.add(producer(Map.of("transactional.id", "large-" + index, "transaction.timeout.ms", 600_000)));
            producers.get(index).initTransactions();
            producers.get(index).beginTransaction();
        }
        for (int write = 0; write < WRITES; write++) {
            int index = random.nextInt(PRODUCERS);
            for (int count = 1 + random.nextInt(20); count > 0; count--) {
                send(producers.get(index), write + "-" + count, (long) write * WRITE_INTERVAL_MS + random.nextInt(TIMESTAMP_JITTER_MS));
            }
            producers.get(index).flush();
            // The transaction of producer 0 spans all segments, and is aborted.
            if (index > 0 && random.nextInt(8) == 0) {
                end(producers.get(index), random.nextBoolean());
                producers.get(index).beginTransaction();
            }
        }
        for (var producer : producers) {
            send(producer, "aborted", 0);
            producer.flush();
            end(producer, false);
            producer.close();
        }
        try (var producer = producer(Map.of())) {
            send(producer, END, 0);
        }
    }

    private void send(KafkaProducer<String, byte[]> producer, String key, long time) {
        byte[] value = new byte[random.nextInt(10_000)];
        random.nextBytes(value);
        for (var partition : List.of(TIERED, TWIN)) producer.send(new ProducerRecord<>(partition.topic(), 0, firstTimestamp + time, key, value));
    }

    /** Waits for the markers, so that they have the same offset in both topics. */
    private void end(KafkaProducer<String, byte[]> producer, boolean commit) throws Exception {
        long end = broker.offset(TWIN.topic(), Broker.LATEST).offset();
        if (commit) producer.commitTransaction();
        else producer.abortTransaction();
        for (var partition : List.of(TIERED, TWIN)) {
            broker.await("a transaction marker", () -> broker.offset(partition.topic(), Broker.LATEST).offset() > end);
        }
    }

    private String compareLookups() throws Exception {
        for (int lookup = 0; lookup < LOOKUPS; lookup++) {
            long timestamp = firstTimestamp + random.nextInt(WRITES * WRITE_INTERVAL_MS);
            long actual = broker.offset(TIERED.topic(), timestamp).offset(), expected = broker.offset(TWIN.topic(), timestamp).offset();
            if (actual != expected) return "offset %d instead of %d".formatted(actual, expected);
        }
        return "as on the twin";
    }

    private String compareReads(String isolation, long start, long end) throws Exception {
        Map<String, Object> config = Map.of("bootstrap.servers", broker.address, "isolation.level", isolation, "auto.offset.reset", "none",
                "max.partition.fetch.bytes", 300_000, "fetch.max.wait.ms", 10);
        try (var consumer = new KafkaConsumer<>(config, new StringDeserializer(), new ByteArrayDeserializer())) {
            for (int read = 0; read < READS; read++) {
                long offset = read == 0 ? start : random.nextLong(start, end);
                int count = read == 0 ? Integer.MAX_VALUE : RECORDS_PER_READ;
                List<String> actual = read(consumer, TIERED, offset, count), expected = read(consumer, TWIN, offset, count);
                int index = Arrays.mismatch(actual.toArray(), expected.toArray());
                if (index >= 0) return "from offset %d: %s instead of %s".formatted(offset, actual.get(index), expected.get(index));
            }
        }
        return "as on the twin";
    }

    /** Reads `count` records, or up to the last one. */
    private List<String> read(KafkaConsumer<String, byte[]> consumer, TopicPartition partition, long offset, int count) {
        consumer.assign(List.of(partition));
        consumer.seek(partition, offset);
        List<String> records = new ArrayList<>();
        while (true) {
            var polled = consumer.poll(Duration.ofSeconds(Broker.TIMEOUT_S));
            if (polled.isEmpty() && polled.nextOffsets().isEmpty()) throw new IllegalStateException(broker.name + ": timed out reading " + partition);
            for (var record : polled) {
                records.add("%d %d %s %x".formatted(record.offset(), record.timestamp(), record.key(), Arrays.hashCode(record.value())));
                if (records.size() == count || record.key().equals(END)) return records;
            }
        }
    }
}
