import static org.apache.kafka.common.protocol.ApiKeys.*;
import static org.apache.kafka.common.protocol.Errors.*;

import com.fasterxml.jackson.databind.JsonNode;
import java.util.*;
import java.util.concurrent.*;
import org.apache.kafka.common.Uuid;
import org.apache.kafka.common.compress.Compression;
import org.apache.kafka.common.message.ProduceRequestData;
import org.apache.kafka.common.protocol.*;
import org.apache.kafka.common.record.internal.*;

/** The clients of one history on one broker. Each operation returns the text that is compared. */
final class Side {
    private static final long TIMEOUT_MS = 120_000;
    /** Errors that depend on timing, and that every client retries. */
    private static final Set<Errors> RETRIED = Set.of(COORDINATOR_LOAD_IN_PROGRESS, COORDINATOR_NOT_AVAILABLE, NOT_COORDINATOR,
            CONCURRENT_TRANSACTIONS, NOT_LEADER_OR_FOLLOWER, LEADER_NOT_AVAILABLE, NOT_ENOUGH_REPLICAS, OFFSET_NOT_AVAILABLE);

    /** The API versions of a generation of clients. */
    enum Protocol {
        KAFKA_2(7, 1, 1, 2), KAFKA_3(11, 4, 3, 3), KAFKA_4(12, 5, 5, 5);

        final int produce, init, end, offsets;

        Protocol(int produce, int init, int end, int offsets) {
            this.produce = produce;
            this.init = init;
            this.end = end;
            this.offsets = offsets;
        }
    }

    /** A producer instance. Without a transactional ID it is idempotent. */
    record Producer(int instance, String transactionalId, Protocol protocol) {}

    /** What one broker has assigned to a producer. */
    private record Identity(long id, short epoch, Map<Integer, Integer> sequences) {
        static Identity of(JsonNode response) {
            return new Identity(response.get("producerId").asLong(), response.get("producerEpoch").shortValue(), new HashMap<>());
        }
    }

    final Connection connection;
    final String topic;
    Uuid topicId;
    private final Map<Producer, Identity> identities = new HashMap<>();
    private ProduceRequestData lastProduce;

    Side(int port, String topic) {
        connection = new Connection(port);
        this.topic = topic;
    }

    static void await(String what, Callable<Boolean> condition) throws Exception {
        long deadline = System.currentTimeMillis() + TIMEOUT_MS;
        for (int pause = 5; !condition.call(); pause = Math.min(2 * pause, 500)) {
            if (System.currentTimeMillis() > deadline) throw new TimeoutException(what);
            Thread.sleep(pause);
        }
    }

    private JsonNode call(ApiKeys api, int version, String format, Object... arguments) throws Exception {
        return call(Connection.parse(api, format.formatted(arguments)), version);
    }

    private JsonNode call(ApiMessage request, int version) throws Exception {
        var response = new JsonNode[1];
        await("a final response to " + ApiKeys.forId(request.apiKey()), () -> {
            response[0] = Connection.JSON.valueToTree(connection.send(request, version));
            return !RETRIED.contains(error(response[0]));
        });
        return response[0];
    }

    /** The first error anywhere in a response. */
    private static Errors error(JsonNode response) {
        for (String field : List.of("errorCode", "partitionErrorCode")) {
            for (JsonNode code : response.findValues(field)) if (code.asInt() != 0) return Errors.forCode(code.shortValue());
        }
        return NONE;
    }

    /** The error, or else the values of these fields. */
    private static String result(JsonNode response, String... fields) {
        if (error(response) != NONE) return error(response).name();
        var text = new StringBuilder("OK");
        for (String field : fields) text.append(' ').append(field).append('=').append(response.findValue(field).asText());
        return text.toString();
    }

    private static List<String> configs(Map<String, ?> settings) {
        return settings.entrySet().stream().map(entry -> "{name: '%s', value: '%s'}".formatted(entry.getKey(), entry.getValue())).toList();
    }

    String createTopic(int partitions, Map<String, ?> settings) throws Exception {
        var response = call(CREATE_TOPICS, 7, "{topics: [{name: '%s', numPartitions: %d, replicationFactor: 1, configs: %s}]}",
                topic, partitions, configs(settings));
        topicId = Uuid.fromString(response.findValue("topicId").asText());
        // The first lookup creates the coordinators' topic.
        for (int type = 0; type < 2; type++) call(FIND_COORDINATOR, 3, "{key: '%s', keyType: %d}", topic, type);
        return result(response);
    }

    /** Changes topic settings and waits until the broker reports them. */
    void configure(Map<String, ?> settings) throws Exception {
        String resource = "resourceType: 2, resourceName: '%s'".formatted(topic);
        call(INCREMENTAL_ALTER_CONFIGS, 1, "{resources: [{%s, configs: %s}]}", resource, configs(settings));
        for (var setting : settings.entrySet()) {
            await("the setting " + setting, () -> call(DESCRIBE_CONFIGS, 4, "{resources: [{%s, configurationKeys: ['%s']}]}",
                    resource, setting.getKey()).findValue("value").asText().equals(setting.getValue().toString()));
        }
    }

    private String identify(Producer producer) {
        var identity = identities.getOrDefault(producer, new Identity(-1, (short) -1, null));
        String name = producer.transactionalId == null ? "null" : "'" + producer.transactionalId + "'";
        return "transactionalId: %s, producerId: %d, producerEpoch: %d".formatted(name, identity.id, identity.epoch);
    }

    /** Starts a new producer, or bumps the epoch of a running one. */
    String init(Producer producer, int timeoutMs) throws Exception {
        var response = call(INIT_PRODUCER_ID, producer.protocol.init, "{%s, transactionTimeoutMs: %d}", identify(producer), timeoutMs);
        if (error(response) == NONE) identities.put(producer, Identity.of(response));
        return result(response);
    }

    /** Makes {@code to} the next epoch of the idempotent producer {@code from}. */
    void bumpEpoch(Producer from, Producer to) {
        var identity = identities.get(from);
        identities.put(to, new Identity(identity.id, (short) (identity.epoch + 1), new HashMap<>()));
    }

    /** Writes a batch; {@code producer} may be null. {@code skew} is added to the correct sequence. */
    String produce(Producer producer, int partition, int skew, Compression codec, SimpleRecord... records) throws Exception {
        var identity = identities.get(producer);
        var batch = MemoryRecords.withRecords(codec, records);
        int sequence = identity == null ? 0 : Math.max(0, identity.sequences.getOrDefault(partition, 0) + skew);
        if (identity != null) {
            batch = producer.transactionalId == null
                    ? MemoryRecords.withIdempotentRecords(codec, identity.id, identity.epoch, sequence, records)
                    : MemoryRecords.withTransactionalRecords(codec, identity.id, identity.epoch, sequence, records);
        }
        lastProduce = new ProduceRequestData().setAcks((short) -1).setTimeoutMs(60_000)
                .setTransactionalId(producer == null ? null : producer.transactionalId);
        var data = new ProduceRequestData.PartitionProduceData().setIndex(partition).setRecords(batch);
        lastProduce.topicData().add(new ProduceRequestData.TopicProduceData().setName(topic).setPartitionData(List.of(data)));
        String result = resend(producer);
        if (identity != null && result.startsWith("OK")) identity.sequences.merge(partition, sequence + records.length, Math::max);
        return result;
    }

    String resend(Producer producer) throws Exception {
        return result(call(lastProduce, producer == null ? 9 : producer.protocol.produce), "baseOffset", "logStartOffset");
    }

    String addPartitions(Producer producer, List<Integer> partitions) throws Exception {
        var identity = identities.get(producer);
        var response = call(ADD_PARTITIONS_TO_TXN, producer.protocol.end, "{v3AndBelowTransactionalId: '%s', v3AndBelowProducerId: %d, "
                + "v3AndBelowProducerEpoch: %d, v3AndBelowTopics: [{name: '%s', partitions: %s}]}",
                producer.transactionalId, identity.id, identity.epoch, topic, partitions);
        if (partitions.size() == 1) return result(response);
        return response.findParents("partitionIndex").stream().map(one -> one.get("partitionIndex") + " " + error(one)).sorted().toList().toString();
    }

    String addOffsets(Producer producer) throws Exception {
        return result(call(ADD_OFFSETS_TO_TXN, producer.protocol.end, "{%s, groupId: '%s'}", identify(producer), topic));
    }

    /** Commits an offset of the history's group, in a transaction unless {@code producer} is null. */
    String commitOffset(Producer producer, int partition, long offset) throws Exception {
        String commit = "groupId: '%s', topics: [{name: '%s', partitions: [{partitionIndex: %d, committedOffset: %d}]}]"
                .formatted(topic, topic, partition, offset);
        if (producer == null) return result(call(OFFSET_COMMIT, 8, "{%s}", commit));
        return result(call(TXN_OFFSET_COMMIT, producer.protocol.offsets, "{%s, %s}", identify(producer), commit));
    }

    String fetchOffset(int partition, boolean stable) throws Exception {
        return result(call(OFFSET_FETCH, 7, "{groupId: '%s', requireStable: %b, topics: [{name: '%s', partitionIndexes: [%d]}]}",
                topic, stable, topic, partition), "committedOffset");
    }

    /** Ends a transaction, and waits for its markers: Kafka writes them after its response. */
    String end(Producer producer, boolean commit, boolean losesResponse) throws Exception {
        var response = call(END_TXN, producer.protocol.end, "{%s, committed: %b}", identify(producer), commit);
        if (error(response) == NONE && producer.protocol == Protocol.KAFKA_4 && !losesResponse) identities.put(producer, Identity.of(response));
        await("the transaction's markers", () -> !state(producer).contains("Prepare"));
        return result(response);
    }

    String state(Producer producer) throws Exception {
        return result(call(DESCRIBE_TRANSACTIONS, 0, "{transactionalIds: ['%s']}", producer.transactionalId), "transactionState");
    }

    /** Whether the partition remembers a producer that has no open transaction in it. */
    boolean hasIdleProducers(int partition) throws Exception {
        return call(DESCRIBE_PRODUCERS, 0, "{topics: [{name: '%s', partitionIndexes: [%d]}]}", topic, partition)
                .findValues("currentTxnStartOffset").stream().anyMatch(offset -> offset.asLong() < 0);
    }

    String listOffset(int partition, long timestamp, boolean committed) throws Exception {
        return result(call(LIST_OFFSETS, 7, "{replicaId: -1, isolationLevel: %d, topics: [{name: '%s', partitions: [{partitionIndex: %d, timestamp: %d}]}]}",
                committed ? 1 : 0, topic, partition, timestamp), "offset");
    }

    long offset(int partition, long timestamp, boolean committed) throws Exception {
        return Long.parseLong(listOffset(partition, timestamp, committed).replace("OK offset=", ""));
    }

    String trim(int partition, long offset) throws Exception {
        return result(call(DELETE_RECORDS, 2, "{timeoutMs: 60000, topics: [{name: '%s', partitions: [{partitionIndex: %d, offset: %d}]}]}",
                topic, partition, offset), "lowWatermark");
    }
}
