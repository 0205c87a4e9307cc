import java.nio.file.*;
import java.util.*;
import java.util.concurrent.*;

/**
 * Tiered KAFKA_PORT TIMBERLINE_PORT KNOWN_DIFFERENCES BROKERS_SCRIPT [verbose]: runs the steps on both brokers, first without and then with
 * a remote store, and compares the results. The exit code is 1 for a difference that is not listed, and for a listed one that no longer
 * occurs. A listed case is a regular expression.
 */
public class Tiered {
    private static final String SUITE = "tiered: ";

    /** Records results by the name of their case. */
    interface Steps {
        void run(Broker broker, Map<String, String> results) throws Exception;
    }

    private final int kafkaPort, timberlinePort;
    private final List<String> known;
    private final Set<String> unused;
    private final boolean verbose;
    private int compared, failed;

    private Tiered(String[] arguments) throws Exception {
        kafkaPort = Integer.parseInt(arguments[0]);
        timberlinePort = Integer.parseInt(arguments[1]);
        known = Files.readAllLines(Path.of(arguments[2])).stream().filter(line -> line.startsWith(SUITE))
                .map(line -> line.substring(SUITE.length(), line.indexOf(" | "))).toList();
        unused = new LinkedHashSet<>(known);
        verbose = arguments.length > 4;
    }

    private void fail(String message) {
        failed++;
        System.out.println("FAILED: " + message);
    }

    private void compare(Steps steps) throws Exception {
        Map<String, String> expected = new LinkedHashMap<>(), actual = new LinkedHashMap<>();
        var onKafka = new FutureTask<>(() -> {
            steps.run(new Broker("Kafka", kafkaPort), expected);
            return null;
        });
        new Thread(onKafka).start();
        try {
            steps.run(new Broker("Timberline", timberlinePort), actual);
        } catch (IllegalStateException error) {
            fail("after " + actual.keySet().stream().reduce("the start", (first, second) -> second) + ": " + error.getMessage());
        }
        onKafka.get();
        actual.forEach((name, result) -> {
            compared++;
            String difference = "%s\n    Kafka:      %s\n    Timberline: %s".formatted(name, expected.get(name), result);
            Optional<String> listed = known.stream().filter(name::matches).findFirst();
            if (result.equals(expected.get(name))) {
                if (verbose) System.out.println("ok: " + name + ": " + result);
            } else if (listed.isPresent()) {
                unused.remove(listed.get());
                System.out.println("known difference: " + difference);
            } else {
                fail(difference);
            }
        });
    }

    public static void main(String[] arguments) throws Exception {
        var test = new Tiered(arguments);
        test.compare(Settings::withoutRemoteStore);
        test.compare((broker, results) -> new Offsets(broker, results, "no-store").untiered());
        if (new ProcessBuilder("bash", arguments[3], "restart", "tiered").inheritIO().start().waitFor() != 0) System.exit(1);
        test.compare((broker, results) -> new Offsets(broker, results, "untiered").untiered());
        test.compare((broker, results) -> new Offsets(broker, results, "trimmed").trimmed());
        test.compare((broker, results) -> new Offsets(broker, results, "read-only").readOnly());
        test.compare((broker, results) -> new Offsets(broker, results, "switched").switched());
        test.compare((broker, results) -> new Offsets(broker, results, "idle").idle());
        test.compare(LargeLog::run);
        test.compare(Settings::withRemoteStore);
        test.unused.forEach(name -> test.fail("this known difference no longer occurs: " + name));
        System.out.printf("%d results compared with Kafka, %d failed%n", test.compared, test.failed);
        System.exit(test.failed == 0 ? 0 : 1);
    }
}
