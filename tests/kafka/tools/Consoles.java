import java.time.Duration;
import java.util.ArrayList;
import java.util.Collection;
import java.util.List;
import java.util.Map;
import java.util.TreeSet;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutionException;
import java.util.function.Function;
import java.util.stream.Collectors;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.ConsumerGroupDescription;
import org.apache.kafka.clients.admin.DescribeClusterOptions;
import org.apache.kafka.clients.admin.DescribeClusterResult;
import org.apache.kafka.clients.admin.GroupListing;
import org.apache.kafka.clients.admin.LogDirDescription;
import org.apache.kafka.clients.admin.OffsetSpec;
import org.apache.kafka.clients.admin.TopicDescription;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.common.GroupState;
import org.apache.kafka.common.Node;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.acl.AclBindingFilter;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.quota.ClientQuotaFilter;
import org.apache.kafka.common.serialization.StringDeserializer;

/**
 * Consoles BOOTSTRAP TOPIC: what consoles such as Kafka UI, AKHQ and Redpanda Console ask a cluster, and its answers: one a line, call, subject and
 * value between tabs. Two groups read the topic, one by each protocol of groups, until standard input ends.
 */
class Consoles {
    public static void main(String[] arguments) throws Exception {
        Map<String, Object> options = Map.of("bootstrap.servers", arguments[0], "client.id", "console");
        String topic = arguments[1];
        List<String> groups = List.of("classic", "consumer");
        List<KafkaConsumer<String, String>> members = new ArrayList<>();
        for (String group : groups) {
            members.add(member(arguments[0], topic, group));
        }
        try (Admin admin = Admin.create(options)) {
            DescribeClusterResult cluster = admin.describeCluster(new DescribeClusterOptions().includeFencedBrokers(true));
            Collection<Node> nodes = cluster.nodes().get();
            nodes.forEach(node -> say("brokers", node.id(), node.host() + ":" + node.port() + " " + node.rack()));

            admin.listTopics().listings().get().forEach(one -> say("topics", one.name(), one.topicId()));
            TopicDescription described = admin.describeTopics(List.of(topic)).allTopicNames().get().get(topic);
            List<TopicPartition> partitions =
                    described.partitions().stream().map(one -> new TopicPartition(topic, one.partition())).toList();
            described.partitions().forEach(one -> say("partitions", one.partition(),
                    "leader " + one.leader().id() + " replicas " + ids(one.replicas()) + " in sync " + ids(one.isr())));
            for (OffsetSpec which : List.of(OffsetSpec.earliest(), OffsetSpec.latest())) {
                admin.listOffsets(partitions.stream().collect(Collectors.toMap(Function.identity(), one -> which))).all().get()
                        .forEach((one, found) -> say(which instanceof OffsetSpec.LatestSpec ? "latest" : "earliest", one.partition(), found.offset()));
            }
            ConfigResource resource = new ConfigResource(ConfigResource.Type.TOPIC, topic);
            admin.describeConfigs(List.of(resource)).all().get().get(resource).entries()
                    .forEach(one -> say("topic configuration", one.name(), one.value() + (one.isDefault() ? "" : " changed")));
            for (Node node : nodes) {
                ConfigResource broker = new ConfigResource(ConfigResource.Type.BROKER, node.idString());
                say("broker configuration", node.id(), !admin.describeConfigs(List.of(broker)).all().get().get(broker).entries().isEmpty());
            }
            admin.describeLogDirs(nodes.stream().map(Node::id).toList()).allDescriptions().get().forEach((broker, directories) -> {
                for (LogDirDescription directory : directories.values()) {
                    directory.replicaInfos().forEach((one, replica) -> {
                        if (one.topic().equals(topic)) {
                            say("replicas", broker + " " + one.partition(), replica.size());
                        }
                    });
                }
            });

            while (!admin.describeConsumerGroups(groups).all().get().values().stream().allMatch(one -> one.groupState() == GroupState.STABLE)) {
                members.forEach(member -> member.poll(Duration.ofMillis(200)));
            }
            for (GroupListing one : admin.listGroups().all().get()) {
                say("groups", one.groupId(), one.groupState().orElseThrow());
            }
            for (ConsumerGroupDescription one : admin.describeConsumerGroups(groups).all().get().values()) {
                say("group", one.groupId(), one.type() + ", coordinator " + one.coordinator().id());
                one.members().forEach(member -> say("members", one.groupId(), member.clientId() + " " + member.consumerId() + " "
                        + new TreeSet<>(member.assignment().topicPartitions().stream().map(TopicPartition::partition).toList())));
                admin.listConsumerGroupOffsets(one.groupId()).partitionsToOffsetAndMetadata().get()
                        .forEach((place, offset) -> say("committed", one.groupId() + " " + place.partition(), offset.offset()));
            }

            ask("access lists", () -> admin.describeAcls(AclBindingFilter.ANY).values().get());
            ask("features", () -> new TreeSet<>(admin.describeFeatures().featureMetadata().get().finalizedFeatures().keySet()));
            ask("metadata quorum", () -> {
                var quorum = admin.describeMetadataQuorum().quorumInfo().get();
                var voters = quorum.voters().stream().map(one -> one.replicaId()).sorted().toList();
                return "leader " + quorum.leaderId() + " voters " + voters;
            });
            ask("producers", () -> admin.describeProducers(partitions).all().get().values().stream()
                    .map(one -> one.activeProducers().size()).toList());
            ask("quotas", () -> admin.describeClientQuotas(ClientQuotaFilter.all()).entities().get());
            ask("reassignments", () -> admin.listPartitionReassignments().reassignments().get());
            ask("transaction", () -> admin.describeTransactions(List.of("none")).all().get());
            ask("transactions", () -> admin.listTransactions().all().get().stream().map(one -> one.transactionalId()).sorted().toList());
            ask("users", () -> admin.describeUserScramCredentials().all().get());
        }
        System.out.println("end");
        while (System.in.read() >= 0) {}
        members.forEach(KafkaConsumer::close);
    }

    static KafkaConsumer<String, String> member(String bootstrap, String topic, String group) {
        KafkaConsumer<String, String> consumer = new KafkaConsumer<>(
                Map.of("bootstrap.servers", bootstrap, "group.id", group, "group.protocol", group, "client.id", "member"),
                new StringDeserializer(), new StringDeserializer());
        consumer.subscribe(List.of(topic));
        while (consumer.assignment().isEmpty()) {
            consumer.poll(Duration.ofMillis(200));
        }
        consumer.seekToEnd(consumer.assignment());
        consumer.assignment().forEach(consumer::position);
        consumer.commitSync();
        return consumer;
    }

    static String ids(List<Node> nodes) {
        return nodes.stream().map(Node::idString).sorted().toList().toString();
    }

    /** A call that a cluster may refuse. */
    static void ask(String call, Callable<Object> question) throws Exception {
        try {
            say(call, "", question.call());
        } catch (ExecutionException refused) {
            say(call, "", refused.getCause().getClass().getSimpleName());
        }
    }

    static void say(String call, Object subject, Object value) {
        System.out.println(call + "\t" + subject + "\t" + value);
    }
}
