import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Future;
import org.apache.kafka.clients.consumer.ConsumerGroupMetadata;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** Steps BOOTSTRAP: Kafka's own producer runs the steps that client.py describes. */
class Steps {
    static KafkaProducer<String, String> producer;
    static ConsumerGroupMetadata member;

    public static void main(String[] arguments) throws Exception {
        BufferedReader lines = new BufferedReader(new InputStreamReader(System.in));
        for (String line = lines.readLine(); line != null; line = lines.readLine()) {
            try {
                run(arguments[0], line.split(" "));
                System.out.println("ok");
            } catch (Exception error) {
                Throwable cause = error;
                while (cause.getCause() != null) {
                    cause = cause.getCause();
                }
                System.out.println(cause.getClass().getSimpleName() + ": " + cause.getMessage());
            }
        }
    }

    static void run(String bootstrap, String[] step) throws Exception {
        switch (step[0]) {
            case "init" -> {
                if (producer != null) {
                    producer.close(Duration.ZERO);
                }
                Map<String, Object> options = Map.of(
                        "bootstrap.servers", bootstrap, "transactional.id", step[1], "transaction.timeout.ms", step[2], "batch.size", 256,
                        "max.block.ms", 180_000);
                producer = new KafkaProducer<>(options, new StringSerializer(), new StringSerializer());
                producer.initTransactions();
            }
            case "begin" -> producer.beginTransaction();
            case "send" -> {
                List<Future<?>> sent = new ArrayList<>();
                for (int partition = 0; partition < Integer.parseInt(step[2]); partition++) {
                    sent.add(producer.send(new ProducerRecord<>(step[1], partition, null, step[3])));
                }
                for (Future<?> one : sent) {
                    one.get();
                }
            }
            case "visit" -> join(bootstrap, step).close();
            case "join" -> stay(join(bootstrap, step));
            case "offsets" -> producer.sendOffsetsToTransaction(Map.of(new TopicPartition(step[1], 0), new OffsetAndMetadata(1)), member);
            case "commit" -> producer.commitTransaction();
            case "abort" -> producer.abortTransaction();
            default -> throw new IllegalArgumentException(step[0]);
        }
    }

    static KafkaConsumer<String, String> join(String bootstrap, String[] step) {
        Map<String, Object> options = new HashMap<>(Map.of("bootstrap.servers", bootstrap, "group.id", step[1], "enable.auto.commit", false));
        if (step.length > 2) {
            options.put("group.instance.id", step[2]);
        }
        KafkaConsumer<String, String> consumer = new KafkaConsumer<>(options, new StringDeserializer(), new StringDeserializer());
        consumer.subscribe(List.of(step[1]));
        do {
            consumer.poll(Duration.ofMillis(50));
            member = consumer.groupMetadata();
        } while (member.generationId() < 0);
        return consumer;
    }

    static void stay(KafkaConsumer<String, String> consumer) {
        Thread polling = new Thread(() -> {
            while (true) {
                consumer.poll(Duration.ofSeconds(1));
            }
        });
        polling.setDaemon(true);
        polling.start();
    }
}
