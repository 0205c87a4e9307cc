import java.util.*;
import org.apache.kafka.common.message.*;
import org.apache.kafka.common.protocol.Errors;
import org.apache.kafka.common.record.internal.*;
import org.apache.kafka.common.utils.Utils;

/**
 * Reads a topic to its end, with the assumptions of the least tolerant real clients. Like franz-go, it uses up one entry of the aborted
 * list for each abort marker. Like librdkafka, it moves its position only with a record or a marker.
 */
final class StrictConsumer {
    /** Consecutive responses without progress after which the consumer counts as stuck. */
    private static final int IDLE_FETCHES_MAX = 20;

    record Options(int version, boolean committed, boolean session, int maxBytes, int partitionMaxBytes, int minBytes) {}

    record Row(int partition, long offset, String key, String value, long timestamp) {}

    final List<Row> rows = new ArrayList<>();
    /** The final error or position of each partition, and any violation of the protocol. */
    final Set<String> outcome = new TreeSet<>();

    private final Side side;
    private final Options options;
    private final Map<Integer, Long> offsets, positions, logStarts, sent = new HashMap<>(), ends = new HashMap<>();
    private int sessionId, sessionEpoch;

    StrictConsumer(Side side, Options options, Map<Integer, Long> from, Map<Integer, Long> logStarts) throws Exception {
        this.side = side;
        this.options = options;
        this.logStarts = logStarts;
        offsets = new TreeMap<>(from);
        positions = new TreeMap<>(from);
        int idle = 0;
        while (offsets.entrySet().stream().anyMatch(at -> at.getValue() < ends.getOrDefault(at.getKey(), Long.MAX_VALUE))) {
            var before = new TreeMap<>(offsets);
            fetch();
            idle = offsets.equals(before) ? idle + 1 : 0;
            if (idle == IDLE_FETCHES_MAX) {
                outcome.add("stuck at " + offsets);
                break;
            }
        }
        // Clients of older versions take their position from batches; see ADR 0042.
        outcome.add("positions " + (options.version >= 11 ? positions : offsets) + " of " + new TreeMap<>(ends));
        rows.sort(Comparator.comparing(Row::partition));
    }

    private void fetch() throws Exception {
        var response = (FetchResponseData) side.connection.send(request(), options.version);
        if (response.errorCode() != 0) outcome.add(Errors.forCode(response.errorCode()).name());
        sessionId = response.sessionId();
        sessionEpoch = sessionId == 0 ? 0 : sessionEpoch + 1;
        int bytes = 0, batches = 0, oversized = 0;
        for (var topic : response.responses()) {
            for (var data : topic.partitions()) {
                int before = bytes;
                for (var batch : ((MemoryRecords) data.records()).batches()) {
                    bytes += batch.sizeInBytes();
                    batches++;
                }
                if (bytes - before > options.partitionMaxBytes) oversized++;
                consume(data);
            }
        }
        if (oversized > 1 || batches > 1 && bytes > options.maxBytes) outcome.add("a response exceeds its limits");
    }

    private FetchRequestData request() {
        if (sessionEpoch == 0) sent.clear();
        var request = new FetchRequestData().setMaxWaitMs(10).setMinBytes(options.minBytes).setMaxBytes(options.maxBytes)
                .setIsolationLevel((byte) (options.committed ? 1 : 0)).setSessionId(sessionId).setSessionEpoch(options.session ? sessionEpoch : -1);
        var topic = new FetchRequestData.FetchTopic().setTopic(side.topic).setTopicId(side.topicId);
        offsets.forEach((partition, offset) -> {
            if (offset.equals(sent.put(partition, offset))) return;
            topic.partitions().add(new FetchRequestData.FetchPartition().setPartition(partition).setFetchOffset(offset)
                    .setPartitionMaxBytes(options.partitionMaxBytes));
        });
        request.topics().add(topic);
        var failed = sent.keySet().stream().filter(partition -> !offsets.containsKey(partition)).toList();
        if (!failed.isEmpty()) {
            request.forgottenTopicsData().add(new FetchRequestData.ForgottenTopic().setTopic(side.topic).setTopicId(side.topicId).setPartitions(failed));
        }
        failed.forEach(sent::remove);
        return request;
    }

    private void consume(FetchResponseData.PartitionData data) {
        int partition = data.partitionIndex();
        if (data.errorCode() != 0) {
            outcome.add(partition + " " + Errors.forCode(data.errorCode()));
            offsets.remove(partition);
            ends.remove(partition);
            return;
        }
        // An offset past the end must lead to an error, at the latest in a response that has room for the partition.
        if (offsets.get(partition) > data.highWatermark()) return;
        ends.put(partition, options.committed ? Math.max(data.lastStableOffset(), logStarts.get(partition)) : data.highWatermark());
        Map<Long, Queue<Long>> aborted = new HashMap<>();
        if (data.abortedTransactions() != null) {
            data.abortedTransactions().forEach(one -> aborted.computeIfAbsent(one.producerId(), id -> new PriorityQueue<>()).add(one.firstOffset()));
        }
        for (var batch : ((MemoryRecords) data.records()).batches()) {
            batch.ensureValid();
            var starts = aborted.getOrDefault(batch.producerId(), new PriorityQueue<>());
            boolean isAborted = batch.isTransactional() && !starts.isEmpty() && starts.peek() <= batch.baseOffset();
            for (var record : batch) {
                if (record.offset() < offsets.get(partition)) continue;
                positions.put(partition, record.offset() + 1);
                if (batch.isControlBatch()) {
                    if (isAborted && ControlRecordType.parse(record.key()) == ControlRecordType.ABORT) starts.remove();
                } else if (!isAborted) {
                    rows.add(new Row(partition, record.offset(), record.hasKey() ? Utils.utf8(record.key()) : null,
                            record.hasValue() ? Utils.utf8(record.value()).strip() : null, record.timestamp()));
                }
            }
            offsets.merge(partition, batch.nextOffset(), Math::max);
        }
    }
}
