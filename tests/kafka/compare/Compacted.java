// Compacted KAFKA_PORT TIMBERLINE_PORT: both get the same records and compact them. Then Kafka's consumer must see the same in both, from
// the beginning, from kept and removed offsets, and by time.

import java.time.Duration;
import java.util.*;
import java.util.concurrent.ExecutionException;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.*;

public class Compacted {
    static final int KEYS = 40, ROUNDS = 6, DELETED = 5, PATIENCE_MS = 90_000;
    static final long BEGAN = System.currentTimeMillis() - 60_000;

    final String address;
    final TopicPartition partition;
    final List<String> seen = new ArrayList<>();
    int sent;

    Compacted(String port, String topic) {
        address = "127.0.0.1:" + port;
        partition = new TopicPartition(topic, 0);
    }

    Producer<String, String> producer(String key, String value) {
        return new KafkaProducer<>(Map.of("bootstrap.servers", address, key, value), new StringSerializer(), new StringSerializer());
    }

    Consumer<String, String> consumer(String isolation) {
        Map<String, Object> settings =
            Map.of("bootstrap.servers", address, "isolation.level", isolation, "fetch.max.wait.ms", 10, "auto.offset.reset", "none");
        var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
        consumer.assign(List.of(partition));
        return consumer;
    }

    void send(Producer<String, String> producer, String key, String value) {
        producer.send(new ProducerRecord<>(partition.topic(), 0, BEGAN + sent++, key, value));
    }

    void write() throws Exception {
        try (var admin = Admin.create(Map.<String, Object>of("bootstrap.servers", address))) {
            var settings = Map.of("cleanup.policy", "compact", "max.compaction.lag.ms", "1000");
            admin.createTopics(List.of(new NewTopic(partition.topic(), 1, (short) 1).configs(settings))).all().get();
        }
        try (var plain = producer("compression.type", "lz4"); var atomic = producer("transactional.id", partition.topic())) {
            for (int round = 0; round < ROUNDS; round++) {
                for (int key = 0; key < KEYS; key += Math.max(1, round)) send(plain, "k" + key, "round " + round);
                plain.flush();
            }
            for (int key = 0; key < DELETED; key++) send(plain, "k" + key, null);
            plain.flush();
            atomic.initTransactions();
            for (boolean commits : new boolean[] {true, false}) {
                atomic.beginTransaction();
                for (int key = 10; key < 20; key++) send(atomic, "k" + key, commits ? "committed" : "aborted");
                atomic.flush();
                if (commits) atomic.commitTransaction();
                else atomic.abortTransaction();
            }
            // Kafka writes markers after it has answered, and closes a segment when a later record comes.
            Thread.sleep(1000);
            sent += 600_000;
            send(plain, "last", "record");
            plain.flush();
            try {
                plain.send(new ProducerRecord<>(partition.topic(), "no key")).get();
            } catch (ExecutionException refused) {
                seen.add("without a key: " + refused.getCause().getClass().getSimpleName());
            }
        }
    }

    List<String> read(Consumer<String, String> consumer, long from) {
        long end = consumer.endOffsets(List.of(partition)).get(partition), until = System.currentTimeMillis() + PATIENCE_MS;
        var records = new ArrayList<String>();
        consumer.seek(partition, from);
        while (consumer.position(partition) < end) {
            if (System.currentTimeMillis() > until) throw new IllegalStateException(address + ": no end behind offset " + from);
            for (var one : consumer.poll(Duration.ofMillis(100))) {
                records.add(one.offset() + " " + one.key() + "=" + one.value() + " at " + (one.timestamp() - BEGAN));
            }
        }
        return records;
    }

    void look(int left) throws Exception {
        for (var isolation : List.of("read_uncommitted", "read_committed")) {
            try (var consumer = consumer(isolation)) {
                long until = System.currentTimeMillis() + PATIENCE_MS;
                while (read(consumer, 0).size() != left) {
                    if (System.currentTimeMillis() > until) throw new IllegalStateException(address + " has " + read(consumer, 0));
                    Thread.sleep(200);
                }
                long end = consumer.endOffsets(List.of(partition)).get(partition);
                seen.add("from " + consumer.beginningOffsets(List.of(partition)) + " to " + end);
                for (long at = 0; at < end; at++) {
                    seen.add(isolation + " from " + at + ": " + read(consumer, at));
                    // Kafka may name a marker's offset where Timberline names the record behind it.
                    long found = consumer.offsetsForTimes(Map.of(partition, BEGAN + at)).get(partition).offset();
                    seen.add(isolation + " from " + at + " ms: " + read(consumer, found));
                }
            }
        }
    }

    public static void main(String[] ports) throws Exception {
        int differences = 0, all = 0;
        var kafka = new Compacted(ports[0], "compacted");
        var ours = new Compacted(ports[1], "compacted");
        for (var one : List.of(kafka, ours)) one.write();
        for (var one : List.of(kafka, ours)) one.look(KEYS + 1);
        for (; all < kafka.seen.size() && differences < 5; all++) {
            if (kafka.seen.get(all).equals(ours.seen.get(all))) continue;
            differences++;
            System.out.println("FAILED: a compacted topic\n  Kafka:      " + kafka.seen.get(all) + "\n  Timberline: " + ours.seen.get(all));
        }
        if (differences > 0) System.exit(1);
        System.out.println("ok: " + all + " reads and searches of a compacted topic are the same");
    }
}
