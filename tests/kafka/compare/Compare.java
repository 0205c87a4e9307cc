import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.node.ArrayNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import com.fasterxml.jackson.databind.node.TextNode;
import java.io.EOFException;
import java.io.IOException;
import java.nio.ByteBuffer;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.Base64;
import java.util.HashMap;
import java.util.HashSet;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.TreeMap;
import org.apache.kafka.clients.consumer.ConsumerPartitionAssignor.Subscription;
import org.apache.kafka.clients.consumer.internals.ConsumerProtocol;
import org.apache.kafka.common.protocol.ApiKeys;

/**
 * Compare KAFKA TIMBERLINE REQUESTS KNOWN_DIFFERENCES: sends the requests of a file to both ports and compares the responses.
 *
 * <p>A line is {@code NAME | CALL VERSION {JSON} | VARIABLE=/PATH …}, with the fields that Kafka's messages have; those that are left out have
 * their defaults. A variable is taken out of the response, stands as {@code $VARIABLE} in later requests, and is compared as that.
 * The exit code is 1 for a difference that is not listed, and for a listed one that no longer occurs.
 */
public class Compare {
    private static final ObjectMapper JSON = Connection.JSON;
    /** A coordinator that is not there yet is asked again. */
    private static final Set<Integer> NOT_YET = Set.of(14, 15, 16);
    private static final long TIMEOUT_MS = 60_000;
    /** Of no consequence, or of the moment. */
    private static final Set<String> LEFT_OUT = Set.of("_unknownTaggedFields", "next", "prev", "errorMessage", "throttleTimeMs", "host", "port",
            "clusterId", "clientHost", "controllerId", "logDir", "totalBytes", "usableBytes", "nodeEndpoints", "topicId", "rack",
            "memberEpoch", "heartbeatIntervalMs");

    private record Line(String name, ApiKeys call, short version, String request, Map<String, String> variables) {
        static Line of(String text) {
            String[] parts = text.split(" \\| ", 3);
            String[] call = parts[1].strip().split(" ", 3);
            Map<String, String> variables = new LinkedHashMap<>();
            for (String one : (parts.length < 3 ? "" : parts[2]).strip().split(" +")) {
                int at = one.indexOf('=');
                if (at > 0) variables.put(one.substring(0, at), one.substring(at + 1));
            }
            return new Line(parts[0].strip(), key(call[0]), Short.parseShort(call[1]), call[2], variables);
        }

        private static ApiKeys key(String name) {
            for (ApiKeys key : ApiKeys.values()) if (key.name.equals(name)) return key;
            throw new IllegalArgumentException("there is no call " + name);
        }
    }

    /** One broker, and what its responses have given. */
    private static final class Broker {
        private final Connection connection;
        private final Map<String, String> variables = new HashMap<>();

        Broker(int port) {
            connection = new Connection(port);
            var topics = new Subscription(List.of("t"));
            ByteBuffer said = ConsumerProtocol.serializeSubscription(topics);
            byte[] bytes = new byte[said.remaining()];
            said.get(bytes);
            variables.put("subscription", Base64.getEncoder().encodeToString(bytes));
        }

        String ask(Line line) throws Exception {
            long until = System.currentTimeMillis() + TIMEOUT_MS;
            while (true) {
                JsonNode response;
                try {
                    response = exchange(line);
                } catch (EOFException closed) {
                    connection.close();
                    return "the connection is closed";
                }
                if (isEarly(response) && System.currentTimeMillis() < until) {
                    Thread.sleep(100);
                    continue;
                }
                for (var one : line.variables.entrySet()) variables.put(one.getKey(), response.at(one.getValue()).asText());
                return shown(response).toString();
            }
        }

        private JsonNode exchange(Line line) throws Exception {
            String text = line.request;
            for (var one : variables.entrySet()) text = text.replace("$" + one.getKey(), one.getValue());
            return JSON.valueToTree(connection.send(Connection.parse(line.call, text), line.version));
        }

        private static boolean isEarly(JsonNode response) {
            for (JsonNode code : response.findValues("errorCode")) if (NOT_YET.contains(code.asInt())) return true;
            return false;
        }

        /** What is compared: variables by their names, fields and lists in an order that says nothing. */
        private JsonNode shown(JsonNode response) {
            if (response.isObject()) {
                Map<String, JsonNode> fields = new TreeMap<>();
                response.properties().forEach(field -> {
                    if (!LEFT_OUT.contains(field.getKey())) fields.put(field.getKey(),
                            field.getKey().endsWith("eaderEpoch") ? epoch(field.getValue()) : shown(field.getValue()));
                });
                ObjectNode sorted = JSON.createObjectNode();
                sorted.setAll(fields);
                return sorted;
            }
            if (response.isArray()) {
                List<JsonNode> items = new ArrayList<>();
                response.forEach(item -> items.add(shown(item)));
                items.sort((a, b) -> a.toString().compareTo(b.toString()));
                ArrayNode sorted = JSON.createArrayNode();
                return sorted.addAll(items);
            }
            String text = response.asText();
            for (var one : variables.entrySet()) {
                if (response.isTextual() && !text.isEmpty() && text.equals(one.getValue())) return TextNode.valueOf("$" + one.getKey());
            }
            return response;
        }

        /** Epochs count differently: only whether there is one is compared. */
        private static JsonNode epoch(JsonNode epoch) {
            return TextNode.valueOf(epoch.asInt() < 0 ? "none" : "one");
        }
    }

    public static void main(String[] arguments) throws Exception {
        var kafka = new Broker(Integer.parseInt(arguments[0]));
        var timberline = new Broker(Integer.parseInt(arguments[1]));
        Set<String> known = knownDifferences(arguments[3], "requests");
        int alike = 0;
        int found = 0;
        for (String text : lines(arguments[2])) {
            Line line = Line.of(text);
            String theirs = kafka.ask(line);
            String ours = timberline.ask(line);
            boolean isKnown = known.remove(line.name);
            if (theirs.equals(ours) != isKnown) {
                alike += isKnown ? 0 : 1;
                continue;
            }
            found++;
            System.out.println(isKnown ? "NO DIFFERENCE ANY MORE: " + line.name : "DIFFERENT: " + line.name + "\n  Kafka       " + theirs
                    + "\n  Timberline  " + ours);
        }
        for (String name : known) System.out.println("NO SUCH REQUEST: " + name);
        System.out.println(alike + " responses are equal, " + found + " differ and should not");
        System.exit(found + known.size() == 0 ? 0 : 1);
    }

    /** The cases that the file lists for a suite. */
    static Set<String> knownDifferences(String file, String suite) throws IOException {
        var cases = new HashSet<String>();
        for (String line : lines(file)) {
            if (line.startsWith(suite + ": ")) cases.add(line.substring(suite.length() + 2).split(" \\| ")[0]);
        }
        return cases;
    }

    private static List<String> lines(String file) throws IOException {
        return Files.readAllLines(Path.of(file)).stream().filter(line -> !line.isBlank() && !line.startsWith("#")).toList();
    }
}
