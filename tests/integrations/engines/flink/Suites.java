import java.util.List;
import org.apache.flink.connector.kafka.sink.TransactionNamingStrategy;
import org.apache.flink.connector.kafka.sink.testutils.KafkaSinkExternalContext;
import org.apache.flink.connector.kafka.testutils.KafkaSourceExternalContext;
import org.apache.flink.connector.kafka.testutils.KafkaSourceExternalContext.SplitMappingMode;
import org.apache.flink.connector.testframe.environment.MiniClusterTestEnvironment;
import org.apache.flink.connector.testframe.external.ExternalContextFactory;
import org.apache.flink.connector.testframe.junit.annotations.TestContext;
import org.apache.flink.connector.testframe.junit.annotations.TestEnv;
import org.apache.flink.connector.testframe.junit.annotations.TestSemantics;
import org.apache.flink.connector.testframe.testsuites.SinkTestSuiteBase;
import org.apache.flink.connector.testframe.testsuites.SourceTestSuiteBase;
import org.apache.flink.core.execution.CheckpointingMode;

/** Flink's suites for connectors, with the Kafka connector's own contexts and the brokers that the variable KAFKA names. */
class Suites {
    static final String BOOTSTRAP = System.getenv("KAFKA");

    static class Source extends SourceTestSuiteBase<String> {
        @TestEnv
        MiniClusterTestEnvironment flink = new MiniClusterTestEnvironment();

        @TestSemantics
        CheckpointingMode[] semantics = {CheckpointingMode.EXACTLY_ONCE};

        @TestContext
        ExternalContextFactory<KafkaSourceExternalContext> partitions = test -> splitsAre(SplitMappingMode.PARTITION);

        @TestContext
        ExternalContextFactory<KafkaSourceExternalContext> topics = test -> splitsAre(SplitMappingMode.TOPIC);

        // Only a subclass may call the constructor.
        static KafkaSourceExternalContext splitsAre(SplitMappingMode mode) {
            return new KafkaSourceExternalContext(BOOTSTRAP, mode, List.of()) {};
        }
    }

    static class Sink extends SinkTestSuiteBase<String> {
        @TestEnv
        MiniClusterTestEnvironment flink = new MiniClusterTestEnvironment();

        @TestSemantics
        CheckpointingMode[] semantics = {CheckpointingMode.EXACTLY_ONCE, CheckpointingMode.AT_LEAST_ONCE};

        @TestContext
        ExternalContextFactory<KafkaSinkExternalContext> incrementing =
                test -> new KafkaSinkExternalContext(BOOTSTRAP, List.of(), TransactionNamingStrategy.INCREMENTING);

        @TestContext
        ExternalContextFactory<KafkaSinkExternalContext> pooling =
                test -> new KafkaSinkExternalContext(BOOTSTRAP, List.of(), TransactionNamingStrategy.POOLING);
    }
}
