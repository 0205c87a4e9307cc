// The Java client in the reader matrix. clients.py describes the commands and the output.

import java.time.Duration;
import java.util.*;
import java.util.concurrent.ConcurrentHashMap;
import java.util.stream.IntStream;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;

public class Reader {
    static final Set<String> active = ConcurrentHashMap.newKeySet();

    static String hex(byte[] bytes) {
        return bytes == null ? "-" : HexFormat.of().formatHex(bytes);
    }

    static void read(String id, String address, String topic, String isolation, int limit, String[] offsets) {
        var config = new HashMap<String, Object>(Map.of(
            "bootstrap.servers", address, "client.id", id, "isolation.level", isolation, "auto.offset.reset", "none",
            "fetch.max.wait.ms", 1000, "metric.reporters", "", "enable.metrics.push", false));
        if (limit > 0) config.putAll(Map.of("fetch.max.bytes", limit, "max.partition.fetch.bytes", limit));
        try (var consumer = new KafkaConsumer<>(config, new ByteArrayDeserializer(), new ByteArrayDeserializer())) {
            var partitions = IntStream.range(0, offsets.length).mapToObj(index -> new TopicPartition(topic, index)).toList();
            consumer.assign(partitions);
            for (var partition : partitions) consumer.seek(partition, Long.parseLong(offsets[partition.partition()]));
            var positions = new HashMap<TopicPartition, Long>();
            while (active.contains(id)) {
                for (var record : consumer.poll(Duration.ofMillis(500))) {
                    System.out.println(id + " record " + record.partition() + " " + record.offset() + " " + record.timestamp()
                        + " " + hex(record.key()) + " " + hex(record.value()));
                }
                for (var partition : partitions) {
                    Long position = consumer.position(partition);
                    if (position.equals(positions.put(partition, position))) continue;
                    System.out.println(id + " position " + partition.partition() + " " + position);
                }
            }
        } catch (RuntimeException error) {
            System.out.println(id + " error " + error + " " + Objects.toString(error.getCause(), ""));
        }
    }

    public static void main(String[] arguments) {
        for (var lines = new Scanner(System.in); lines.hasNextLine();) {
            var words = lines.nextLine().split(" ");
            if (words[1].equals("stop")) {
                active.remove(words[0]);
                continue;
            }
            active.add(words[0]);
            new Thread(() -> read(words[0], words[2], words[3], words[4], Integer.parseInt(words[5]), words[6].split(","))).start();
        }
        System.exit(0);
    }
}
