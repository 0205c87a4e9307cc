package timberline;

import static net.bytebuddy.matcher.ElementMatchers.named;

import java.io.PrintStream;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.stream.Stream;
import net.bytebuddy.agent.ByteBuddyAgent;
import net.bytebuddy.agent.builder.AgentBuilder;
import net.bytebuddy.implementation.StubMethod;
import org.apache.kafka.common.test.junit.ClusterTestExtensions;
import org.junit.jupiter.api.extension.ConditionEvaluationResult;
import org.junit.jupiter.api.extension.ExecutionCondition;
import org.junit.jupiter.api.extension.ExtensionContext;
import org.junit.jupiter.api.extension.TestTemplateInvocationContext;
import org.junit.platform.engine.FilterResult;
import org.junit.platform.engine.TestExecutionResult;
import org.junit.platform.engine.discovery.DiscoverySelectors;
import org.junit.platform.engine.support.descriptor.ClassSource;
import org.junit.platform.engine.support.descriptor.MethodSource;
import org.junit.platform.launcher.PostDiscoveryFilter;
import org.junit.platform.launcher.TestExecutionListener;
import org.junit.platform.launcher.TestIdentifier;
import org.junit.platform.launcher.core.LauncherConfig;
import org.junit.platform.launcher.core.LauncherDiscoveryRequestBuilder;
import org.junit.platform.launcher.core.LauncherFactory;

/** Runs each CLASS or CLASS#METHOD, and prints one line per test: outcome, test, parameters, seconds and cause. */
public final class Runner implements TestExecutionListener {
    private final PrintStream out = System.out;
    private final Map<TestIdentifier, Long> started = new ConcurrentHashMap<>();

    public static void main(String[] arguments) throws Exception {
        if (System.getProperty("shim") != null) Class.forName("timberline.Patches").getMethod("install").invoke(null);
        // The Scala tests' check for leftover threads would see the tests that run beside them.
        new AgentBuilder.Default().type(named("kafka.server.QuorumTestHarness$"))
            .transform((type, a, b, c, d) -> type.method(named("verifyNoUnexpectedThreads")).intercept(StubMethod.INSTANCE))
            .installOn(ByteBuddyAgent.install());
        var runner = new Runner();
        System.setOut(System.err);
        List<String> wanted = Arrays.asList(arguments);
        String jobs = System.getProperty("jobs", "1");
        PostDiscoveryFilter filter = test -> FilterResult.includedIf(!(test.getSource().orElse(null) instanceof MethodSource method)
            || (wanted.contains(method.getClassName()) || wanted.contains(name(method))) && !wanted.contains("-" + name(method)) && !isUnitTest(method));
        var request = LauncherDiscoveryRequestBuilder.request().filters(filter)
            .selectors(wanted.stream().filter(name -> !name.startsWith("-")).map(name -> name.split("#")[0]).distinct().map(DiscoverySelectors::selectClass).toList())
            .configurationParameter("junit.jupiter.extensions.autodetection.enabled", "true")
            .configurationParameter("junit.jupiter.extensions.autodetection.include", Extension.class.getName())
            .configurationParameter("junit.jupiter.execution.timeout.default", "120s")
            .configurationParameter("junit.jupiter.execution.parallel.enabled", "" + !jobs.equals("1"))
            .configurationParameter("junit.jupiter.execution.parallel.mode.default", System.getProperty("methods", "concurrent"))
            .configurationParameter("junit.jupiter.execution.parallel.mode.classes.default", "concurrent")
            .configurationParameter("junit.jupiter.execution.parallel.config.strategy", "fixed")
            .configurationParameter("junit.jupiter.execution.parallel.config.fixed.parallelism", jobs)
            .configurationParameter("junit.jupiter.execution.parallel.config.fixed.max-pool-size", jobs);
        LauncherFactory.create(LauncherConfig.builder().enablePostDiscoveryFilterAutoRegistration(false).build()).execute(request.build(), runner);
        Runtime.getRuntime().halt(0);
    }

    private static String name(MethodSource method) { return method.getClassName() + "#" + method.getMethodName(); }

    /** The tools' classes mix in tests of option parsing, which start no broker and name localhost:9092. */
    private static boolean isUnitTest(MethodSource method) {
        return method.getClassName().startsWith("org.apache.kafka.tools.") && method.getJavaMethod().isAnnotationPresent(org.junit.jupiter.api.Test.class);
    }

    @Override public void executionStarted(TestIdentifier test) { started.put(test, System.nanoTime()); }

    @Override public void executionFinished(TestIdentifier test, TestExecutionResult result) {
        Throwable error = result.getThrowable().orElse(null);
        if (!test.isTest() && error == null) return;
        var source = test.getSource().orElse(null);
        String name = source instanceof MethodSource method ? name(method) : source instanceof ClassSource type ? type.getClassName() : "";
        String outcome = error == null ? "pass" : result.getStatus() == TestExecutionResult.Status.ABORTED ? "skip" : "FAIL", cause = "";
        if (error != null) {
            synchronized (this) {
                System.err.println("=== " + name + " " + test.getDisplayName());
                error.printStackTrace();
            }
            String file = name.replaceAll("#.*", "");
            cause = error + Stream.of(error.getStackTrace()).filter(frame -> frame.getClassName().equals(file)).findFirst()
                .map(frame -> " (line " + frame.getLineNumber() + ")").orElse("");
            for (Throwable inner = error; inner != null; inner = inner.getCause()) {
                if (inner.getClass() == Error.class && String.valueOf(inner.getMessage()).startsWith("needs ")) {
                    outcome = "needs";
                    cause = inner.getMessage().substring(6);
                }
            }
        }
        String parameters = test.getDisplayName().replaceAll("^\\w+(\\([^)]*\\))?[ .]?| Type=Raft.*", "");
        out.printf("%s\t%s\t%.100s\t%.0f\t%.900s%n", outcome, name, parameters, (System.nanoTime() - started.get(test)) / 1e9, cause.replaceAll("\\s+", " "));
    }

    /** Kafka's extension, without its thread-leak check (tests run side by side) and without a second run for combined roles. */
    public static final class Extension extends ClusterTestExtensions implements ExecutionCondition {
        @Override public void beforeEach(ExtensionContext context) {}
        @Override public void afterEach(ExtensionContext context) {}

        @Override public Stream<TestTemplateInvocationContext> provideTestTemplateInvocationContexts(ExtensionContext context) {
            var all = super.provideTestTemplateInvocationContexts(context).toList();
            var isolated = all.stream().filter(run -> run.getDisplayName(1).contains("Isolated")).toList();
            return (isolated.isEmpty() ? all : isolated).stream();
        }

        @Override public ConditionEvaluationResult evaluateExecutionCondition(ExtensionContext context) {
            String pattern = System.getenv().getOrDefault("SKIP", "");
            return !pattern.isEmpty() && context.getDisplayName().matches(".*(" + pattern + ").*")
                ? ConditionEvaluationResult.disabled("SKIP") : ConditionEvaluationResult.enabled("");
        }
    }
}
