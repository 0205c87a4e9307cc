package timberline;

import static java.util.stream.Collectors.toMap;
import static timberline.Fakes.fake;
import static timberline.Fakes.part;

import java.io.IOException;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import kafka.cluster.Partition;
import org.apache.kafka.common.IsolationLevel;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.Uuid;
import org.apache.kafka.common.message.DescribeProducersRequestData;
import org.apache.kafka.common.message.FetchResponseData;
import org.apache.kafka.common.message.ListOffsetsRequestData.ListOffsetsPartition;
import org.apache.kafka.common.message.ListOffsetsRequestData.ListOffsetsTopic;
import org.apache.kafka.common.requests.DescribeProducersRequest;
import org.apache.kafka.common.requests.DescribeProducersResponse;
import org.apache.kafka.common.requests.FetchRequest;
import org.apache.kafka.common.requests.FetchResponse;
import org.apache.kafka.common.requests.ListOffsetsRequest;
import org.apache.kafka.common.requests.ListOffsetsResponse;
import org.apache.kafka.metadata.LeaderAndIsr;
import org.apache.kafka.storage.internals.log.ProducerStateEntry;
import org.apache.kafka.storage.internals.log.UnifiedLog;
import org.mockito.invocation.InvocationOnMock;
import org.mockito.stubbing.Answer;
import scala.Option;

/** Stand-ins for the replicas of one of Kafka's brokers. Each answer comes from a request to that broker. */
record Replicas(Cluster cluster, int id) {
    /** The methods of BrokerServer that lead to replicas. */
    Map<String, Answer<?>> methods() {
        Answer<?> log = call -> optional(call, state(call.getArgument(0)).map(state -> log(call.getArgument(0))));
        Answer<?> logs = part(Map.of("getLog", log));
        Answer<?> partition = call -> optional(call, state(call.getArgument(0)).map(state -> partition(call.getArgument(0), state)));
        return Map.of("logManager", logs, "replicaManager", part(Map.of("onlinePartition", partition, "localLog", log, "logManager", logs)));
    }

    /** Kafka has methods with Scala's and with Java's optional type. */
    private static Object optional(InvocationOnMock call, Optional<?> value) {
        return call.getMethod().getReturnType() == Optional.class ? value : Option.apply(value.orElse(null));
    }

    /** Empty unless this broker is running and has a replica. */
    private Optional<LeaderAndIsr> state(TopicPartition partition) throws IOException {
        if (!cluster.isRunning(id)) return Optional.empty();
        var topic = cluster.metadata(id).topics().find(partition.topic());
        boolean isLocal = topic != null && topic.partitions().stream()
            .anyMatch(one -> one.partitionIndex() == partition.partition() && one.replicaNodes().contains(id));
        return isLocal ? Fakes.leader(cluster, id, partition.topic(), partition.partition()) : Optional.empty();
    }

    private Partition partition(TopicPartition partition, LeaderAndIsr state) {
        return fake(Partition.class, Map.of(
            "getLeaderEpoch", call -> state.leaderEpoch(),
            "leaderReplicaIdOpt", call -> optional(call, Optional.of(state.leader())),
            "leaderLogIfLocal", call -> optional(call, Optional.of(log(partition)).filter(unused -> state.leader() == id && isReadable(partition)))));
    }

    /** A new leader is announced a moment before it serves reads. */
    private boolean isReadable(TopicPartition partition) {
        try {
            return fetchAtEnd(partition).errorCode() == 0;
        } catch (IOException e) {
            return false;
        }
    }

    private UnifiedLog log(TopicPartition partition) {
        return fake(UnifiedLog.class, Map.of(
            "logStartOffset", call -> fetchAtEnd(partition).logStartOffset(),
            "highWatermark", call -> fetchAtEnd(partition).highWatermark(),
            "logEndOffset", call -> fetchAtEnd(partition).highWatermark(),
            "producerStateManager", part(Map.of("activeProducers", call -> producers(partition)))));
    }

    private FetchResponseData.PartitionData fetchAtEnd(TopicPartition partition) throws IOException {
        var latest = new ListOffsetsPartition().setPartitionIndex(partition.partition()).setTimestamp(ListOffsetsRequest.LATEST_TIMESTAMP);
        ListOffsetsResponse ends = cluster.ask(id, ListOffsetsRequest.Builder.forConsumer(false, IsolationLevel.READ_UNCOMMITTED)
            .setTargetTimes(List.of(new ListOffsetsTopic().setName(partition.topic()).setPartitions(List.of(latest)))).build());
        var position = new FetchRequest.PartitionData(Uuid.ZERO_UUID, ends.topics().get(0).partitions().get(0).offset(), -1, 1, Optional.empty());
        FetchResponse response = cluster.ask(id, FetchRequest.Builder.forConsumer((short) 12, 0, 0, Map.of(partition, position)).build());
        return response.data().responses().get(0).partitions().get(0);
    }

    private Map<Long, ProducerStateEntry> producers(TopicPartition partition) throws IOException {
        var topic = new DescribeProducersRequestData.TopicRequest().setName(partition.topic()).setPartitionIndexes(List.of(partition.partition()));
        DescribeProducersResponse response = cluster.ask(id, new DescribeProducersRequest.Builder(new DescribeProducersRequestData().setTopics(List.of(topic))).build());
        return response.data().topics().get(0).partitions().get(0).activeProducers().stream().collect(toMap(one -> one.producerId(),
            one -> fake(ProducerStateEntry.class, Map.of("producerId", call -> one.producerId(), "producerEpoch", call -> (short) one.producerEpoch()))));
    }
}
