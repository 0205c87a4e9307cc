import java.io.File;
import java.util.Map;
import java.util.Properties;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.common.serialization.StringSerializer;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.kstream.Materialized;

/**
 * Sums BOOTSTRAP STATE TRIGGER FIRST: repartitions the topic `numbers` by last digit, and writes "NUMBER SUM" to `sums` for each number.
 *
 * While the file TRIGGER exists, it also produces consecutive numbers, starting at FIRST. Once the file is removed and all of them are
 * acknowledged, it prints "produced COUNT".
 */
class Sums {
    public static void main(String[] arguments) throws Exception {
        Properties options = new Properties();
        options.putAll(Map.of("bootstrap.servers", arguments[0], "application.id", "sums", "state.dir", arguments[1]));
        options.put("processing.guarantee", "exactly_once_v2");
        options.put("commit.interval.ms", 100);
        options.put("statestore.cache.max.bytes", 0);
        options.put("default.key.serde", Serdes.StringSerde.class);
        options.put("default.value.serde", Serdes.StringSerde.class);
        // Restore points are taken while the repartition topic is trimmed and the changelog is compacted.
        options.put("repartition.purge.interval.ms", 500);
        options.put("topic.segment.ms", 2000);

        StreamsBuilder builder = new StreamsBuilder();
        builder.<String, String>stream("numbers")
                .groupBy((key, number) -> number.substring(number.length() - 1))
                .aggregate(() -> "0 0", (digit, number, before) -> add(number, before), Materialized.as("state"))
                .toStream()
                .to("sums");
        KafkaStreams streams = new KafkaStreams(builder.build(), options);
        streams.setStateListener((state, before) -> {
            if (state == KafkaStreams.State.ERROR) {
                Runtime.getRuntime().halt(1);
            }
        });
        streams.start();
        produce(arguments[0], new File(arguments[2]), Long.parseLong(arguments[3]));
    }

    static String add(String number, String before) {
        return number + " " + (Long.parseLong(before.split(" ")[1]) + Long.parseLong(number));
    }

    static void produce(String bootstrap, File trigger, long first) throws InterruptedException {
        while (!trigger.exists()) {
            Thread.sleep(20);
        }
        long next = first;
        try (var producer = new KafkaProducer<>(Map.of("bootstrap.servers", bootstrap), new StringSerializer(), new StringSerializer())) {
            for (; trigger.exists(); next++) {
                producer.send(new ProducerRecord<>("numbers", "" + next % 101, "" + next));
                Thread.sleep(5);
            }
        }
        System.out.println("produced " + (next - first));
    }
}
