import com.fasterxml.jackson.databind.JsonNode;
import java.util.*;
import org.apache.kafka.common.protocol.Errors;

/** Records which topic settings a broker accepts. Error codes are compared; the wording of the messages is not. */
final class Settings {
    static final String ON = "remote.storage.enable=true", OFF = "remote.storage.enable=false";
    static final String NO_COPY = "remote.log.copy.disable=true", DELETE = "remote.log.delete.on.disable=true";
    private static final String UNSET = "remote.storage.enable", COMPACT = "cleanup.policy=compact";
    private static final List<String> KEYS = List.of("remote.storage.enable", "local.retention.ms", "local.retention.bytes",
            "remote.log.copy.disable", "remote.log.delete.on.disable");

    private final Broker broker;
    private final Map<String, String> results;
    private final String prefix;

    private Settings(Broker broker, Map<String, String> results, String prefix) {
        this.broker = broker;
        this.results = results;
        this.prefix = prefix;
    }

    static void withoutRemoteStore(Broker broker, Map<String, String> results) throws Exception {
        var test = new Settings(broker, results, "no-store");
        test.create(ON);
        test.create(OFF);
        test.create("local.retention.ms=1000", NO_COPY, DELETE);
        test.create("retention.ms=1000 local.retention.ms=2000");
        test.change("", ON);
        test.describeDefaults();
    }

    static void withRemoteStore(Broker broker, Map<String, String> results) throws Exception {
        var test = new Settings(broker, results, "store");
        test.describeDefaults();
        for (String value : List.of("true", "TRUE", "yes")) test.create("remote.storage.enable=" + value);
        for (String key : List.of("remote.copy.lag.ms", "remote.copy.lag.bytes")) test.create(ON, key + "=1000");
        test.cleanupPolicies();
        test.retention("retention.ms");
        test.retention("retention.bytes");
        test.disabling();
    }

    private void cleanupPolicies() throws Exception {
        for (String policy : List.of("delete", "compact", "compact,delete", "")) create(ON, "cleanup.policy=" + policy);
        change(ON, ON, COMPACT);
        change(COMPACT, ON, COMPACT);
        change(COMPACT, ON, "cleanup.policy=delete");
        change(ON, OFF, DELETE, COMPACT);
    }

    private void retention(String total) throws Exception {
        String local = "local." + total;
        for (String tiering : List.of(ON, OFF)) {
            for (int limit : new int[] {-1, 0, 1000}) {
                for (int localLimit : new int[] {-3, -2, -1, 0, 1000, 2000}) create(tiering, total + "=" + limit, local + "=" + localLimit);
            }
            for (long localLimit : new long[] {-1, 10_000_000_000L}) create(tiering, local + "=" + localLimit);
            for (int localLimit : new int[] {-2, -1, 1000}) {
                create(tiering, NO_COPY, local + "=" + localLimit);
                create(tiering, NO_COPY, total + "=1000", local + "=" + localLimit);
            }
        }
        String valid = ON + " " + local + "=2000";
        change(valid, valid, total + "=1000");
        change(valid, valid, NO_COPY);
        change(valid, ON, NO_COPY, local);
        change(total + "=1000 " + local + "=2000", ON);
    }

    private void disabling() throws Exception {
        for (String disable : List.of(OFF, UNSET)) {
            change(ON, disable);
            change(ON, disable, DELETE);
            change(ON + " " + DELETE, disable);
            change(ON + " " + NO_COPY, disable);
        }
        change(ON, "retention.ms=1000");
        change("", OFF);
    }

    private String nextTopic() {
        return prefix + "-settings-" + results.size();
    }

    private void create(String... settings) throws Exception {
        String topic = nextTopic(), joined = String.join(" ", settings);
        Errors error = broker.create(topic, joined).error();
        results.put("%s: CreateTopics [%s]".formatted(prefix, joined), error.name());
        if (error == Errors.NONE) broker.delete(topic);
    }

    /** Tries both APIs. IncrementalAlterConfigs deletes a name without a value; AlterConfigs deletes every setting without one. */
    private void change(String initial, String... settings) throws Exception {
        String joined = String.join(" ", settings);
        for (boolean incremental : new boolean[] {true, false}) {
            String topic = nextTopic(), api = incremental ? "IncrementalAlterConfigs" : "AlterConfigs";
            broker.create(topic, initial).require();
            Errors error = (incremental ? broker.alter(topic, joined) : broker.replace(topic, joined)).error();
            results.put("%s: %s [%s] on [%s]".formatted(prefix, api, joined, initial), error.name());
            broker.delete(topic);
        }
    }

    private void describeDefaults() throws Exception {
        String topic = nextTopic();
        broker.create(topic, "").require();
        for (String key : KEYS) {
            JsonNode config = broker.describe(topic, key);
            results.put("%s: DescribeConfigs %s".formatted(prefix, key),
                    "value %s, source %s, type %s".formatted(config.get("value"), config.get("configSource"), config.get("configType")));
        }
    }
}
