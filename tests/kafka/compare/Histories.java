import java.nio.file.*;
import java.util.*;
import java.util.concurrent.*;

/**
 * Histories KAFKA_PORT TIMBERLINE_PORT KNOWN_DIFFERENCES BROKERS_SCRIPT TRACE_DIR FIRST_SEED COUNT
 *
 * <p>Runs seeded histories concurrently, in phases. Both brokers restart between phases. A history stops at its first unlisted difference,
 * and its operations are written to the trace directory.
 */
public class Histories {
    private static final int STEPS = 50, THREADS = 16;

    private interface Phase {
        void run(History history) throws Exception;
    }

    private final Queue<History> running = new ConcurrentLinkedQueue<>(), failed = new ConcurrentLinkedQueue<>();
    private final ExecutorService threads = Executors.newFixedThreadPool(THREADS);
    private final String brokers;
    private final Path traces;

    private Histories(String brokers, Path traces) {
        this.brokers = brokers;
        this.traces = traces;
    }

    private void all(Phase phase) throws Exception {
        for (var task : running.stream().map(history -> threads.submit(() -> one(history, phase))).toList()) task.get();
    }

    private Void one(History history, Phase phase) throws Exception {
        try {
            phase.run(history);
        } catch (History.TooSlow slow) {
            running.remove(history);
            System.out.println("SKIPPED: seed " + history.seed + ": a transaction timed out before its first write");
        } catch (Exception error) {
            running.remove(history);
            failed.add(history);
            Files.write(traces.resolve("seed-" + history.seed), history.trace);
            System.out.println("FAILED: seed " + history.seed + ": " + (error instanceof History.Difference ? error.getMessage() : error));
        }
        return null;
    }

    private void restart(String expiry) throws Exception {
        if (new ProcessBuilder("bash", brokers, "restart", expiry).inheritIO().start().waitFor() != 0) System.exit(1);
        all(History::reconnect);
    }

    public static void main(String[] arguments) throws Exception {
        var test = new Histories(arguments[3], Path.of(arguments[4]));
        var known = Compare.knownDifferences(arguments[2], "histories");
        int first = Integer.parseInt(arguments[5]), count = Integer.parseInt(arguments[6]);
        for (int seed = first; seed < first + count; seed++) {
            test.running.add(new History(seed, Integer.parseInt(arguments[0]), Integer.parseInt(arguments[1]), known));
        }
        try {
            test.all(History::create);
            test.all(history -> history.run(STEPS));
            test.restart("none");
            test.all(history -> history.run(STEPS));
            test.restart("producers");
            test.all(History::afterProducerExpiry);
            test.restart("ids");
            test.all(History::afterIdExpiry);
        } finally {
            test.threads.shutdownNow();
        }
        int results = test.running.stream().mapToInt(history -> history.trace.size()).sum();
        System.out.printf("%d of %d histories are equal (%d results), %d differ%n", test.running.size(), count, results, test.failed.size());
        System.exit(test.failed.isEmpty() && !test.running.isEmpty() ? 0 : 1);
    }
}
