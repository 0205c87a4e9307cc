import static org.apache.kafka.common.protocol.ApiKeys.*;

import java.util.*;
import org.apache.kafka.common.compress.Compression;
import org.apache.kafka.common.record.internal.SimpleRecord;

/** The scripted share group cases. Each has its own topic and group. */
final class ShareCases {
    private static final int GAP = ShareSide.GAP, ACCEPT = ShareSide.ACCEPT, RELEASE = ShareSide.RELEASE, REJECT = ShareSide.REJECT,
            RENEW = ShareSide.RENEW;
    private static final String SUBSCRIBE = "subscribedTopicNames: ['$name']";
    private static final String DELETE_OFFSETS = "{groupId: '$name', topics: [{topicName: '%s'}]}";
    private static final String COMMIT = "{groupId: '$name', topics: [{name: '$name', partitions: [{partitionIndex: 0, committedOffset: 0}]}]}";

    /** The slowest cases come first, so that they overlap with the others. */
    static Map<String, Shares.Case> all() {
        var cases = new LinkedHashMap<String, Shares.Case>();
        cases.put("renewal", ShareCases::renewal);
        cases.put("lock expiry", ShareCases::lockExpiry);
        cases.put("compaction", ShareCases::compaction);
        cases.put("heartbeats", ShareCases::heartbeats);
        cases.put("offsets", ShareCases::offsets);
        cases.put("sessions", ShareCases::sessions);
        cases.put("partitions", ShareCases::partitions);
        cases.put("acknowledgements", ShareCases::acknowledgements);
        cases.put("invalid acknowledgements", ShareCases::invalidAcknowledgements);
        cases.put("renewal errors", ShareCases::renewalErrors);
        cases.put("limits", ShareCases::limits);
        cases.put("reset to latest", side -> reset(side, "latest", 0));
        cases.put("reset to earliest", side -> reset(side, "earliest", 5));
        cases.put("reset by duration", side -> reset(side, "by_duration:PT1H", 3));
        cases.put("read_committed", side -> transactions(side, true));
        cases.put("read_uncommitted", side -> transactions(side, false));
        cases.put("deleted records", ShareCases::deletedRecords);
        cases.put("consumer calls", ShareCases::consumerCalls);
        cases.put("unknown group", side -> otherGroup(side, false));
        cases.put("consumer group", side -> otherGroup(side, true));
        cases.put("configs", ShareCases::configs);
        return cases;
    }

    private static String batch(long first, long last, int... types) {
        return ShareSide.batch(first, last, types);
    }

    private static String acks(String... batches) {
        return ShareSide.acks(batches);
    }

    /** Creates a partition with one batch, and returns a member that holds all its records. */
    private static ShareSide.Member holder(ShareSide side, int records, String... settings) throws Exception {
        side.create(1, settings);
        side.produce(records);
        var member = side.member();
        side.check("first delivery", member.drained(records));
        return member;
    }

    /** A member with an open share session. */
    private static ShareSide.Member idle(ShareSide side) throws Exception {
        var member = side.member();
        member.poll();
        return member;
    }

    /** Ends a consumer. Kafka serves its cached delivery state, even after a reset, until it notices the group's last disconnect. */
    private static String shutDown(ShareSide.Member member) throws Exception {
        String result = member.closeSession() + " " + member.leave();
        member.disconnect();
        Thread.sleep(1_000);
        return result;
    }

    private static List<String> listed(ShareSide side, String filters) throws Exception {
        var groups = side.call(LIST_GROUPS, 5, "{%s}", filters).findParents("groupId");
        groups.removeIf(group -> !group.get("groupId").asText().equals(side.log.topic));
        return ShareSide.fields(groups, "protocolType", "groupState", "groupType");
    }

    private static void heartbeats(ShareSide side) throws Exception {
        side.create(2);
        var a = side.client();
        side.check("no group ID", a.heartbeat("groupId: '', " + SUBSCRIBE));
        side.check("no member ID", a.heartbeat("memberId: '', " + SUBSCRIBE));
        side.check("no subscription", a.heartbeat(""));
        side.check("empty subscription", a.heartbeat("subscribedTopicNames: []"));
        side.check("empty rack", a.heartbeat("rackId: '', " + SUBSCRIBE));
        side.check("epoch -2", a.heartbeat("memberEpoch: -2, " + SUBSCRIBE));
        side.check("describe before the first join", side.describe());
        side.check("join", a.heartbeat("rackId: 'r', " + SUBSCRIBE));
        side.check("join response", ShareSide.fields(List.of(a.lastResponse), "memberId", "heartbeatIntervalMs") + " " + (a.memberEpoch > 0));
        side.check("assignment", a.awaitAssignment(2));
        side.check("unchanged heartbeat", a.heartbeat("") + " " + a.lastResponse.get("assignment"));
        side.check("describe", side.describe());
        var described = side.call(SHARE_GROUP_DESCRIBE, 1, "{groupIds: ['$name'], includeAuthorizedOperations: true}");
        side.check("described assignment", ShareSide.fields(described.findValue("topicPartitions"), "topicId", "topicName"));
        side.check("authorized operations", described.findValue("authorizedOperations"));
        side.check("describe an empty group ID", side.ask(SHARE_GROUP_DESCRIBE, 1, "{groupIds: ['']}"));
        side.check("list", listed(side, ""));
        side.check("list by type and state", listed(side, "typesFilter: ['Share'], statesFilter: ['stable']"));
        side.check("list other types", listed(side, "typesFilter: ['consumer', 'classic']"));
        side.check("future epoch", a.heartbeat("memberEpoch: 1000"));
        side.check("heartbeat after a wrong epoch", a.heartbeat(""));
        side.check("unknown member", side.client().heartbeat("memberEpoch: 1"));
        side.check("unknown member leaves", side.client().leave());
        side.check("join again", a.heartbeat("memberEpoch: 0, " + SUBSCRIBE) + " " + a.lastResponse.hasNonNull("assignment"));
        side.check("subscribe to an unknown topic", a.heartbeat("subscribedTopicNames: ['$name-unknown']") + " " + a.awaitAssignment(0));
        side.check("describe the new subscription", side.describe());
        side.check("subscribe again", a.heartbeat(SUBSCRIBE) + " " + a.awaitAssignment(2));
        side.check("old epoch", a.heartbeat("memberEpoch: 1"));
        side.check("unsubscribe", a.heartbeat("subscribedTopicNames: []") + " " + a.awaitAssignment(0));
        side.check("delete with a member", side.ask(DELETE_GROUPS, 2, "{groupsNames: ['$name']}"));
        side.check("leave", a.leave() + " " + ShareSide.fields(List.of(a.lastResponse), "memberId", "memberEpoch", "assignment"));
        side.check("heartbeat after leaving", a.heartbeat("memberEpoch: 2"));
        side.check("describe when empty", side.describe());
        side.check("list when empty", listed(side, ""));
        side.check("delete", side.ask(DELETE_GROUPS, 2, "{groupsNames: ['$name']}"));
        side.check("describe when deleted", side.describe());
        side.check("list when deleted", listed(side, ""));
        side.check("config when deleted", side.config("share.auto.offset.reset"));
    }

    private static void sessions(ShareSide side) throws Exception {
        var a = holder(side, 6);
        side.check("lock timeout", a.lastResponse.get("acquisitionLockTimeoutMs"));
        var b = side.member();
        side.check("fetch without a session", b.fetch("shareSessionEpoch: 1, " + acks()));
        side.check("acknowledge without a session", b.acknowledge("shareSessionEpoch: 1, " + acks(batch(0, 0, ACCEPT))));
        side.check("close without a session", b.closeSession());
        side.check("close by fetch without a session", b.fetch("shareSessionEpoch: -1"));
        side.check("acknowledge with epoch 0", b.ack(batch(0, 0, ACCEPT)));
        side.check("open with acknowledgements", b.fetch(acks(batch(0, 0, ACCEPT))));
        for (String field : List.of("groupId: null", "memberId: null", "memberId: ''")) {
            side.check("fetch with " + field, side.client().fetch(field + ", " + acks()));
            side.check("acknowledge with " + field, side.client().acknowledge("shareSessionEpoch: 1, " + field));
        }
        side.note("fetch with an empty group ID", side.client().fetch("groupId: '', " + acks()));
        side.check("open without partitions", side.client().fetch(""));
        side.check("fetch by a client outside the group", side.client().fetch(acks()));
        side.check("fetch with a future epoch", a.fetch("shareSessionEpoch: 1000"));
        side.check("fetch with a repeated epoch", a.fetch("shareSessionEpoch: " + (a.sessionEpoch - 1)));
        side.check("fetch with epoch -2", a.fetch("shareSessionEpoch: -2"));
        side.check("acknowledge with a future epoch", a.acknowledge("shareSessionEpoch: 1000, " + acks(batch(0, 0, ACCEPT))));
        side.check("acknowledge after wrong epochs", a.ack(batch(0, 0, ACCEPT)));
        side.check("acknowledge nothing", a.acknowledge(""));
        side.check("locked records", b.drained(0));
        side.check("close with an acknowledgement", a.acknowledge("shareSessionEpoch: -1, " + acks(batch(1, 1, ACCEPT))));
        side.check("after the close", b.drained(4));
        side.check("fetch in a closed session", a.fetch("shareSessionEpoch: 1"));
        side.check("close by fetch", b.fetch("shareSessionEpoch: -1, " + acks(batch(2, 2, ACCEPT))) + " " + ShareSide.ranges(b.take()));
        side.check("after the close by fetch", a.drained(3));
        a.disconnect();
        side.check("after a disconnect", b.drained(3));
        side.check("session after a disconnect", a.fetch("shareSessionEpoch: 1"));
        side.check("open again", b.fetch("shareSessionEpoch: 0, " + acks()));
        side.check("locks after opening again", b.drained(0) + " " + b.ack(batch(3, 3, ACCEPT)));
        side.check("leave with locks", b.leave());
        side.check("locks after leaving", a.drained(0) + " " + b.ack(batch(4, 4, ACCEPT)));
    }

    private static void partitions(ShareSide side) throws Exception {
        side.create(2);
        side.produce(3);
        side.produce(null, 1, 3, System.currentTimeMillis(), Compression.NONE);
        var a = side.member();
        a.awaitAssignment(2);
        side.check("partition 0", a.drained(3));
        a.partition = 1;
        side.check("partition 1", a.drained(3));
        side.check("one partition fails",
                a.acknowledge(ShareSide.topic("$id", ShareSide.partition(0, batch(0, 0, 9)), ShareSide.partition(1, batch(0, 0, ACCEPT)))));
        side.check("forget", a.fetch("forgottenTopicsData: [{topicId: '$id', partitions: [1]}]"));
        side.produce(null, 1, 2, System.currentTimeMillis(), Compression.NONE);
        side.check("fetch after forgetting", a.fetch("maxWaitMs: 200") + " " + ShareSide.ranges(a.take()));
        side.check("acknowledge a forgotten partition", a.acknowledge(ShareSide.topic("$id", ShareSide.partition(1, batch(1, 1, ACCEPT)))));
        side.check("add it again", a.drained(2));
        side.produce(null, 1, 1, System.currentTimeMillis(), Compression.NONE);
        side.check("the session remembers partitions", a.fetch("maxWaitMs: 5000") + " " + ShareSide.ranges(a.take()));
        String unknown = ShareSide.partition(7, batch(0, 0, ACCEPT));
        var b = side.client();
        side.check("fetch an unknown partition", b.fetch(ShareSide.topic("$id", ShareSide.partition(7))));
        side.check("acknowledge an unknown partition", a.acknowledge(ShareSide.topic("$id", unknown)));
        side.check("acknowledge an unknown partition in a fetch", b.fetch(ShareSide.topic("$id", unknown)));
        side.check("acknowledge an unknown topic ID", a.acknowledge(ShareSide.topic(ShareSide.UNKNOWN_ID, unknown)));
        // Kafka fails the whole request with UNKNOWN_SERVER_ERROR.
        side.note("fetch an unknown topic ID", side.client().fetch(ShareSide.topic(ShareSide.UNKNOWN_ID, ShareSide.partition(0))));
    }

    private static void acknowledgements(ShareSide side) throws Exception {
        var a = holder(side, 12);
        var b = idle(side);
        side.note("before the first acknowledgement", ShareSide.fields(side.describeOffsets(1, "null").findParents("lag"), "startOffset", "lag"));
        side.check("held by another member", b.ack(batch(0, 0, ACCEPT)));
        side.check("held by another member, in a fetch", b.fetch(acks(batch(0, 0, ACCEPT))));
        side.check("each type", a.ack(batch(1, 1, GAP), batch(2, 2, ACCEPT), batch(3, 3, RELEASE), batch(4, 4, REJECT)));
        side.check("accept twice", a.ack(batch(2, 2, ACCEPT)));
        side.check("accept after release", a.ack(batch(3, 3, ACCEPT)));
        side.check("release after reject", a.ack(batch(4, 4, RELEASE)));
        side.check("a valid batch before an invalid one", a.ack(batch(0, 0, ACCEPT), batch(2, 2, ACCEPT)));
        side.check("a partly held batch", a.ack(batch(4, 5, ACCEPT)));
        side.check("types per offset", a.ack(batch(6, 9, ACCEPT, RELEASE, REJECT, GAP)));
        side.checkLag("partly finished", 6);
        side.check("released records", b.drained(2));
        side.check("failed requests changed nothing", a.ack(batch(0, 0, ACCEPT), batch(5, 5, RELEASE)));
        side.checkLag("first record finished", 5);
        side.check("accept twice below the start offset", a.ack(batch(0, 0, ACCEPT)));
        side.check("past the end of the log", a.ack(batch(100, 100, ACCEPT)));
        side.check("across the end of the log", a.ack(batch(11, 12, ACCEPT)));
        side.produce(2);
        side.check("never acquired", a.ack(batch(12, 12, ACCEPT)));
        side.check("close", a.closeSession());
        side.check("the rest", b.drained(5));
        side.check("accept the rest", b.ack(batch(3, 3, ACCEPT), batch(5, 5, ACCEPT), batch(7, 7, ACCEPT), batch(10, 13, ACCEPT)));
        side.checkLag("all finished", 0);
        side.check("accept twice when all are finished", b.ack(batch(13, 13, ACCEPT)));
    }

    private static void invalidAcknowledgements(ShareSide side) throws Exception {
        var a = holder(side, 6);
        var invalid = new LinkedHashMap<String, String>();
        invalid.put("overlapping", acks(batch(0, 2, ACCEPT), batch(1, 3, ACCEPT)));
        invalid.put("descending", acks(batch(3, 4, ACCEPT), batch(0, 1, ACCEPT)));
        invalid.put("first after last", acks(batch(2, 1, ACCEPT)));
        invalid.put("no type", acks(batch(0, 0)));
        invalid.put("type 5", acks(batch(0, 0, 5)));
        invalid.put("type -1", acks(batch(0, 0, -1)));
        invalid.put("too few types", acks(batch(0, 2, ACCEPT, ACCEPT)));
        invalid.put("too many types", acks(batch(0, 0, ACCEPT, ACCEPT)));
        invalid.put("renew without the flag", acks(batch(0, 0, RENEW)));
        for (a.version = 1; a.version <= 2; a.version++) {
            for (var one : invalid.entrySet()) {
                side.check(one.getKey() + ", version " + a.version, a.acknowledge(one.getValue()));
                side.check(one.getKey() + ", in a fetch, version " + a.version, a.fetch(one.getValue()));
            }
        }
        a.version = 2;
        side.note("overlapping by one offset", a.ack(batch(0, 1, ACCEPT), batch(1, 2, ACCEPT)));
        side.check("nothing has changed", a.ack(batch(0, 5, ACCEPT)));
    }

    private static void lockExpiry(ShareSide side) throws Exception {
        var a = holder(side, 3, "share.record.lock.duration.ms=3000");
        side.check("lock timeout", a.lastResponse.get("acquisitionLockTimeoutMs"));
        var b = side.member();
        Thread.sleep(4_500);
        side.check("late acceptance", a.ack(batch(0, 0, ACCEPT)));
        side.check("late renewal", a.acknowledge("isRenewAck: true, " + acks(batch(0, 0, RENEW))));
        side.check("redelivery", b.drained(3));
        side.check("late acceptance after redelivery", a.ack(batch(0, 0, ACCEPT)));
        side.check("acceptance by the new holder", b.ack(batch(0, 2, ACCEPT)));
    }

    private static void renewal(ShareSide side) throws Exception {
        var a = holder(side, 4, "share.record.lock.duration.ms=6000");
        Thread.sleep(3_000);
        side.check("renew and accept", a.acknowledge("isRenewAck: true, " + acks(batch(0, 1, RENEW, ACCEPT))));
        side.check("lock timeout", a.lastResponse.get("acquisitionLockTimeoutMs"));
        side.produce(1);
        side.check("renew in a fetch", a.fetch("isRenewAck: true, maxWaitMs: 0, minBytes: 0, maxBytes: 0, maxRecords: 0, batchSize: 0, "
                + acks(batch(2, 2, RENEW))) + " " + ShareSide.ranges(a.take()));
        side.check("only the other lock expires", a.drained(2));
        side.check("accept the renewed records", a.ack(batch(0, 0, ACCEPT), batch(2, 2, ACCEPT)));
    }

    private static void renewalErrors(ShareSide side) throws Exception {
        var a = holder(side, 2, "share.renew.acknowledge.enable=false");
        side.check("renewal is disabled", a.acknowledge("isRenewAck: true, " + acks(batch(0, 0, RENEW))));
        side.check("the flag without a renewal", a.acknowledge("isRenewAck: true, " + acks(batch(1, 1, ACCEPT))));
        side.check("a renewing fetch with limits", a.fetch("isRenewAck: true, " + acks(batch(0, 0, RENEW))));
        side.note("the next epoch after that", a.fetch(""));
        side.note("unknown acquire mode", side.client().fetch("shareAcquireMode: 2, " + acks()));
        side.note("zero MaxRecords", side.client().fetch("maxRecords: 0, batchSize: 0, " + acks()));
    }

    private static void limits(ShareSide side) throws Exception {
        side.create(1, "share.delivery.count.limit=3");
        side.produce(8);
        var a = side.member();
        a.acquireMode = 1;
        a.maxRecords = 3;
        var first = new TreeMap<Long, Integer>();
        side.settle("records", () -> {
            a.poll();
            first.putAll(a.take());
            return !first.isEmpty();
        });
        side.check("strict record limit", ShareSide.ranges(first));
        side.check("zero MaxBytes", a.fetch("maxWaitMs: 500, maxBytes: 0") + " " + ShareSide.ranges(a.take()));
        side.check("a batch larger than MaxBytes", a.fetch("maxWaitMs: 5000, maxBytes: 1") + " " + !a.take().isEmpty());
        a.drain(0);
        side.check("release", a.ack(batch(0, 7, RELEASE)));
        side.check("deliveries up to the limit", a.exhaust(16));
        side.checkLag("exhausted", 0);
    }

    private static void reset(ShareSide side, String strategy, int expected) throws Exception {
        side.create(1, "share.auto.offset.reset=" + strategy);
        side.produce(null, 0, 3, System.currentTimeMillis() - 7_200_000, Compression.NONE);
        side.produce(3);
        side.log.trim(0, 1);
        var a = side.member();
        side.note("before the first fetch", ShareSide.fields(side.describeOffsets(1, "null").findParents("lag"), "startOffset", "lag"));
        // Kafka resolves the start offset during a fetch, which must not time out before that.
        a.fetch("maxWaitMs: 1500, " + acks());
        side.check("existing records", a.drained(expected));
        side.produce(2);
        side.check("new records", a.drained(2));
        side.check("release", a.ack(batch(7, 7, RELEASE)));
        side.check("start offset", side.startOffset(6 - expected));
        side.checkLag("unfinished", expected + 2);
    }

    private static void transactions(ShareSide side, boolean committed) throws Exception {
        side.create(1, "share.isolation.level=" + (committed ? "read_committed" : "read_uncommitted"));
        var producer = new Side.Producer(0, side.log.topic, Side.Protocol.KAFKA_4);
        side.log.init(producer, 60_000);
        // Offsets: committed 0-1, aborted 3-4, open 6-7, not transactional 8. The markers are 2, 5 and later 9.
        for (int i = 0; i < 3; i++) {
            side.produce(producer, 0, 2, System.currentTimeMillis(), Compression.NONE);
            if (i < 2) side.log.end(producer, i == 0, false);
        }
        side.produce(1);
        var a = side.member();
        var records = a.drain(committed ? 2 : 7);
        side.check("with an open transaction", ShareSide.ranges(records));
        side.log.end(producer, true, false);
        side.produce(1);
        var later = a.drain(committed ? 4 : 1);
        side.check("after its commit", ShareSide.ranges(later));
        records.putAll(later);
        side.check("accept", a.ack(records.keySet().stream().map(at -> batch(at, at, ACCEPT)).toArray(String[]::new)));
        side.checkLag("all finished", 0);
    }

    private static void deletedRecords(ShareSide side) throws Exception {
        var a = holder(side, 4);
        side.check("release", a.ack(batch(0, 1, RELEASE)));
        // The new log start offset is between batches. Within a batch, Kafka would also deliver the deleted records.
        side.produce(2);
        side.produce(2);
        side.check("delete", side.log.trim(0, 6));
        side.check("remaining records", a.drained(2));
        side.check("accept a deleted record", a.ack(batch(2, 2, ACCEPT)));
        side.check("release a deleted record", a.ack(batch(3, 3, RELEASE)));
        side.check("no redelivery", a.drained(0));
        side.check("accept", a.ack(batch(6, 6, ACCEPT)));
        side.checkLag("one record left", 1);
    }

    private static void compaction(ShareSide side) throws Exception {
        side.create(1);
        side.log.configure(Map.of("cleanup.policy", "compact", "max.compaction.lag.ms", 1000));
        for (String keys : List.of("x", "abcd", "xac", "z")) {
            // The late timestamp of the last batch makes Kafka close the segment.
            long timestamp = System.currentTimeMillis() + (keys.equals("z") ? 600_000 : -60_000);
            side.log.produce(null, 0, 0, Compression.NONE,
                    keys.chars().mapToObj(key -> new SimpleRecord(timestamp, new byte[] {(byte) key}, new byte[20])).toArray(SimpleRecord[]::new));
        }
        Side.await("compaction", () -> side.log.offset(0, 0, false) == 2);
        var a = side.member();
        side.check("remaining records", a.drained(6));
        side.check("accept and release", a.ack(batch(2, 2, ACCEPT), batch(4, 4, RELEASE), batch(5, 8, ACCEPT)));
        side.check("redelivery", a.drained(1));
        side.check("accept", a.ack(batch(4, 4, ACCEPT)));
        side.checkLag("all finished", 0);
    }

    private static void offsets(ShareSide side) throws Exception {
        var a = holder(side, 6);
        side.check("accept", a.ack(batch(0, 3, ACCEPT)));
        side.checkLag("after accepting", 2);
        side.check("all topics", ShareSide.fields(side.describeOffsets(0, "null").findParents("topicName"), "topicName", "topicId"));
        // An unknown partition of an existing topic is omitted, because Kafka takes a long time to respond.
        var unknown = side.describeOffsets(1, "[{topicName: '$name-unknown', partitions: [0]}]");
        side.check("describe an unknown topic", ShareSide.fields(unknown.findParents("lag"), "partitionIndex", "startOffset", "lag", "errorCode"));
        side.check("alter with a member", side.alterOffset("$name", 0, 1));
        side.check("delete with a member", side.ask(DELETE_SHARE_GROUP_OFFSETS, 0, DELETE_OFFSETS, "$name"));
        side.check("accept the rest and leave", a.ack(batch(4, 5, ACCEPT)) + " " + shutDown(a));
        side.check("alter an unknown topic", side.alterOffset("$name-unknown", 0, 1));
        side.check("alter an unknown partition", side.alterOffset("$name", 7, 1));
        side.check("alter", side.alterOffset("$name", 0, 2) + " " + side.startOffset(2));
        side.note("lag after altering", side.describeOffsets(1, "null").findPath("lag"));
        var b = side.member();
        side.check("after altering", b.drained(4));
        side.check("accept and leave", b.ack(batch(2, 5, ACCEPT)) + " " + shutDown(b));
        side.check("delete an unknown topic", side.ask(DELETE_SHARE_GROUP_OFFSETS, 0, DELETE_OFFSETS, "$name-unknown"));
        side.check("delete", side.ask(DELETE_SHARE_GROUP_OFFSETS, 0, DELETE_OFFSETS, "$name") + " " + side.startOffset(-1));
        side.check("delete again", side.ask(DELETE_SHARE_GROUP_OFFSETS, 0, DELETE_OFFSETS, "$name"));
        side.check("all topics after deleting", side.describeOffsets(1, "null").findValues("topicName"));
        var c = side.member();
        side.check("after deleting", c.drained(6));
        side.check("finish and leave", c.ack(batch(0, 5, ACCEPT)) + " " + shutDown(c));
        side.check("delete the group", side.ask(DELETE_GROUPS, 2, "{groupsNames: ['$name']}") + " " + side.startOffset(-1));
        side.check("alter past the end", side.alterOffset("$name", 0, 100) + " " + side.startOffset(100));
    }

    private static void consumerCalls(ShareSide side) throws Exception {
        side.create(1);
        side.member();
        for (int version : List.of(5, 6)) {
            var response = side.call(DESCRIBE_GROUPS, version, "{groups: ['$name']}");
            side.check("DescribeGroups " + version, ShareSide.errors(response) + " " + response.findValue("groupState"));
        }
        side.check("ConsumerGroupDescribe", side.ask(CONSUMER_GROUP_DESCRIBE, 0, "{groupIds: ['$name']}"));
        side.check("ConsumerGroupHeartbeat", side.ask(CONSUMER_GROUP_HEARTBEAT, 1,
                "{groupId: '$name', memberId: 'm', rebalanceTimeoutMs: 1000, topicPartitions: [], %s}", SUBSCRIBE));
        side.check("JoinGroup", side.ask(JOIN_GROUP, 9, "{groupId: '$name', sessionTimeoutMs: 10000, rebalanceTimeoutMs: 1000, "
                + "protocolType: 'consumer', protocols: [{name: 'range', metadata: ''}]}"));
        side.check("Heartbeat", side.ask(HEARTBEAT, 4, "{groupId: '$name', memberId: 'm', generationId: 1}"));
        side.check("LeaveGroup", side.ask(LEAVE_GROUP, 5, "{groupId: '$name', members: [{memberId: 'm'}]}"));
        side.check("OffsetCommit", side.ask(OFFSET_COMMIT, 9, COMMIT));
        side.check("OffsetFetch", side.log.fetchOffset(0, false));
        side.check("OffsetDelete", side.ask(OFFSET_DELETE, 0, "{groupId: '$name', topics: [{name: '$name', partitions: [{partitionIndex: 0}]}]}"));
        side.check("describe", side.describe());
    }

    private static void otherGroup(ShareSide side, boolean exists) throws Exception {
        side.create(1);
        if (exists) side.check("commit", side.ask(OFFSET_COMMIT, 9, COMMIT));
        var a = side.client();
        if (exists) side.check("join", a.heartbeat(SUBSCRIBE));
        side.check("heartbeat", a.heartbeat("memberEpoch: 1"));
        side.check("leave", a.leave());
        side.check("describe", side.describe());
        var all = side.describeOffsets(1, "null");
        side.check("describe all offsets", ShareSide.errors(all) + " " + all.findValues("topicName"));
        side.check("start offset", side.startOffset(-1));
        side.check("delete offsets", side.ask(DELETE_SHARE_GROUP_OFFSETS, 0, DELETE_OFFSETS, "$name"));
        side.note("fetch", a.fetch("maxWaitMs: 500, " + acks()));
        side.check("alter offsets", side.alterOffset("$name", 0, 0));
        side.check("describe after altering", side.describe());
    }

    private static void configs(ShareSide side) throws Exception {
        var versions = side.call(API_VERSIONS, 3, "{clientSoftwareName: 'compare', clientSoftwareVersion: '1'}");
        var apis = versions.findParents("apiKey");
        apis.removeIf(api -> !Set.of(76, 77, 78, 79, 90, 91, 92).contains(api.get("apiKey").asInt()));
        side.check("API versions", ShareSide.fields(apis, "apiKey", "minVersion", "maxVersion"));
        var features = versions.get("finalizedFeatures").findParents("name");
        features.removeIf(feature -> !feature.get("name").asText().equals("share.version"));
        side.check("share.version", ShareSide.fields(features, "maxVersionLevel"));
        for (String name : List.of("auto.offset.reset", "isolation.level", "record.lock.duration.ms", "renew.acknowledge.enable",
                "delivery.count.limit", "partition.max.record.locks", "heartbeat.interval.ms", "session.timeout.ms", "unknown")) {
            side.check("default of " + name, side.config("share." + name));
            side.check("invalid " + name, side.alterConfig("share." + name, 0, "'x'"));
        }
        for (String setting : List.of("auto.offset.reset=none", "auto.offset.reset=by_duration", "auto.offset.reset=by_duration:-PT1H",
                "record.lock.duration.ms=999", "delivery.count.limit=0", "partition.max.record.locks=0", "session.timeout.ms=0")) {
            side.check(setting, side.alterConfig("share." + setting.split("=")[0], 0, "'" + setting.split("=")[1] + "'"));
        }
        String name = "share.auto.offset.reset";
        side.check("null value", side.alterConfig(name, 0, "null"));
        side.check("append", side.alterConfig(name, 2, "'earliest'"));
        side.check("describe an empty name", side.ask(DESCRIBE_CONFIGS, 4, "{resources: [{resourceType: 32, resourceName: ''}]}"));
        side.check("listed before", hasConfigs(side));
        side.configure(name + "=earliest");
        side.check("set", side.config(name));
        side.settle("the listing", () -> hasConfigs(side));
        side.check("listed after", hasConfigs(side));
        side.check("a config creates no group", listed(side, ""));
        side.check("delete", side.alterConfig(name, 1, "null"));
        side.settle("the default", () -> side.config(name).contains("latest"));
        side.check("deleted", side.config(name));
    }

    private static boolean hasConfigs(ShareSide side) throws Exception {
        return side.call(LIST_CONFIG_RESOURCES, 1, "{resourceTypes: [32]}").findValuesAsText("resourceName").contains(side.log.topic);
    }
}
