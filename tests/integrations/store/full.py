"""A store that rejects writes because it is full."""

from clients import Writer
from fixture import check_intact
from harness import (
    AVAILABLE,
    BACKUP,
    DELETION_S,
    MB,
    Case,
    check_point,
    create_point,
    log_start,
    points,
    verify_point,
    warnings,
)

from tests.common.brokers import Cluster
from tests.common.processes import check

DISCARD = "timberline backup discard"


def await_full(case: Case, cluster: Cluster) -> None:
    case.until(f"{AVAILABLE} to be 0", lambda: cluster.metric(1, AVAILABLE) == 0)
    case.until(f"a warning that names `{DISCARD}`", lambda: DISCARD in warnings(cluster))


def lower_retention(case: Case, writer: Writer, size: int) -> None:
    writer.cluster.command("topic", "config", writer.topic, "--yes", "--set", f"retention.bytes={size}")
    case.until("retention", lambda: log_start(writer.cluster, writer.topic) > 0)


def check_resumed(case: Case, writer: Writer) -> None:
    """Requires that uploads and scheduled restore points work again, and that the retained records are readable."""
    cluster = writer.cluster
    last = max((point["number"] for point in points(cluster)), default=0)
    cluster.await_uploads(writer.topic)
    case.until("a new restore point", lambda: any(point["number"] > last for point in points(cluster)))
    check_point(cluster, create_point(cluster, "--pin"))
    case.reader(writer, start=log_start(cluster, writer.topic)).read_to(writer.topic, writer.ends())
    case.await_no_warnings(cluster)


def probe(case: Case) -> str:
    cluster = case.start()
    writer = case.evicted_topic(cluster, "events", 2 * MB)
    case.proxy.quota_bytes = 0
    writer.write(2 * MB)
    case.until(f"{AVAILABLE} to be 0", lambda: cluster.metric(1, AVAILABLE) == 0)
    case.until("a warning", lambda: "store is full" in warnings(cluster))
    check(DISCARD not in warnings(cluster), f"a warning names `{DISCARD}`, although there are no restore points")
    case.reader(writer).read_to("events", writer.ends())
    case.proxy.quota_bytes = None
    check_intact(writer)
    case.await_no_warnings(cluster)
    return "a full store is reported and stays readable"


def short_retention(case: Case) -> str:
    cluster, quota = case.start(BACKUP | {"backup.retention": "3s"}), 9 * MB
    writer = case.evicted_topic(cluster, "events", 12 * MB)
    create_point(cluster)
    # No write succeeds until the last point has been verified, so that no new point replaces it.
    case.proxy.quota_bytes = 0
    writer.write(1 * MB)
    await_full(case, cluster)
    lower_retention(case, writer, 4 * MB)
    case.until("retention to free the store", lambda: sum(entry.size for entry in case.objects()) < quota - 2 * MB)

    def check_last_point() -> None:
        start = log_start(cluster, "events")
        lost = [entry for entry in verify_point(cluster, points(cluster)[-1]) if entry["topic"] != "events" or entry["to"] > start]
        check(not lost, f"the topic starts at offset {start}, but the last restore point lacks {lost}")

    case.throughout(DELETION_S / 2, check_last_point)
    case.proxy.quota_bytes = quota
    check_resumed(case, writer)
    return "retention frees the store, and the last point keeps the retained records"


def long_retention(case: Case) -> str:
    cluster, quota = case.start(BACKUP | {"backup.retention": "1h"}), 12 * MB
    archived = case.evicted_topic(cluster, "archived", 2 * MB)
    pinned = create_point(cluster, "--pin")
    case.evicted_topic(cluster, "deleted", 3 * MB)
    writer = case.evicted_topic(cluster, "events", 10 * MB)
    complete = create_point(cluster)
    deleted_prefix, events_prefix = (cluster.topic_prefix(case.prefix, topic) for topic in ("deleted", "events"))
    case.proxy.quota_bytes = quota
    writer.write(1 * MB)
    await_full(case, cluster)

    for topic in ("archived", "deleted"):
        cluster.command("topic", "delete", topic, "--yes")
    lower_retention(case, writer, 3 * MB)
    before = points(cluster)
    case.throughout(DELETION_S, lambda: check(case.proxy.used_bytes() > quota, "objects that restore points need were deleted"))
    check(points(cluster) == before, "the restore points changed while the store was full")
    for point in (pinned, complete, before[-1]):
        check_point(cluster, point)

    cluster.command("backup", "discard", "--yes")
    case.until("the deletion of the deleted topic's objects", lambda: not case.objects(prefix=deleted_prefix))
    case.until("the deletion of the expired records", lambda: sum(entry.size for entry in case.objects(prefix=events_prefix)) < 7 * MB)
    check_resumed(case, writer)
    check_point(cluster, pinned)
    cluster.command("topic", "restore", "archived", "--at", f"@{pinned['time_ms']}", "--as", "archived")
    case.reader(archived).read_to("archived", archived.ends())
    return "only `backup discard` frees the store, and the pinned point can be restored"


def formerly_compacted(case: Case) -> str:
    cluster = case.start({**BACKUP, "backup.retention": "2s"})
    cluster.create_topic("state", 1, {"cleanup.policy": "compact", "segment.bytes": 1 << 20, "min.compaction.lag.ms": 3_600_000})
    lines = "".join(f"{key}:{'x' * 1000}\n" for key in range(6000))
    check(cluster.run("produce", "state", "-K", ":", stdin=lines).returncode == 0, "produce failed")
    events = case.evicted_topic(cluster, "events", 4 * MB)
    create_point(cluster)
    case.proxy.quota_bytes = 0
    await_full(case, cluster)
    cluster.command("topic", "config", "state", "--yes", "--set", "cleanup.policy=delete")
    cluster.command("topic", "trim", "state", "--before", 3000, "--yes")
    lower_retention(case, events, MB)

    def damaged() -> set[str]:
        return {damage["topic"] for damage in verify_point(cluster, points(cluster)[-1])}

    case.until("the last point to lose the deleted events", lambda: len(points(cluster)) == 1 and damaged())
    case.throughout(DELETION_S, lambda: check(damaged() == {"events"}, "the point has lost records of a compacted topic"))
    return "a topic that is compacted in the last point stays whole there"


def held_point_before_level_9(case: Case) -> str:
    cluster = case.start({**BACKUP, "cluster.bootstrap_level": 8})
    case.evicted_topic(cluster, "events", 2 * MB)
    create_point(cluster)
    case.proxy.quota_bytes = 0
    await_full(case, cluster)
    cluster.command("topic", "restore", "events", "--as", "copy")
    cluster.command("topic", "delete", "copy", "--yes")
    check("cluster level" in cluster.command("backup", "discard", "--yes"), "the command does not say how to give up the held point")
    cluster.command("cluster", "level", "--raise", 9, "--yes")
    cluster.command("backup", "discard", "--yes")
    check(not points(cluster), "a point is left")
    return "a full store without a marker can give up the point of an abandoned restore"


def no_room_for_a_second_copy(case: Case) -> str:
    cluster = case.start(BACKUP)
    config = {"cleanup.policy": "compact", "segment.bytes": 1 << 20, "min.compaction.lag.ms": 3_600_000, "min.cleanable.dirty.ratio": 0.01}
    cluster.create_topic("state", 1, config)
    lines = "".join(f"{key % 7000}:{'x' * 1000}\n" for key in range(9000))
    check(cluster.run("produce", "state", "-K", ":", stdin=lines).returncode == 0, "produce failed")
    create_point(cluster)
    cluster.command("topic", "config", "state", "--yes", "--set", "min.compaction.lag.ms=0")
    case.until("compaction", lambda: cluster.partitions("state")[0]["compaction"]["saved_bytes"] > 0)
    case.proxy.quota_bytes = case.proxy.used_bytes() + 3 * MB
    cluster.command("topic", "config", "state", "--yes", "--set", "cleanup.policy=delete")
    case.until("a point", lambda: cluster.run("backup", "create").returncode == 0)
    return "restore points continue if a topic cannot be uploaded again after its compaction"
