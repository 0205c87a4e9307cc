import java.util.*;
import org.apache.kafka.common.compress.Compression;

/**
 * A seeded sequence of operations by three members on one share partition. Every fetch drains the partition, so both brokers have the same
 * state after each step. The model only selects operations and says how long to poll; the brokers' results are what is compared.
 */
final class ShareHistory {
    private static final int STEPS = 40, DELIVERY_LIMIT = 10;

    private final SplittableRandom random;
    private final ShareSide side;
    private final List<ShareSide.Member> members = new ArrayList<>();
    /** The delivery count of every unfinished record. */
    private final TreeMap<Long, Integer> counts = new TreeMap<>();
    private final TreeMap<Long, ShareSide.Member> locks = new TreeMap<>();
    private long end;
    private String step;
    /** Kafka reports no lag before the first acknowledgement. */
    private boolean hasAcknowledged;

    ShareHistory(int seed, ShareSide side) {
        random = new SplittableRandom(seed);
        this.side = side;
    }

    void run() throws Exception {
        side.create(1, "share.delivery.count.limit=" + DELIVERY_LIMIT, "share.record.lock.duration.ms=60000");
        for (int i = 0; i < 3; i++) {
            var member = side.member();
            member.version = 1 + random.nextInt(2);
            member.acquireMode = member.version == 2 ? random.nextInt(2) : 0;
            member.maxRecords = List.of(2, 5, 500).get(random.nextInt(3));
            members.add(member);
        }
        produce();
        // A member that holds a final attempt gets no other records, so only the last phase reaches the limit.
        for (int i = 0; i < STEPS && !counts.containsValue(DELIVERY_LIMIT - 1); i++) {
            int index = random.nextInt(members.size()), choice = random.nextInt(20);
            var member = members.get(index);
            step = "step " + i + ", member" + index;
            if (i == 0) drain(member);
            else if (choice < 3) produce();
            else if (choice < 6 || !locks.containsValue(member)) drain(member);
            else if (choice < 14) acknowledge(member);
            else if (choice < 16) acknowledgeWithoutLock(member);
            else if (choice < 17) renew(member);
            else if (choice < 18) endSession(member);
            else if (hasAcknowledged) side.checkLag(step, counts.size());
        }
        for (var member : members) if (member.sessionEpoch > 0) side.check("close member" + members.indexOf(member), member.closeSession());
        side.check("exhaust", members.get(0).exhaust(counts.values().stream().mapToInt(count -> DELIVERY_LIMIT - count).sum()));
        side.checkLag("finally", 0);
    }

    private void produce() throws Exception {
        int count = 1 + random.nextInt(7);
        side.produce(null, 0, count, System.currentTimeMillis(), random.nextBoolean() ? Compression.NONE : Compression.gzip().build());
        for (int i = 0; i < count; i++) counts.put(end++, 0);
    }

    private void drain(ShareSide.Member member) throws Exception {
        var records = member.drain(counts.size() - locks.size());
        side.check(step + ": drain", ShareSide.ranges(records));
        counts.putAll(records);
        records.keySet().forEach(offset -> locks.put(offset, member));
    }

    private List<Long> heldBy(ShareSide.Member member) {
        return locks.keySet().stream().filter(offset -> locks.get(offset) == member).toList();
    }

    private long anyOf(List<Long> offsets) {
        return offsets.get(random.nextInt(offsets.size()));
    }

    private void acknowledge(ShareSide.Member member) throws Exception {
        var batches = new ArrayList<String>();
        var text = new ArrayList<String>();
        for (long first = anyOf(heldBy(member)); locks.get(first) == member && batches.size() < 3; ) {
            int length = 1, most = 1 + random.nextInt(6);
            while (length < most && locks.get(first + length) == member) length++;
            int[] types = random.ints(random.nextBoolean() ? 1 : length, ShareSide.GAP, ShareSide.REJECT + 1).toArray();
            batches.add(ShareSide.batch(first, first + length - 1, types));
            text.add(first + "-" + (first + length - 1) + " " + Arrays.toString(types));
            for (int i = 0; i < length; i++) {
                locks.remove(first + i);
                if (types[i % types.length] != ShareSide.RELEASE) counts.remove(first + i);
            }
            first += length + random.nextInt(2);
        }
        hasAcknowledged = true;
        String topics = ShareSide.acks(batches.toArray(String[]::new));
        if (random.nextInt(3) > 0) {
            side.check(step + ": acknowledge " + text, member.acknowledge(topics));
        } else {
            side.check(step + ": acknowledge in a fetch " + text, member.fetch(topics));
            drain(member);
        }
    }

    /** Accepts one record that the member holds and one that another member holds. Neither may take effect. */
    private void acknowledgeWithoutLock(ShareSide.Member member) throws Exception {
        var others = locks.keySet().stream().filter(offset -> locks.get(offset) != member).toList();
        if (others.isEmpty()) return;
        var offsets = new TreeSet<>(List.of(anyOf(heldBy(member)), anyOf(others)));
        side.check(step + ": accept without a lock " + offsets,
                member.ack(offsets.stream().map(at -> ShareSide.batch(at, at, ShareSide.ACCEPT)).toArray(String[]::new)));
    }

    private void renew(ShareSide.Member member) throws Exception {
        if (member.version < 2) return;
        long offset = anyOf(heldBy(member));
        side.check(step + ": renew " + offset,
                member.acknowledge("isRenewAck: true, " + ShareSide.acks(ShareSide.batch(offset, offset, ShareSide.RENEW))));
    }

    /** The brokers release the locks asynchronously, so another member waits for the records. */
    private void endSession(ShareSide.Member member) throws Exception {
        if (random.nextBoolean()) {
            side.check(step + ": close the session", member.closeSession());
        } else {
            side.note(step, "disconnect");
            member.disconnect();
        }
        locks.values().removeIf(holder -> holder == member);
        drain(members.get((members.indexOf(member) + 1) % members.size()));
    }
}
