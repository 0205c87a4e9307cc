import java.util.Map;
import java.util.Random;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.ByteArraySerializer;

/** Load BOOTSTRAP TOPIC SECONDS: produces with the Java client's defaults. Its output is described in main.go. */
public class Load {
    public static void main(String[] args) {
        var bytes = new ByteArraySerializer();
        try (var producer = new KafkaProducer<>(Map.<String, Object>of("bootstrap.servers", args[0]), bytes, bytes)) {
            produce(producer, args[1], 5);
            System.out.println();
            long started = System.nanoTime();
            long records = produce(producer, args[1], Double.parseDouble(args[2]));
            double rate = records * 1024e3 / (System.nanoTime() - started);
            System.out.println("{\"records\": " + records + ", \"mb_per_second\": " + rate + "}");
        }
    }

    private static long produce(KafkaProducer<byte[], byte[]> producer, String topic, double seconds) {
        var value = new byte[1024];
        new Random(1).nextBytes(value);
        long records = 0;
        for (long started = System.nanoTime(); System.nanoTime() - started < seconds * 1e9; records++) {
            producer.send(new ProducerRecord<>(topic, value), (metadata, error) -> {
                if (error != null) {
                    error.printStackTrace();
                    Runtime.getRuntime().halt(1);
                }
            });
        }
        producer.flush();
        return records;
    }
}
