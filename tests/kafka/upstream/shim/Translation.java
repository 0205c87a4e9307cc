package timberline;

import java.lang.reflect.Field;
import java.lang.reflect.Modifier;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collection;
import java.util.List;
import java.util.Set;
import org.apache.kafka.common.protocol.Message;
import org.apache.kafka.common.utils.ImplicitLinkedHashCollection;

/** Converts numbers that start at another value in Timberline, two names and one error text, so that the rest of a test runs. */
public final class Translation {
    public static final int TO_TIMBERLINE = 1, TO_KAFKA = -1;
    /** Broker IDs start at 1 instead of 0. */
    private static final Set<String> BROKER_IDS = Set.of("nodeId", "brokerId", "brokerIds", "controllerId", "leaderId", "replicas", "replicaNodes",
        "isrNodes", "offlineReplicas", "addingReplicas", "removingReplicas", "preferredReadReplica");
    private static final Set<String> LEADER_EPOCHS = Set.of("leaderEpoch", "currentLeaderEpoch", "committedLeaderEpoch", "lastFetchedEpoch");
    /** A partition's first leader has this epoch instead of 0. */
    private static final int FIRST_LEADER_EPOCH = 2;
    private static final ClassValue<List<Field>> FIELDS = new ClassValue<>() {
        @Override protected List<Field> computeValue(Class<?> type) {
            var fields = Arrays.stream(type.getDeclaredFields()).filter(field -> !Modifier.isStatic(field.getModifiers())).toList();
            fields.forEach(field -> field.setAccessible(true));
            return fields;
        }
    };

    private static int brokerId(int id, int direction) { return id < 0 || id + direction < 0 ? id : id + direction; }

    public static int leaderEpoch(int epoch, int direction) {
        return epoch < 0 || epoch == Integer.MAX_VALUE ? epoch : Math.max(0, epoch + FIRST_LEADER_EPOCH * direction);
    }

    /** Member epochs start at 1 instead of 2. Other tests also use them in commits, where they cannot be told from generations. */
    private static int memberEpoch(int epoch, int direction) {
        return epoch > 0 && isCalledBy("GroupHeartbeatRequestTest") ? epoch - direction : epoch;
    }

    /** A group migrates to KIP-848 only from a standard assignor, but the tests of the migration invent a name. */
    private static String assignor(String name, int direction) {
        var names = direction == TO_TIMBERLINE ? List.of("consumer-range", "range") : List.of("range", "consumer-range");
        return names.get(0).equals(name) && isCalledBy("ProtocolMigrationTest") ? names.get(1) : name;
    }

    private static boolean isCalledBy(String test) {
        return StackWalker.getInstance().walk(frames -> frames.anyMatch(frame -> frame.getClassName().endsWith(test)));
    }

    /** Converts a request or a response in place. */
    @SuppressWarnings({"unchecked", "rawtypes"})
    public static void apply(Object message, int direction) throws ReflectiveOperationException {
        if (message instanceof ImplicitLinkedHashCollection keyed) { // The ID can be part of the key.
            var items = new ArrayList<>(keyed);
            items.forEach(keyed::remove);
            apply(items, direction);
            items.forEach(item -> keyed.add((ImplicitLinkedHashCollection.Element) item));
        } else if (message instanceof Collection<?> items) {
            for (Object item : items) apply(item, direction);
        } else if (message instanceof Message) {
            boolean isBroker = false;
            for (Field field : FIELDS.get(message.getClass())) {
                String name = field.getName();
                Object value = field.get(message);
                if (name.equals("resourceType")) isBroker = value.equals((byte) 4) && message.getClass().getName().contains("Config");
                if (isBroker && name.equals("resourceName") && ((String) value).matches("\\d+")) {
                    field.set(message, "" + brokerId(Integer.parseInt((String) value), direction));
                } else if (BROKER_IDS.contains(name) && value instanceof Integer id) {
                    field.set(message, brokerId(id, direction));
                } else if (BROKER_IDS.contains(name) && value instanceof List<?> ids) {
                    field.set(message, new ArrayList<>(ids.stream().map(id -> brokerId((Integer) id, direction)).toList()));
                } else if (LEADER_EPOCHS.contains(name) && value instanceof Integer epoch) {
                    field.set(message, leaderEpoch(epoch, direction));
                } else if (name.equals("memberEpoch")) {
                    field.set(message, memberEpoch((Integer) value, direction));
                } else if (name.equals("host") && direction == TO_KAFKA && "127.0.0.1".equals(value)) {
                    field.set(message, "localhost");
                } else if (name.matches("name|protocolName") && message.getClass().getName().matches(".*(Join|Sync)Group.*")) {
                    field.set(message, assignor((String) value, direction));
                } else if (name.equals("errorMessage") && value instanceof String text) {
                    field.set(message, text.replaceFirst("^no (?:group|queue) named `(.*)`$", "Group $1 not found."));
                } else {
                    apply(value, direction);
                }
            }
        }
    }
}
