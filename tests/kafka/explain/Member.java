import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.time.Duration;
import java.util.List;
import java.util.Properties;
import java.util.concurrent.SynchronousQueue;
import java.util.concurrent.TimeUnit;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.common.KafkaException;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.errors.FencedInstanceIdException;
import org.apache.kafka.common.errors.UnreleasedInstanceIdException;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;

/**
 * A group member for case.py. The arguments are consumer settings as KEY=VALUE, and the topic has the group's name. Prints "joined" once
 * it has joined, and a line for each record, which counts as processed once a line arrives on standard input. Leaves the group at the end of
 * the input.
 */
public class Member {
    private static volatile boolean ended;

    public static void main(String[] arguments) throws Exception {
        Properties settings = new Properties();
        for (String argument : arguments) {
            String[] pair = argument.split("=", 2);
            settings.put(pair[0], pair[1]);
        }
        settings.put("max.poll.records", "1");
        settings.put("enable.auto.commit", "false");
        SynchronousQueue<String> processed = new SynchronousQueue<>();
        Thread input = new Thread(() -> {
            try {
                BufferedReader lines = new BufferedReader(new InputStreamReader(System.in));
                for (String line; (line = lines.readLine()) != null; ) processed.put(line);
            } catch (Exception error) {
                error.printStackTrace();
            }
            ended = true;
        });
        input.setDaemon(true);
        input.start();
        try (var consumer = new KafkaConsumer<>(settings, new ByteArrayDeserializer(), new ByteArrayDeserializer())) {
            consumer.subscribe(List.of(settings.getProperty("group.id")));
            boolean joined = false;
            while (!ended) {
                if (!joined && consumer.groupMetadata().generationId() > 0) {
                    joined = true;
                    System.out.println("joined");
                }
                try {
                    for (ConsumerRecord<byte[], byte[]> record : consumer.poll(Duration.ofMillis(200))) {
                        System.out.println(new TopicPartition(record.topic(), record.partition()) + " " + record.offset());
                        while (processed.poll(200, TimeUnit.MILLISECONDS) == null) {
                            if (ended) return;
                        }
                        consumer.commitSync();
                    }
                } catch (FencedInstanceIdException | UnreleasedInstanceIdException fatal) {
                    return;
                } catch (KafkaException error) {
                    Thread.sleep(500);
                }
            }
        }
    }
}
