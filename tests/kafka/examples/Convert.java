import java.time.Duration;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** The setting for the loop in docs/using/transactions.md, which `run` inserts. */
public class Convert {
    public static void main(String[] args) {
        var producer = new KafkaProducer<>(
            Map.<String, Object>of("bootstrap.servers", args[0], "transactional.id", "convert"),
            new StringSerializer(), new StringSerializer());
        // A static member replaces its killed predecessor at once. Small polls put kills inside the input.
        var consumer = new KafkaConsumer<>(
            Map.<String, Object>of("bootstrap.servers", args[0], "group.id", "convert", "group.instance.id", "one",
                "isolation.level", "read_committed", "enable.auto.commit", "false", "auto.offset.reset", "earliest",
                "max.poll.records", "5"),
            new StringDeserializer(), new StringDeserializer());
        consumer.subscribe(List.of("input"));
        // LOOP
    }
}
