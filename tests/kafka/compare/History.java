import java.util.*;
import java.util.stream.IntStream;
import org.apache.kafka.common.compress.Compression;
import org.apache.kafka.common.record.internal.SimpleRecord;

/** A seeded sequence of operations on one topic. Each is applied to Kafka and to Timberline, and the results are compared. */
final class History {
    private static final int LONG_TIMEOUT_MS = 900_000, SHORT_TIMEOUT_MS = 3_000;
    private static final long LATEST = -1, EARLIEST = -2, MAX_TIMESTAMP = -3, NEVER_MS = 864_000_000;
    private static final Map<String, Long> COMPACTION_OFF =
            Map.of("min.compaction.lag.ms", NEVER_MS, "max.compaction.lag.ms", NEVER_MS, "delete.retention.ms", NEVER_MS);

    /** The brokers differ in a way that is not listed. */
    static final class Difference extends Exception {
        Difference(String message) {
            super(message);
        }
    }

    /** The machine was too slow for a step with a timeout, so the brokers' states may differ. */
    static final class TooSlow extends Exception {}

    private record SentOffset(Side.Producer producer, int partition, long offset) {}

    private interface Operation {
        String apply(Side side) throws Exception;
    }

    final int seed;
    final List<String> trace = new ArrayList<>();
    private final SplittableRandom random;
    private final Set<String> knownDifferences;
    private final Side kafka, timberline;
    private final List<Side> sides;
    private final int partitions;
    private final String policy;
    private final long startMs;
    /** The current instance of each transactional ID. */
    private final Side.Producer[] transactional = new Side.Producer[2];
    private final List<Side.Producer> fenced = new ArrayList<>();
    private final List<SentOffset> pendingOffsets = new ArrayList<>();
    private Side.Producer idempotent;
    private int counter, uniqueBatchSize = 4;
    private boolean wasCompacted, wasTrimmed;

    History(int seed, int kafkaPort, int timberlinePort, Set<String> knownDifferences) {
        this.seed = seed;
        this.knownDifferences = knownDifferences;
        random = new SplittableRandom(seed);
        kafka = new Side(kafkaPort, "history-" + seed);
        timberline = new Side(timberlinePort, "history-" + seed);
        sides = List.of(kafka, timberline);
        partitions = pick(1, 2, 2, 3);
        policy = pick("delete", "delete", "compact", "compact,delete");
        startMs = System.currentTimeMillis() - 600_000;
    }

    @SafeVarargs
    private <T> T pick(T... choices) {
        return choices[random.nextInt(choices.length)];
    }

    private boolean oneIn(int times) {
        return random.nextInt(times) == 0;
    }

    /** Returns whether the operation succeeded. {@code name} identifies it in the list of known differences. */
    private boolean compare(String name, Object details, Operation operation) throws Exception {
        String expected = operation.apply(kafka), actual = operation.apply(timberline);
        // Kafka verifies concurrent writes in one batch, and picks one of these codes by the version of the batch's first request.
        var rejections = List.of("INVALID_TXN_STATE", "TRANSACTION_ABORTABLE");
        for (int again = 0; again < 2 && !expected.equals(actual) && rejections.containsAll(List.of(expected, actual)); again++) {
            expected = operation.apply(kafka);
        }
        trace.add(name + " " + details + ": " + expected);
        if (!expected.equals(actual) && knownDifferences.stream().noneMatch((name + ": " + actual + " instead of " + expected)::matches)) {
            throw new Difference(name + " " + details + "\n  Kafka       " + expected + "\n  Timberline  " + actual);
        }
        return expected.startsWith("OK");
    }

    void create() throws Exception {
        var settings = new HashMap<String, Object>(COMPACTION_OFF);
        settings.putAll(Map.of("cleanup.policy", policy, "min.cleanable.dirty.ratio", 0));
        if (oneIn(10)) settings.putAll(Map.of("remote.storage.enable", false, "local.retention.ms", -2));
        compare("create topic", policy, side -> side.createTopic(partitions, settings));
        reconnect();
        idempotent = new Side.Producer(counter++, null, pick(Side.Protocol.values()));
        compare("init", idempotent, side -> side.init(idempotent, LONG_TIMEOUT_MS));
        for (int slot = 0; slot < transactional.length; slot++) replace(slot, LONG_TIMEOUT_MS);
    }

    /** Waits until both brokers serve all partitions. */
    void reconnect() throws Exception {
        for (var side : sides) {
            side.connection.close();
            for (int partition : allPartitions()) {
                Side.await("a leader", () -> side.listOffset(partition, LATEST, false).startsWith("OK"));
            }
        }
    }

    void run(int steps) throws Exception {
        for (int step = 0; step < steps; step++) {
            int slot = random.nextInt(transactional.length), partition = random.nextInt(partitions), choice = random.nextInt(100);
            var producer = transactional[slot];
            if (choice < 6) write("plain write", null, partition, 0);
            else if (choice < 16) writeIdempotent(partition);
            else if (choice < 34) writeInTransaction("", producer, partition);
            else if (choice < 42) writeTransaction(producer);
            else if (choice < 54) end("", producer);
            else if (choice < 59) commitOffset("", oneIn(4) ? null : producer, partition);
            else if (choice < 62) replace(slot, LONG_TIMEOUT_MS);
            else if (choice < 64) bumpEpoch("", producer);
            else if (choice < 68 && !fenced.isEmpty()) anyRequest(" after fencing", fenced.get(random.nextInt(fenced.size())));
            else if (choice < 70) violateProtocol(slot, partition);
            else if (choice < 72) timeOut(slot, partition);
            else if (choice < 75) trim(partition);
            else if (choice < 77 && policy.contains("compact")) compact();
            else if (choice < 88) inspect(producer, partition);
            else read(oneIn(2));
        }
        read(true);
    }

    /** The brokers now expire idle producers. Running ones must be able to continue. */
    void afterProducerExpiry() throws Exception {
        for (var producer : transactional) end("", producer);
        for (int partition : allPartitions()) {
            for (var side : sides) Side.await("producer expiry", () -> !side.hasIdleProducers(partition));
            write("idempotent write after expiry", idempotent, partition, 0);
            for (var producer : transactional) writeInTransaction(" after expiry", producer, partition);
        }
        for (var producer : transactional) end(" after expiry", producer);
        read(true);
    }

    /** The brokers now expire idle transactional IDs. */
    void afterIdExpiry() throws Exception {
        for (var producer : transactional) {
            for (var side : sides) Side.await("ID expiry", () -> side.state(producer).equals("TRANSACTIONAL_ID_NOT_FOUND"));
            anyRequest(" after ID expiry", producer);
        }
        read(true);
    }

    private boolean write(String name, Side.Producer producer, int partition, int skew) throws Exception {
        // A reused sequence must not look like a retry, which Kafka stops recognizing after a restart.
        var records = new SimpleRecord[skew < 0 ? ++uniqueBatchSize : 1 + random.nextInt(4)];
        for (int at = 0; at < records.length; at++) {
            byte[] value = oneIn(6) ? null : ("v" + counter + " ".repeat(pick(0, 0, 50, 600))).getBytes();
            byte[] key = producer == null && oneIn(10) ? null : ("k" + random.nextInt(8)).getBytes();
            records[at] = new SimpleRecord(startMs + 10L * counter++ + random.nextInt(50), key, value);
        }
        var codec = Compression.of(pick("none", "none", "none", "gzip", "lz4")).build();
        boolean written = compare(name, producer + " to " + partition, side -> side.produce(producer, partition, skew, codec, records));
        if (written && producer != null && !name.contains("expiry") && oneIn(5)) compare("retried " + name, producer, side -> side.resend(producer));
        return written;
    }

    private void writeIdempotent(int partition) throws Exception {
        var previous = idempotent;
        if (oneIn(8)) {
            idempotent = new Side.Producer(counter++, null, previous.protocol());
            for (var side : sides) side.bumpEpoch(previous, idempotent);
        }
        int skew = oneIn(4) ? pick(-9, -1, 1, 7) : 0;
        boolean written = write("idempotent write, sequence " + skew, idempotent, partition, skew);
        if (written && previous != idempotent) write("write with an old epoch", previous, partition, 0);
    }

    /** Clients of the older protocol register partitions and groups themselves. */
    private static boolean registers(Side.Producer producer) {
        return producer != null && producer.protocol() != Side.Protocol.KAFKA_4;
    }

    private void writeInTransaction(String when, Side.Producer producer, int partition) throws Exception {
        if (registers(producer)) compare("add partition" + when, producer, side -> side.addPartitions(producer, List.of(partition)));
        write("transactional write" + when, producer, partition, 0);
    }

    private void writeTransaction(Side.Producer producer) throws Exception {
        for (int partition = 0; partition < partitions; partition++) writeInTransaction("", producer, partition);
        end("", producer);
    }

    private void commitOffset(String when, Side.Producer producer, int partition) throws Exception {
        if (registers(producer)) compare("add offsets" + when, producer, side -> side.addOffsets(producer));
        sendOffset("commit offset" + when, producer, partition);
    }

    private void sendOffset(String name, Side.Producer producer, int partition) throws Exception {
        long offset = counter++;
        if (compare(name, producer + " to " + partition, side -> side.commitOffset(producer, partition, offset)) && producer != null) {
            pendingOffsets.add(new SentOffset(producer, partition, offset));
        }
    }

    private boolean end(String when, Side.Producer producer) throws Exception {
        pendingOffsets.removeIf(sent -> sent.producer == producer);
        boolean commit = random.nextBoolean();
        String name = (commit ? "commit" : "abort") + when;
        if (oneIn(5)) compare(name, producer + ", response lost", side -> side.end(producer, commit, true));
        // Kafka may hand a replaced producer the epoch of its successor.
        return compare(name, producer, side -> side.end(producer, commit, fenced.contains(producer)));
    }

    private boolean bumpEpoch(String when, Side.Producer producer) throws Exception {
        // On Kafka, a replaced producer would abort its successor's transaction.
        if (fenced.contains(producer) && kafka.state(producer).contains("Ongoing")) return false;
        if (producer.protocol() == Side.Protocol.KAFKA_2) return false;
        pendingOffsets.removeIf(sent -> sent.producer == producer);
        return compare("bump epoch" + when, producer, side -> side.init(producer, LONG_TIMEOUT_MS));
    }

    /** Sends a request of a producer that has lost its epoch. Returns whether it obtained a new one. */
    private boolean anyRequest(String when, Side.Producer producer) throws Exception {
        int partition = random.nextInt(partitions), choice = random.nextInt(6);
        if (choice < 2) writeInTransaction(when, producer, partition);
        else if (choice < 3) commitOffset(when, producer, partition);
        else return choice < 5 ? end(when, producer) : bumpEpoch(when, producer);
        return false;
    }

    /** Starts another instance of a transactional ID, which fences the previous one. */
    private void replace(int slot, int timeoutMs) throws Exception {
        var producer = new Side.Producer(counter++, kafka.topic + "-" + slot, pick(Side.Protocol.values()));
        compare("init", producer, side -> side.init(producer, timeoutMs));
        pendingOffsets.removeIf(sent -> sent.producer == transactional[slot]);
        if (transactional[slot] != null) fenced.add(transactional[slot]);
        transactional[slot] = producer;
    }

    private void violateProtocol(int slot, int partition) throws Exception {
        var producer = transactional[slot];
        if (!registers(producer)) write("transactional write, sequence 3", producer, partition, 3);
        else if (oneIn(3)) compare("add an unknown partition", producer, side -> side.addPartitions(producer, List.of(partition, partitions)));
        else if (oneIn(2)) write("unregistered write", producer, partition, 0);
        else sendOffset("unregistered offset commit", producer, partition);
    }

    private void timeOut(int slot, int partition) throws Exception {
        replace(slot, SHORT_TIMEOUT_MS);
        var producer = transactional[slot];
        long began = System.currentTimeMillis();
        try {
            writeInTransaction("", producer, partition);
            if (oneIn(2)) commitOffset("", producer, partition);
        } catch (Difference difference) {
            throw System.currentTimeMillis() - began >= SHORT_TIMEOUT_MS ? new TooSlow() : difference;
        }
        for (var side : sides) Side.await("the timeout", () -> !side.state(producer).matches(".*(Ongoing|Prepare).*"));
        for (int request = 0; request < 3; request++) if (anyRequest(" after a timeout", producer)) break;
        replace(slot, LONG_TIMEOUT_MS);
    }

    private void trim(int partition) throws Exception {
        long offset = oneIn(8) ? LATEST : random.nextLong(kafka.offset(partition, LATEST, false) + 3);
        wasTrimmed |= compare("trim", partition + " to " + offset, side -> side.trim(partition, offset));
    }

    /** Has both brokers compact everything that was written, then turns compaction off again. */
    private void compact() throws Exception {
        for (var producer : transactional) end("", producer);
        boolean dropsTombstones = !oneIn(3);
        var settings = Map.of("min.compaction.lag.ms", 0, "max.compaction.lag.ms", 1, "delete.retention.ms", dropsTombstones ? 0 : NEVER_MS);
        for (var side : sides) side.configure(settings);
        // Kafka closes a segment only when a later record arrives.
        Thread.sleep(200);
        for (int partition : allPartitions()) {
            var last = new SimpleRecord(System.currentTimeMillis(), ("last" + counter++).getBytes(), oneIn(3) ? new byte[0] : null);
            compare("write before compaction", partition, side -> side.produce(null, partition, 0, Compression.NONE, last));
        }
        for (var side : sides) {
            Side.await("compaction on " + (side == kafka ? "Kafka" : "Timberline"), () -> {
                var rows = readAll(side, false);
                return rows.stream().map(row -> row.partition() + row.key()).distinct().count() == rows.size() && rows.equals(readAll(side, true))
                        && (side == kafka || !dropsTombstones || rows.stream().allMatch(row -> row.value() != null || row.key().startsWith("last")));
            });
            side.configure(COMPACTION_OFF);
        }
        wasCompacted = true;
        read(true);
        read(false);
    }

    private void inspect(Side.Producer producer, int partition) throws Exception {
        boolean committed = random.nextBoolean();
        // Lookups by time can return tombstones and markers, which the brokers remove at different moments.
        long time = wasCompacted || oneIn(3) ? pick(LATEST, EARLIEST) : oneIn(4) && !wasTrimmed ? MAX_TIMESTAMP : startMs + random.nextInt(11 * counter);
        switch (random.nextInt(4)) {
            case 0 -> compare("describe transaction", producer, side -> side.state(producer));
            case 1 -> {
                // Offsets increase with each commit, so they show the order.
                long current = Long.parseLong(kafka.fetchOffset(partition, false).replace("OK committedOffset=", ""));
                boolean mayChange = pendingOffsets.stream().anyMatch(sent -> sent.partition == partition && sent.offset > current);
                compare(mayChange ? "fetch offset" : "fetch a final offset", List.of(partition, committed), side -> side.fetchOffset(partition, committed));
            }
            default -> compare("list offset", List.of(partition, time, committed),
                    side -> side == kafka ? listOffsetOnKafka(partition, time, committed) : side.listOffset(partition, time, committed));
        }
    }

    /** Kafka's result. If it may have matched a marker, the record that Kafka's log has for that time instead. */
    private String listOffsetOnKafka(int partition, long time, boolean committed) throws Exception {
        if (time == LATEST) return "OK offset=" + Math.max(kafka.offset(partition, LATEST, committed), kafka.offset(partition, EARLIEST, false));
        var rows = readAll(kafka, false).stream().filter(row -> row.partition() == partition).toList();
        long match = kafka.offset(partition, time, false);
        if (time == EARLIEST || match < 0 || rows.stream().anyMatch(row -> row.offset() == match)) {
            return kafka.listOffset(partition, time, committed);
        }
        long from = time == MAX_TIMESTAMP ? rows.stream().mapToLong(StrictConsumer.Row::timestamp).max().orElse(0) : time;
        long end = kafka.offset(partition, LATEST, committed);
        return "OK offset=" + rows.stream().filter(row -> row.timestamp() >= from && row.offset() < end)
                .mapToLong(StrictConsumer.Row::offset).findFirst().orElse(-1);
    }

    private int[] allPartitions() {
        return IntStream.range(0, partitions).toArray();
    }

    private Map<Integer, Long> logStarts() throws Exception {
        var offsets = new TreeMap<Integer, Long>();
        for (int partition = 0; partition < partitions; partition++) offsets.put(partition, kafka.offset(partition, EARLIEST, false));
        return offsets;
    }

    private List<StrictConsumer.Row> readAll(Side side, boolean committed) throws Exception {
        var starts = logStarts();
        return new StrictConsumer(side, new StrictConsumer.Options(12, committed, false, 1 << 20, 1 << 20, 1), starts, starts).rows;
    }

    private void read(boolean fromStart) throws Exception {
        var starts = logStarts();
        var from = new TreeMap<>(starts);
        for (int partition = 0; partition < partitions && !fromStart; partition++) {
            from.put(partition, random.nextLong(kafka.offset(partition, LATEST, false) + 2));
        }
        int version = pick(4, 10, 11, 12, 16);
        var options = new StrictConsumer.Options(version, !oneIn(4), version >= 7 && !oneIn(3),
                pick(1, 400, 1500, 3000, 1 << 20), pick(1, 700, 1 << 20, 1 << 20), pick(0, 1, 1, 2000));
        compare("read", options + " from " + from, side -> {
            var consumer = new StrictConsumer(side, options, from, starts);
            // Kafka keeps the tombstones of its active segment.
            var rows = consumer.rows.stream().filter(row -> row.value() != null || !wasCompacted);
            return consumer.outcome + " " + rows.map(row -> "%d@%d %s=%s t%d".formatted(
                    row.partition(), row.offset(), row.key(), row.value(), row.timestamp() - startMs)).toList();
        });
    }
}
