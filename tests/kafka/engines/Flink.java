import java.time.Duration;
import org.apache.flink.api.common.eventtime.WatermarkStrategy;
import org.apache.flink.api.common.serialization.SimpleStringEncoder;
import org.apache.flink.api.common.serialization.SimpleStringSchema;
import org.apache.flink.api.common.typeinfo.Types;
import org.apache.flink.api.java.tuple.Tuple2;
import org.apache.flink.configuration.CheckpointingOptions;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.configuration.JobManagerOptions;
import org.apache.flink.configuration.RestOptions;
import org.apache.flink.configuration.RestartStrategyOptions;
import org.apache.flink.configuration.StateRecoveryOptions;
import org.apache.flink.configuration.TaskManagerOptions;
import org.apache.flink.connector.base.DeliveryGuarantee;
import org.apache.flink.connector.file.sink.FileSink;
import org.apache.flink.connector.kafka.sink.KafkaSink;
import org.apache.flink.connector.kafka.sink.KafkaSinkBuilder;
import org.apache.flink.connector.kafka.source.KafkaSource;
import org.apache.flink.connector.kafka.source.enumerator.initializer.OffsetsInitializer;
import org.apache.flink.core.fs.Path;
import org.apache.flink.streaming.api.datastream.DataStream;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;
import org.apache.flink.streaming.api.functions.sink.filesystem.rollingpolicies.OnCheckpointRollingPolicy;
import org.apache.kafka.clients.producer.ProducerRecord;

/**
 * Flink BOOTSTRAP TOPIC HOME [CHECKPOINT]: the numbers of a topic into files below HOME, and the sum of those with the same last digit into the topic
 * `digit-sums` with each new value. The numbers also go into the topic `flink-copies`, in transactions. Goes on until it is killed.
 *
 * The property `timeout.ms` is the time-out of transactions. Without it that is Flink's default, and the first failure ends the job.
 */
class Flink {
    public static void main(String[] arguments) throws Exception {
        String home = "file://" + arguments[2];
        Configuration options = new Configuration();
        options.set(CheckpointingOptions.CHECKPOINTING_INTERVAL, Duration.ofSeconds(1));
        options.set(CheckpointingOptions.CHECKPOINTS_DIRECTORY, home + "/checkpoints");
        options.set(JobManagerOptions.BIND_HOST, "127.0.0.1");
        options.set(RestOptions.BIND_ADDRESS, "127.0.0.1");
        options.set(TaskManagerOptions.BIND_HOST, "127.0.0.1");
        if (arguments.length > 3) {
            options.set(StateRecoveryOptions.SAVEPOINT_PATH, "file://" + arguments[3]);
        }
        String timeout = System.getProperty("timeout.ms");
        if (timeout == null) {
            options.set(RestartStrategyOptions.RESTART_STRATEGY, "none");
        }
        StreamExecutionEnvironment flink = StreamExecutionEnvironment.createLocalEnvironment(2, options);

        KafkaSource<String> topic = KafkaSource.<String>builder()
                .setBootstrapServers(arguments[0])
                .setTopics(arguments[1])
                .setGroupId("flink")
                .setStartingOffsets(OffsetsInitializer.earliest())
                .setValueOnlyDeserializer(new SimpleStringSchema())
                .build();
        DataStream<String> numbers = flink.fromSource(topic, WatermarkStrategy.noWatermarks(), "numbers");
        numbers.sinkTo(FileSink.forRowFormat(new Path(home + "/numbers"), new SimpleStringEncoder<String>())
                .withRollingPolicy(OnCheckpointRollingPolicy.build())
                .build());
        numbers.map(number -> Tuple2.of(number.substring(number.length() - 1), Long.parseLong(number)))
                .returns(Types.TUPLE(Types.STRING, Types.LONG))
                .keyBy(one -> one.f0)
                .sum(1)
                .sinkTo(KafkaSink.<Tuple2<String, Long>>builder()
                        .setBootstrapServers(arguments[0])
                        .setRecordSerializer((one, context, at) ->
                                new ProducerRecord<>("digit-sums", one.f0.getBytes(), ("" + one.f1).getBytes()))
                        .build());
        KafkaSinkBuilder<String> copies = KafkaSink.<String>builder()
                .setBootstrapServers(arguments[0])
                .setDeliveryGuarantee(DeliveryGuarantee.EXACTLY_ONCE)
                .setTransactionalIdPrefix("flink")
                .setRecordSerializer((number, context, at) -> new ProducerRecord<>("flink-copies", number.getBytes(), number.getBytes()));
        if (timeout != null) {
            copies.setProperty("transaction.timeout.ms", timeout);
        }
        numbers.sinkTo(copies.build());
        flink.execute();
    }
}
