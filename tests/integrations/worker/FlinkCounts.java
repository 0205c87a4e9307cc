import java.time.Duration;
import org.apache.flink.api.common.eventtime.WatermarkStrategy;
import org.apache.flink.api.common.functions.OpenContext;
import org.apache.flink.api.common.state.ValueState;
import org.apache.flink.api.common.state.ValueStateDescriptor;
import org.apache.flink.api.common.typeinfo.TypeInformation;
import org.apache.flink.api.common.typeinfo.Types;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.connector.kafka.source.KafkaSource;
import org.apache.flink.connector.kafka.source.enumerator.initializer.OffsetsInitializer;
import org.apache.flink.connector.kafka.source.reader.deserializer.KafkaRecordDeserializationSchema;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;
import org.apache.flink.streaming.api.functions.KeyedProcessFunction;
import org.apache.flink.streaming.api.functions.sink.v2.DiscardingSink;
import org.apache.flink.util.Collector;
import org.apache.kafka.clients.consumer.ConsumerRecord;

/**
 * FlinkCounts BOOTSTRAP TOPIC DIRECTORY MEBIBYTES: counts the records of each key in RocksDB, up to the topic's end, with incremental
 * checkpoints every 10 s. The time that it prints runs from the first record to the last, without the start and the last checkpoint.
 */
public class FlinkCounts {
    public static void main(String[] arguments) throws Exception {
        Configuration options = new Configuration();
        options.setString("state.backend.type", "rocksdb");
        options.setString("state.backend.rocksdb.use-bloom-filter", "true");
        options.setString("state.backend.rocksdb.localdir", arguments[2] + "/state");
        options.setString("taskmanager.memory.managed.size", arguments[3] + "m");
        options.setString("execution.checkpointing.incremental", "true");
        options.setString("execution.checkpointing.dir", "file://" + arguments[2] + "/checkpoints");
        options.setString("pipeline.object-reuse", "true");
        options.setString("restart-strategy.type", "none");
        for (String key : new String[] {"jobmanager.bind-host", "taskmanager.bind-host", "rest.bind-address"}) {
            options.setString(key, "127.0.0.1");
        }
        StreamExecutionEnvironment flink = StreamExecutionEnvironment.createLocalEnvironment(1, options);
        flink.enableCheckpointing(Duration.ofSeconds(10).toMillis());
        KafkaSource<String> keys = KafkaSource.<String>builder()
                .setBootstrapServers(arguments[0])
                .setTopics(arguments[1])
                .setGroupId("flink")
                .setBounded(OffsetsInitializer.latest())
                .setDeserializer(new Keys())
                .build();
        flink.fromSource(keys, WatermarkStrategy.noWatermarks(), "keys")
                .keyBy(key -> key)
                .process(new Count())
                .sinkTo(new DiscardingSink<>());
        flink.execute();
    }

    public static class Keys implements KafkaRecordDeserializationSchema<String> {
        @Override
        public void deserialize(ConsumerRecord<byte[], byte[]> record, Collector<String> out) {
            out.collect(new String(record.key()));
        }

        @Override
        public TypeInformation<String> getProducedType() {
            return Types.STRING;
        }
    }

    public static class Count extends KeyedProcessFunction<String, String, Long> {
        private transient ValueState<Long> count;
        private long records;
        private long began;

        @Override
        public void open(OpenContext context) {
            count = getRuntimeContext().getState(new ValueStateDescriptor<>("count", Types.LONG));
        }

        @Override
        public void processElement(String key, Context context, Collector<Long> out) throws Exception {
            if (records == 0) {
                began = System.nanoTime();
            }
            Long before = count.value();
            count.update(before == null ? 1 : before + 1);
            if (++records % 1_000_000 == 0) {
                double seconds = (System.nanoTime() - began) / 1e9;
                System.out.printf("%d records after %.1f s: %.0f a second%n", records, seconds, records / seconds);
            }
        }
    }
}
