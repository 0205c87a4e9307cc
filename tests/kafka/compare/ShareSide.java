import static org.apache.kafka.common.protocol.ApiKeys.*;
import static org.apache.kafka.common.protocol.Errors.*;

import com.fasterxml.jackson.databind.JsonNode;
import java.io.*;
import java.util.*;
import java.util.concurrent.Callable;
import java.util.stream.*;
import org.apache.kafka.common.Uuid;
import org.apache.kafka.common.compress.Compression;
import org.apache.kafka.common.message.ShareFetchResponseData;
import org.apache.kafka.common.protocol.*;
import org.apache.kafka.common.record.internal.*;

/**
 * One share group case on one broker: a topic, a group of the same name, its members, and the recorded results.
 *
 * <p>Brokers apply some changes after they respond. Methods with an {@code expected} argument poll until they see that value or time out,
 * and return what they saw. In a request, {@code $name} is the name of the group and the topic, and {@code $id} is the topic ID.
 */
final class ShareSide implements Closeable {
    static final int GAP = 0, ACCEPT = 1, RELEASE = 2, REJECT = 3, RENEW = 4;
    static final String UNKNOWN_ID = "AAAAAAAAAAAAAAAAAACrzQ";
    private static final long SETTLE_MS = 10_000;
    private static final int MAX_FETCHES = 2_000;
    private static final Set<Errors> RETRIED = Set.of(COORDINATOR_LOAD_IN_PROGRESS, COORDINATOR_NOT_AVAILABLE, NOT_COORDINATOR);

    final Map<String, String> results = new LinkedHashMap<>();
    final List<String> transcript = new ArrayList<>();
    final Side log;
    private final int port;
    private final List<Member> members = new ArrayList<>();
    private int produced;

    ShareSide(int port, String name) {
        this.port = port;
        log = new Side(port, name);
    }

    /** Records a result that both brokers must have. */
    void check(String step, Object result) {
        String text = anonymous(result);
        if (results.put(step, text) != null) throw new IllegalArgumentException("duplicate step: " + step);
        transcript.add(step + ": " + text);
    }

    /** Records a result that clients cannot rely on, for the transcript only. */
    void note(String step, Object result) {
        transcript.add(step + " (not compared): " + anonymous(result));
    }

    private String anonymous(Object result) {
        String text = result.toString().replace(log.topic, "$name").replace(String.valueOf(log.topicId), "$id").replace("\"", "");
        for (int i = 0; i < members.size(); i++) text = text.replace(members.get(i).id, "member" + i);
        return text;
    }

    void settle(String what, Callable<Boolean> condition) throws Exception {
        long deadline = System.currentTimeMillis() + SETTLE_MS;
        for (int pause = 10; !condition.call(); pause = Math.min(2 * pause, 200)) {
            if (System.currentTimeMillis() > deadline) {
                note("timed out", what);
                return;
            }
            Thread.sleep(pause);
        }
    }

    private ApiMessage request(ApiKeys api, String format, Object... arguments) throws IOException {
        return Connection.parse(api, format.formatted(arguments).replace("$name", log.topic).replace("$id", String.valueOf(log.topicId)));
    }

    JsonNode call(ApiKeys api, int version, String format, Object... arguments) throws Exception {
        var response = new JsonNode[1];
        Side.await("a final response to " + api, () -> {
            response[0] = Connection.JSON.valueToTree(log.connection.send(request(api, format, arguments), version));
            return response[0].findValues("errorCode").stream().noneMatch(code -> RETRIED.contains(Errors.forCode(code.shortValue())));
        });
        return response[0];
    }

    /** Sends a request, and returns the errors of its response. */
    String ask(ApiKeys api, int version, String format, Object... arguments) throws Exception {
        return errors(call(api, version, format, arguments));
    }

    /** Every error of a response with its position, or "OK". */
    static String errors(JsonNode response) {
        var found = new ArrayList<String>();
        collectErrors(response, "top-level", found);
        Collections.sort(found);
        return found.isEmpty() ? "OK" : String.join(", ", found);
    }

    private static void collectErrors(JsonNode node, String position, List<String> found) {
        String at = node.has("partitionIndex") ? "partition " + node.get("partitionIndex") : position;
        if (node.path("errorCode").asInt() != 0) found.add(at + " " + Errors.forCode(node.get("errorCode").shortValue()));
        if (node.path("acknowledgeErrorCode").asInt() != 0) {
            found.add(at + " acknowledgement " + Errors.forCode(node.get("acknowledgeErrorCode").shortValue()));
        }
        node.properties().forEach(field -> field.getValue().forEach(child -> collectErrors(child, field.getKey(), found)));
    }

    /** The sorted values of these fields, for each element of an array. */
    static List<String> fields(Iterable<JsonNode> array, String... names) {
        var lines = new ArrayList<String>();
        array.forEach(item -> lines.add(Stream.of(names).map(name -> name + "=" + item.get(name)).collect(Collectors.joining(" "))));
        Collections.sort(lines);
        return lines;
    }

    /** Creates the topic, and configures the group with {@code NAME=VALUE} settings. The default is to start at the earliest offset. */
    void create(int partitions, String... settings) throws Exception {
        log.createTopic(partitions, Map.of());
        for (int i = 0; i < partitions; i++) {
            int partition = i;
            Side.await("the topic", () -> log.listOffset(partition, -1, false).startsWith("OK"));
        }
        configure("share.auto.offset.reset=earliest");
        for (String setting : settings) configure(setting);
    }

    void configure(String setting) throws Exception {
        String[] parts = setting.split("=");
        String result = alterConfig(parts[0], 0, "'" + parts[1] + "'");
        if (!result.equals("OK")) throw new IllegalStateException(setting + ": " + result);
        settle(setting, () -> config(parts[0]).contains('"' + parts[1] + '"'));
    }

    String alterConfig(String name, int operation, String value) throws Exception {
        return ask(INCREMENTAL_ALTER_CONFIGS, 1,
                "{resources: [{resourceType: 32, resourceName: '$name', configs: [{name: '%s', configOperation: %d, value: %s}]}]}",
                name, operation, value);
    }

    String config(String name) throws Exception {
        var response = call(DESCRIBE_CONFIGS, 4, "{resources: [{resourceType: 32, resourceName: '$name', configurationKeys: ['%s']}]}", name);
        return errors(response) + " " + fields(response.findValue("configs"), "value", "configSource", "configType", "readOnly", "isSensitive");
    }

    void produce(int count) throws Exception {
        produce(null, 0, count, System.currentTimeMillis(), Compression.NONE);
    }

    void produce(Side.Producer producer, int partition, int count, long timestamp, Compression codec) throws Exception {
        var records = new SimpleRecord[count];
        for (int i = 0; i < count; i++, produced++) records[i] = new SimpleRecord(timestamp, ("k" + produced).getBytes(), new byte[20]);
        String result = log.produce(producer, partition, 0, codec, records);
        if (!result.startsWith("OK")) throw new IllegalStateException("produce: " + result);
    }

    JsonNode describeOffsets(int version, String topics) throws Exception {
        return call(DESCRIBE_SHARE_GROUP_OFFSETS, version, "{groups: [{groupId: '$name', topics: %s}]}", topics);
    }

    private long offsetField(String field) throws Exception {
        return describeOffsets(1, "[{topicName: '$name', partitions: [0]}]").findPath(field).asLong(Long.MIN_VALUE);
    }

    long startOffset(long expected) throws Exception {
        settle("start offset " + expected, () -> offsetField("startOffset") == expected);
        return offsetField("startOffset");
    }

    /** Compares the lag of partition 0. The start offset is not compared, because Kafka reports an earlier one until its next write. */
    void checkLag(String step, long expected) throws Exception {
        settle("lag " + expected, () -> offsetField("lag") == expected);
        check(step + ": lag", offsetField("lag"));
        note(step + ": start offset", offsetField("startOffset"));
    }

    String alterOffset(String topic, int partition, long offset) throws Exception {
        return ask(ALTER_SHARE_GROUP_OFFSETS, 0,
                "{groupId: '$name', topics: [{topicName: '%s', partitions: [{partitionIndex: %d, startOffset: %d}]}]}", topic, partition, offset);
    }

    String describe() throws Exception {
        var response = call(SHARE_GROUP_DESCRIBE, 1, "{groupIds: ['$name']}");
        return errors(response) + " " + fields(response.get("groups"), "groupState", "assignorName") + " "
                + fields(response.findValue("members"), "memberId", "rackId", "clientId", "subscribedTopicNames").stream()
                        .map(this::anonymous).sorted().toList();
    }

    /** An acknowledgement batch. */
    static String batch(long first, long last, int... types) {
        return "{firstOffset: %d, lastOffset: %d, acknowledgeTypes: %s}".formatted(first, last, Arrays.toString(types));
    }

    static String partition(int index, String... batches) {
        return "{partitionIndex: %d, acknowledgementBatches: %s}".formatted(index, Arrays.toString(batches));
    }

    static String topic(String id, String... partitions) {
        return "topics: [{topicId: '%s', partitions: %s}]".formatted(id, Arrays.toString(partitions));
    }

    /** The field {@code topics} of a request for partition 0. */
    static String acks(String... batches) {
        return topic("$id", partition(0, batches));
    }

    /** Formats offsets and their values as ranges, such as "0-4 x1". */
    static String ranges(SortedMap<Long, ?> values) {
        var text = new StringJoiner(", ").setEmptyValue("nothing");
        long first = -1;
        for (long offset : values.keySet()) {
            if (first < 0) first = offset;
            if (values.get(offset).equals(values.get(offset + 1))) continue;
            text.add(first + (first == offset ? "" : "-" + offset) + " x" + values.get(offset));
            first = -1;
        }
        return text.toString();
    }

    /** A client that has not joined the group. */
    Member client() {
        members.add(new Member());
        return members.get(members.size() - 1);
    }

    /** A member that has an assignment, and no share session yet. */
    Member member() throws Exception {
        var member = client();
        String result = member.heartbeat("subscribedTopicNames: ['$name']");
        if (!result.equals("OK")) throw new IllegalStateException("join: " + result);
        Side.await("an assignment", () -> !member.heartbeat("").equals("OK") || !member.assignment.isEmpty());
        return member;
    }

    @Override
    public void close() throws IOException {
        for (Member member : members) member.connection.close();
        log.connection.close();
    }

    /** A share consumer with its own connection. */
    final class Member {
        final String id = Uuid.randomUuid().toString();
        final Connection connection = new Connection(port);
        int memberEpoch, sessionEpoch, version = 2, acquireMode, maxRecords = 500, partition;
        List<String> assignment = List.of();
        JsonNode lastResponse;
        /** Delivery counts of the records of {@code partition} that were acquired since the last {@link #take}. */
        private TreeMap<Long, Integer> acquired = new TreeMap<>();
        private final TreeSet<Long> gaps = new TreeSet<>();

        /** In this and the other requests, {@code fields} overrides the defaults. */
        String heartbeat(String fields) throws Exception {
            lastResponse = call(SHARE_GROUP_HEARTBEAT, 1, "{groupId: '$name', memberId: '%s', memberEpoch: %d%s}", id, memberEpoch, more(fields));
            if (!errors(lastResponse).equals("OK")) return errors(lastResponse);
            memberEpoch = Math.max(0, lastResponse.get("memberEpoch").asInt());
            if (lastResponse.hasNonNull("assignment")) {
                var partitions = new ArrayList<String>();
                for (var topic : lastResponse.at("/assignment/topicPartitions")) {
                    topic.get("partitions").forEach(index -> partitions.add(topic.get("topicId").asText() + "/" + index));
                }
                assignment = partitions.stream().sorted().toList();
            }
            return "OK";
        }

        List<String> awaitAssignment(int expected) throws Exception {
            settle(expected + " partitions", () -> !heartbeat("").equals("OK") || assignment.size() == expected);
            return assignment;
        }

        String leave() throws Exception {
            return heartbeat("memberEpoch: -1");
        }

        private static String more(String fields) {
            return fields.isEmpty() ? "" : ", " + fields;
        }

        private String exchange(ApiKeys api, String fields) throws Exception {
            var request = request(api, "{groupId: '$name', memberId: '%s', shareSessionEpoch: %d%s}", id, sessionEpoch, more(fields));
            int epoch = Connection.JSON.valueToTree(request).get("shareSessionEpoch").asInt();
            var response = connection.send(request, version);
            if (response instanceof ShareFetchResponseData fetched) {
                fetched.responses().forEach(topic -> topic.partitions().forEach(this::receive));
            }
            lastResponse = Connection.JSON.valueToTree(response);
            if (lastResponse.get("errorCode").asInt() == 0) sessionEpoch = epoch + 1;
            return errors(lastResponse);
        }

        private void receive(ShareFetchResponseData.PartitionData data) {
            var present = new HashSet<Long>();
            if (data.records() instanceof MemoryRecords records) {
                for (var batch : records.batches()) {
                    batch.ensureValid();
                    if (!batch.isControlBatch()) batch.forEach(record -> present.add(record.offset()));
                }
            }
            data.setRecords(null);
            if (data.partitionIndex() != partition) return;
            long previous = -1;
            for (var range : data.acquiredRecords()) {
                if (range.firstOffset() <= previous) throw new IllegalStateException("ranges do not ascend: " + data.acquiredRecords());
                previous = range.lastOffset();
                for (long offset = range.firstOffset(); offset <= range.lastOffset(); offset++) {
                    if (!present.contains(offset)) gaps.add(offset);
                    else if (acquired.put(offset, (int) range.deliveryCount()) != null) throw new IllegalStateException("acquired twice: " + offset);
                }
            }
        }

        String fetch(String fields) throws Exception {
            return exchange(SHARE_FETCH, "maxWaitMs: 20, minBytes: 1, maxBytes: 1000000, maxRecords: %d, batchSize: %d, shareAcquireMode: %d%s"
                    .formatted(maxRecords, maxRecords, acquireMode, more(fields)));
        }

        /** Fetches {@code partition} once. Like a consumer, it acknowledges acquired offsets without a record as gaps. */
        void poll() throws Exception {
            String result = fetch(topic("$id", partition(partition)));
            if (result.equals("OK") && !gaps.isEmpty()) {
                note("offsets acquired without a record", gaps);
                result = acknowledge(topic("$id", partition(partition, gaps.stream().map(at -> batch(at, at, GAP)).toArray(String[]::new))));
                gaps.clear();
            }
            if (!result.equals("OK")) throw new IllegalStateException("fetch: " + result);
        }

        String acknowledge(String fields) throws Exception {
            return exchange(SHARE_ACKNOWLEDGE, fields);
        }

        String ack(String... batches) throws Exception {
            return acknowledge(acks(batches));
        }

        String closeSession() throws Exception {
            return acknowledge("shareSessionEpoch: -1");
        }

        void disconnect() throws IOException {
            connection.close();
            sessionEpoch = 0;
        }

        TreeMap<Long, Integer> take() {
            var taken = acquired;
            acquired = new TreeMap<>();
            return taken;
        }

        /** Fetches until a response has no records, so that the result does not depend on how the broker divides them. */
        TreeMap<Long, Integer> drain(int expected) throws Exception {
            settle(expected + " records", () -> {
                int before;
                do {
                    before = acquired.size();
                    poll();
                } while (acquired.size() > before);
                return acquired.size() >= expected;
            });
            return take();
        }

        String drained(int expected) throws Exception {
            return ranges(drain(expected));
        }

        /** Releases every record at once until none returns. The result has the delivery counts that each offset had. */
        String exhaust(int expectedDeliveries) throws Exception {
            var counts = new TreeMap<Long, List<Integer>>();
            settle(expectedDeliveries + " deliveries", () -> {
                for (int i = 0; i < MAX_FETCHES; i++) {
                    poll();
                    var records = take();
                    if (records.isEmpty()) break;
                    records.forEach((offset, count) -> counts.computeIfAbsent(offset, unused -> new ArrayList<>()).add(count));
                    String result = ack(records.keySet().stream().map(at -> batch(at, at, RELEASE)).toArray(String[]::new));
                    if (!result.equals("OK")) throw new IllegalStateException("release: " + result);
                }
                return counts.values().stream().mapToInt(List::size).sum() >= expectedDeliveries;
            });
            return ranges(counts);
        }
    }
}
