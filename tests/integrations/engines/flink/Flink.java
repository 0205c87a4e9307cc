import org.apache.flink.api.common.eventtime.WatermarkStrategy;
import org.apache.flink.api.common.serialization.SimpleStringEncoder;
import org.apache.flink.api.common.serialization.SimpleStringSchema;
import org.apache.flink.api.common.typeinfo.Types;
import org.apache.flink.api.java.tuple.Tuple3;
import org.apache.flink.connector.base.DeliveryGuarantee;
import org.apache.flink.connector.file.sink.FileSink;
import org.apache.flink.connector.kafka.sink.KafkaRecordSerializationSchema;
import org.apache.flink.connector.kafka.sink.KafkaSink;
import org.apache.flink.connector.kafka.sink.KafkaSinkBuilder;
import org.apache.flink.connector.kafka.sink.TransactionNamingStrategy;
import org.apache.flink.connector.kafka.source.KafkaSource;
import org.apache.flink.connector.kafka.source.enumerator.initializer.OffsetsInitializer;
import org.apache.flink.core.fs.Path;
import org.apache.flink.streaming.api.datastream.DataStream;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;
import org.apache.flink.streaming.api.functions.sink.filesystem.rollingpolicies.OnCheckpointRollingPolicy;

/**
 * Flink BOOTSTRAP NAME FILES NAMING [TIMEOUT_MS]: a job that copies the numbers of the topic NAME-numbers into files, and keeps a running total
 * for each key. The totals go into NAME-totals exactly once, and into NAME-repeated at least once.
 *
 * NAMING is the way in which the sink names its transactions, TIMEOUT_MS their time-out. Without it that is Flink's default.
 */
public class Flink {
    static final int KEYS = 100;

    public static void main(String[] arguments) throws Exception {
        String bootstrap = arguments[0];
        String name = arguments[1];
        StreamExecutionEnvironment flink = StreamExecutionEnvironment.getExecutionEnvironment();

        KafkaSource<String> topic = KafkaSource.<String>builder()
                .setBootstrapServers(bootstrap)
                .setTopics(name + "-numbers")
                .setGroupId(name)
                .setStartingOffsets(OffsetsInitializer.earliest())
                .setValueOnlyDeserializer(new SimpleStringSchema())
                .build();
        DataStream<String> numbers = flink.fromSource(topic, WatermarkStrategy.noWatermarks(), "numbers").uid("numbers");
        numbers.sinkTo(FileSink.forRowFormat(new Path(arguments[2]), new SimpleStringEncoder<String>())
                        .withRollingPolicy(OnCheckpointRollingPolicy.build())
                        .build())
                .uid("files");

        // The state is key, number and total; the output is "NUMBER TOTAL".
        DataStream<String> totals = numbers.map(Long::parseLong)
                .map(number -> Tuple3.of(number % KEYS, number, number))
                .returns(Types.TUPLE(Types.LONG, Types.LONG, Types.LONG))
                .keyBy(one -> one.f0)
                .reduce((before, one) -> Tuple3.of(one.f0, one.f1, before.f2 + one.f1))
                .uid("totals")
                .map(one -> one.f1 + " " + one.f2);
        KafkaSinkBuilder<String> exact = sink(bootstrap, name + "-totals", DeliveryGuarantee.EXACTLY_ONCE)
                .setTransactionalIdPrefix(name)
                .setTransactionNamingStrategy(TransactionNamingStrategy.valueOf(arguments[3]));
        if (arguments.length > 4) {
            exact.setProperty("transaction.timeout.ms", arguments[4]);
        }
        totals.sinkTo(exact.build()).uid("exact");
        totals.sinkTo(sink(bootstrap, name + "-repeated", DeliveryGuarantee.AT_LEAST_ONCE).build()).uid("repeated");
        flink.execute(name);
    }

    static KafkaSinkBuilder<String> sink(String bootstrap, String topic, DeliveryGuarantee guarantee) {
        return KafkaSink.<String>builder()
                .setBootstrapServers(bootstrap)
                .setDeliveryGuarantee(guarantee)
                .setRecordSerializer(KafkaRecordSerializationSchema.<String>builder()
                        .setTopic(topic)
                        .setKeySerializationSchema(one -> ("" + Long.parseLong(one.split(" ")[0]) % KEYS).getBytes())
                        .setValueSerializationSchema(new SimpleStringSchema())
                        .build());
    }
}
