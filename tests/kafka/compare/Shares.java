import java.nio.file.*;
import java.util.*;
import java.util.concurrent.*;

/**
 * Shares KAFKA_PORT TIMBERLINE_PORT KNOWN_DIFFERENCES TRACE_DIR FIRST_SEED COUNT [CASE_REGEX]
 *
 * <p>Runs the share group cases and seeded histories on each broker, then compares the results step by step. Each broker's transcript is
 * written to the trace directory. Every run uses new topics and groups, so both ports may belong to one broker.
 *
 * <p>A known difference of the suite {@code shares} is a regular expression for {@code CASE: STEP: TIMBERLINE instead of KAFKA}.
 */
public class Shares {
    private static final int THREADS = 24;

    interface Case {
        void run(ShareSide side) throws Exception;
    }

    private record Run(String name, Future<ShareSide> kafka, Future<ShareSide> timberline) {}

    private static ShareSide run(Case test, String port) throws Exception {
        var side = new ShareSide(Integer.parseInt(port), "share-" + UUID.randomUUID());
        try (side) {
            test.run(side);
            side.check("end", "completed");
        } catch (Exception error) {
            side.check("end", error);
        }
        return side;
    }

    /** Prints the unlisted differences. A history stops at the first one, because its later steps depend on it. */
    private static boolean isEqual(String name, ShareSide kafka, ShareSide timberline, Set<String> known) {
        boolean equal = true;
        for (var step : kafka.results.entrySet()) {
            String expected = step.getValue(), actual = timberline.results.get(step.getKey());
            if (actual == null) continue; // An exception ended the case, and the step "end" reports it.
            String difference = name + ": " + step.getKey() + ": " + actual + " instead of " + expected;
            boolean failedOnKafka = step.getKey().equals("end") && !expected.equals("completed");
            if (!failedOnKafka && (expected.equals(actual) || known.stream().anyMatch(difference::matches))) continue;
            System.out.println("DIFFERENT: " + name + ": " + step.getKey() + "\n  Kafka       " + expected + "\n  Timberline  " + actual);
            equal = false;
            if (name.startsWith("history")) break;
        }
        return equal;
    }

    public static void main(String[] arguments) throws Exception {
        var known = Compare.knownDifferences(arguments[2], "shares");
        var cases = ShareCases.all();
        int first = Integer.parseInt(arguments[4]), count = Integer.parseInt(arguments[5]);
        for (int seed = first; seed < first + count; seed++) {
            int fixed = seed;
            cases.put("history " + seed, side -> new ShareHistory(fixed, side).run());
        }
        if (arguments.length > 6) cases.keySet().removeIf(name -> !name.matches(arguments[6]));

        var threads = Executors.newFixedThreadPool(THREADS);
        var runs = new ArrayList<Run>();
        cases.forEach((name, test) ->
                runs.add(new Run(name, threads.submit(() -> run(test, arguments[0])), threads.submit(() -> run(test, arguments[1])))));
        threads.shutdown();
        List<String> theirs = new ArrayList<>(), ours = new ArrayList<>();
        int failed = 0, results = 0;
        for (Run run : runs) {
            ShareSide kafka = run.kafka.get(), timberline = run.timberline.get();
            kafka.transcript.forEach(line -> theirs.add(run.name + ": " + line));
            timberline.transcript.forEach(line -> ours.add(run.name + ": " + line));
            results += kafka.results.size();
            if (!isEqual(run.name, kafka, timberline, known)) failed++;
        }
        Files.write(Path.of(arguments[3], "shares-kafka"), theirs);
        Files.write(Path.of(arguments[3], "shares-timberline"), ours);
        System.out.printf("%d of %d share group cases are equal (%d results), %d differ%n", runs.size() - failed, runs.size(), results, failed);
        System.exit(failed == 0 && !runs.isEmpty() ? 0 : 1);
    }
}
