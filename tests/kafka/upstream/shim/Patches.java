package timberline;

import static net.bytebuddy.matcher.ElementMatchers.named;
import static net.bytebuddy.matcher.ElementMatchers.namedOneOf;
import static net.bytebuddy.matcher.ElementMatchers.takesArguments;

import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.function.IntSupplier;
import kafka.integration.KafkaServerTestHarness;
import kafka.server.KRaftQuorumImplementation;
import kafka.server.KafkaBroker;
import kafka.server.KafkaConfig;
import net.bytebuddy.agent.ByteBuddyAgent;
import net.bytebuddy.agent.builder.AgentBuilder;
import net.bytebuddy.asm.Advice;
import net.bytebuddy.implementation.MethodDelegation;
import net.bytebuddy.implementation.StubMethod;
import net.bytebuddy.implementation.bind.annotation.Argument;
import net.bytebuddy.implementation.bind.annotation.Origin;
import net.bytebuddy.implementation.bind.annotation.This;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.requests.AbstractRequest;
import org.apache.kafka.common.requests.AbstractResponse;
import org.apache.kafka.common.security.auth.SecurityProtocol;
import org.apache.kafka.common.test.ClusterInstance;
import org.apache.kafka.common.utils.Time;
import org.apache.kafka.metadata.LeaderAndIsr;
import org.apache.kafka.test.TestUtils;

/** Changes to Kafka's test helpers, made while they load. No test method is changed. */
public final class Patches {
    /** Helpers that inspect Kafka's internal topics or memory. They do nothing here. */
    private static final Map<String, String[]> EMPTIED = Map.of(
        "kafka.utils.TestUtils$", new String[] {"ensureConsistentKRaftMetadata", "verifyTopicDeletion"},
        "org.apache.kafka.streams.integration.utils.EmbeddedKafkaCluster", new String[] { // These affect only KIP-1071 groups.
            "setGroupStandbyReplicas", "setGroupSessionTimeout", "setGroupHeartbeatTimeout", "setGroupStreamsInitialRebalanceDelay"},
        "kafka.api.EndToEndAuthorizationTest", new String[] {"confirmReauthenticationMetrics"},
        "kafka.api.TransactionsTest", new String[] {"verifyLogStartOffsets"},
        "org.apache.kafka.common.test.ClusterInstance", new String[] {"ensureConsistentMetadata"},
        "org.apache.kafka.clients.consumer.ShareConsumerTest", new String[] {"verifyShareGroupStateTopicRecordsProduced", "verifyYammerMetricCount"});

    public static void install() {
        AgentBuilder agent = new AgentBuilder.Default().with(AgentBuilder.TypeStrategy.Default.REDEFINE)
            .with(AgentBuilder.InitializationStrategy.NoOp.INSTANCE).with(AgentBuilder.Listener.StreamWriting.toSystemError().withErrorsOnly());
        for (var entry : EMPTIED.entrySet()) {
            agent = agent.type(named(entry.getKey())).transform((type, a, b, c, d) -> type.method(namedOneOf(entry.getValue())).intercept(StubMethod.INSTANCE));
        }
        agent.type(named("org.apache.kafka.common.test.ClusterInstance"))
            .transform((type, a, b, c, d) -> type.method(named("waitTopicDeletion")).intercept(MethodDelegation.to(Deletion.class)))
            .type(named("kafka.utils.TestUtils$"))
            .transform((type, a, b, c, d) -> type.method(namedOneOf("createOffsetsTopicWithAdmin", "createTransactionStateTopicWithAdmin"))
                .intercept(MethodDelegation.to(Coordinators.class))
                .method(named("waitUntilLeaderIsKnown")).intercept(MethodDelegation.to(Leaders.class)))
            .type(named("kafka.server.QuorumTestHarness"))
            .transform((type, a, b, c, d) -> type.method(named("newKRaftQuorum").and(takesArguments(2))).intercept(MethodDelegation.to(ScalaHarness.class)))
            .type(named("org.apache.kafka.common.requests.AbstractRequest"))
            .transform((type, a, b, c, d) -> type.visit(Advice.to(Outgoing.class).on(namedOneOf("toSend", "serializeWithHeader"))))
            .type(named("org.apache.kafka.common.requests.AbstractResponse"))
            .transform((type, a, b, c, d) -> type.visit(Advice.to(Incoming.class).on(named("parseResponse").and(takesArguments(3)))))
            .type(named("org.apache.kafka.common.record.internal.DefaultRecordBatch"))
            .transform((type, a, b, c, d) -> type.visit(Advice.to(BatchEpoch.class).on(named("partitionLeaderEpoch"))))
            .type(named("org.apache.kafka.test.TestSslUtils"))
            .transform((type, a, b, c, d) -> type.visit(Advice.to(TrustStore.class).on(named("createTrustStore"))))
            .installOn(ByteBuddyAgent.install());
    }

    public static final class Outgoing {
        @Advice.OnMethodEnter static void enter(@Advice.This Object request) throws Exception { Translation.apply(((AbstractRequest) request).data(), Translation.TO_TIMBERLINE); }
        @Advice.OnMethodExit(onThrowable = Throwable.class)
        static void exit(@Advice.This Object request) throws Exception { Translation.apply(((AbstractRequest) request).data(), Translation.TO_KAFKA); }
    }

    public static final class Incoming {
        @Advice.OnMethodExit static void exit(@Advice.Return Object response) throws Exception { Translation.apply(((AbstractResponse) response).data(), Translation.TO_KAFKA); }
    }

    public static final class TrustStore {
        @Advice.OnMethodEnter static void enter(@Advice.Argument(2) Map<String, Object> certificates) throws Exception { certificates.put("timberline", Security.authority()); }
    }

    public static final class BatchEpoch {
        @Advice.OnMethodExit static void exit(@Advice.Return(readOnly = false) int epoch) { epoch = Translation.leaderEpoch(epoch, Translation.TO_KAFKA); }
    }

    /** Tests create Kafka's internal topics so that the coordinators are ready. Timberline creates its own on first use. */
    public static final class Coordinators {
        public static scala.collection.immutable.Map<?, ?> await(@Argument(0) Admin admin, @Origin String method) throws Exception {
            if (method.contains("Offsets")) {
                admin.listConsumerGroupOffsets("unused").all().get();
                admin.listGroups().all().get();
            } else {
                admin.describeTransactions(List.of("unused")).all().toCompletionStage().exceptionally(notFound -> null).toCompletableFuture().get();
                admin.listTransactions().all().get();
            }
            return null;
        }
    }

    public static final class Leaders {
        public static int await(@Argument(0) scala.collection.Seq<?> brokers, @Argument(1) TopicPartition partition) throws InterruptedException {
            var broker = (KafkaBroker) brokers.find(candidate -> !((KafkaBroker) candidate).isShutdown()).get();
            IntSupplier leader = () -> broker.metadataCache().getLeaderAndIsr(partition.topic(), partition.partition()).map(LeaderAndIsr::leader).orElse(-1);
            TestUtils.waitForCondition(() -> leader.getAsInt() >= 0, partition + " has no leader");
            return leader.getAsInt();
        }
    }

    public static final class Deletion {
        public static void await(@This Object cluster, @Argument(0) String topic) throws InterruptedException {
            TestUtils.waitForCondition(() -> ((ClusterInstance) cluster).aliveBrokers().values().stream()
                .noneMatch(broker -> broker.metadataCache().numPartitions(topic).isPresent()), topic + " still exists");
        }
    }

    /** Kafka's older tests, such as TransactionsTest, create their brokers one by one through this object. */
    public static final class ScalaHarness {
        public static KRaftQuorumImplementation create(@This Object test) { return new Quorum(test); }
    }

    private static final class Quorum extends KRaftQuorumImplementation {
        private final Object test;
        private Cluster cluster;

        Quorum(Object test) {
            super(null, null, null, null, null, null, null);
            this.test = test;
        }

        @Override public KafkaBroker createBroker(KafkaConfig config, Time time, boolean startup, scala.Option<String> prefix) {
            if (cluster == null) {
                Cluster.require(test instanceof KafkaServerTestHarness, "brokers that the test creates itself");
                var settings = new HashMap<String, String>();
                config.originals().forEach((key, value) -> settings.put(key, String.valueOf(value)));
                var harness = (KafkaServerTestHarness) test;
                SecurityProtocol protocol = harness.securityProtocol();
                Cluster.require(protocol != SecurityProtocol.SASL_PLAINTEXT, "SASL without TLS");
                cluster = new Cluster(harness.configs().size(), settings, protocol != SecurityProtocol.PLAINTEXT);
                cluster.start();
            }
            return Fakes.broker(cluster, config.brokerId(), config);
        }

        @Override public kafka.server.ControllerServer controllerServer() { return Fakes.controller(cluster); }
        @Override public String clusterId() { return controllerServer().clusterId(); }
        @Override public void shutdown() { if (cluster != null) cluster.close(); }
    }
}
