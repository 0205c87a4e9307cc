import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.Arrays;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.StringJoiner;
import org.apache.kafka.clients.consumer.AcknowledgeType;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;
import org.apache.kafka.common.serialization.StringDeserializer;

/** A share consumer that uses the Java client. workers.py describes its arguments and commands. */
public class Worker {
    static final Duration POLL = Duration.ofMillis(200);
    static final Duration COMMIT = Duration.ofSeconds(30);

    final KafkaShareConsumer<String, String> consumer;
    /** The records of the last poll, by "partition,offset". */
    final Map<String, ConsumerRecord<String, String>> held = new HashMap<>();

    Worker(KafkaShareConsumer<String, String> consumer) {
        this.consumer = consumer;
    }

    public static void main(String[] args) throws IOException {
        Map<String, Object> options = Map.of("bootstrap.servers", args[0], "group.id", args[1], "share.acknowledgement.mode", args[3],
            "max.poll.records", args[4], "share.acquire.mode", args[5]);
        try (var consumer = new KafkaShareConsumer<>(options, new StringDeserializer(), new StringDeserializer())) {
            consumer.subscribe(List.of(args[2]));
            var worker = new Worker(consumer);
            var input = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
            for (String line = input.readLine(); line != null; line = input.readLine()) {
                List<String> words = Arrays.asList(line.split(" "));
                System.out.println(words.get(0).equals("poll") ? worker.poll() : worker.commit(words.subList(1, words.size())));
            }
        }
    }

    String poll() {
        held.clear();
        var response = new StringJoiner(" ");
        for (var record : consumer.poll(POLL)) {
            String position = record.partition() + "," + record.offset();
            held.put(position, record);
            String header = new String(record.headers().toArray()[0].value(), StandardCharsets.UTF_8);
            response.add(String.join(",", position, record.deliveryCount().orElseThrow().toString(), Long.toString(record.timestamp()),
                Objects.toString(record.key(), ""), record.value(), header));
        }
        return response.toString();
    }

    String commit(List<String> acknowledgements) {
        boolean renews = false;
        for (String acknowledgement : acknowledgements) {
            int comma = acknowledgement.lastIndexOf(',');
            var type = AcknowledgeType.valueOf(acknowledgement.substring(comma + 1).toUpperCase(Locale.ROOT));
            consumer.acknowledge(held.get(acknowledgement.substring(0, comma)), type);
            renews |= type == AcknowledgeType.RENEW;
        }
        var error = consumer.commitSync(COMMIT).values().stream().flatMap(Optional::stream).findFirst();
        if (error.isPresent()) {
            return error.get().toString();
        }
        // A renewed record can be acknowledged again only after a poll has returned it again.
        while (renews && poll().isEmpty()) {
            continue;
        }
        return "ok";
    }
}
