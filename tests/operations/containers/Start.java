import java.io.IOException;
import org.testcontainers.kafka.ConfluentKafkaContainer;
import org.testcontainers.kafka.KafkaContainer;
import org.testcontainers.utility.DockerImageName;

/** Starts an image in place of another, prints its address, and runs until the input ends. */
public final class Start {
  private Start() {}

  public static void main(String[] arguments) throws IOException {
    var image = DockerImageName.parse(arguments[0]).asCompatibleSubstituteFor(arguments[1]);
    try (var kafka = arguments[1].equals("apache/kafka") ? new KafkaContainer(image) : new ConfluentKafkaContainer(image)) {
      kafka.start();
      System.out.println(kafka.getHost() + ":" + kafka.getMappedPort(9092));
      System.in.read();
    }
  }
}
