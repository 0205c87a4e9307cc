"""Stores that deny some requests."""

from collections.abc import Callable

from fixture import MIB, check_intact, verify_tier
from harness import (
    AVAILABLE,
    BACKUP,
    DELETION_S,
    MB,
    Case,
    check_point,
    create_point,
    points,
    warnings,
)

from tests.common.brokers import Cluster
from tests.common.processes import check
from tests.common.stores import Object

FAILING_DELETIONS, FAILING_UPLOADS = "timberline_tier_failing_deletions", "timberline_tier_failing_uploads"
PARTITIONS = 3
# A test of failing uploads waits for this many attempts, and then allows this many objects to remain of them.
ATTEMPTS, LEFTOVERS_MAX = 6, 3


def check_reported(case: Case, cluster: Cluster, metric: str, word: str) -> None:
    """Requires that a metric and a warning report a failure, and continue to do so between the attempts."""

    def check_still_reported() -> None:
        check(cluster.metric(1, metric) > 0, f"{metric} returned to 0 while the failure lasted")
        check(word in warnings(cluster), "the warning ended while the failure lasted")

    case.until(f"a warning with the word `{word}`", lambda: word in warnings(cluster))
    case.until(f"{metric} to be positive", lambda: cluster.metric(1, metric) > 0)
    case.throughout(DELETION_S, check_still_reported)


def check_denied_deletion(case: Case, cluster: Cluster, obsolete: list[Object]) -> str:
    check(obsolete, "there are no objects to delete")
    keys = {entry.key for entry in obsolete}
    case.until("a denied deletion", lambda: any(keys.intersection(call.keys) for call in case.proxy.denied))
    check_reported(case, cluster, FAILING_DELETIONS, "deletions")
    case.proxy.allow_all()
    case.until("the deletion of the objects", lambda: not set(obsolete) & set(case.objects()))
    case.until(f"{FAILING_DELETIONS} to be 0", lambda: cluster.metric(1, FAILING_DELETIONS) == 0)
    case.await_no_warnings(cluster)
    return "the failure is reported until the objects are deleted"


def undeletable_segments(case: Case) -> str:
    cluster = case.start()
    case.proxy.deny("delete")
    case.evicted_topic(cluster, "events", 5 * MB)
    oldest = min(case.objects(".seg"))
    cluster.command("topic", "config", "events", "--yes", "--set", f"retention.bytes={2 * MB}")
    return check_denied_deletion(case, cluster, [oldest])


def undeletable_topic(case: Case) -> str:
    cluster = case.start()
    # Replaced roots can be deleted, so the only failure is that of the topic's deletion.
    case.proxy.deny("delete", ".seg")
    case.evicted_topic(cluster, "events", 2 * MB)
    prefix, segments = cluster.topic_prefix(case.prefix, "events"), case.objects(".seg")
    cluster.command("topic", "delete", "events", "--yes")
    summary = check_denied_deletion(case, cluster, segments)
    case.until("the deletion of the topic's other objects", lambda: not case.objects(prefix=prefix))
    return summary


def undeletable_points(case: Case) -> str:
    case.proxy.deny("delete")
    cluster = case.start(BACKUP | {"backup.retention": "2s"})
    case.until("a restore point", lambda: points(cluster))
    return check_denied_deletion(case, cluster, case.objects(".point"))


def check_bounded(case: Case, what: str, count: Callable[[], int], limit: int) -> None:
    """Allows for leftovers that await `tier.delete_delay`."""
    case.until(f"at most {limit} {what}; there were {count()}", lambda: count() <= limit)


def failing_uploads(case: Case, operation: str, suffix: str) -> str:
    """Each partition has one closed segment."""
    case.proxy.deny(operation, suffix)
    cluster = case.start()
    writer = case.tiered_topic(cluster, "events", PARTITIONS)
    writer.write(PARTITIONS * 3 * MIB // 2)
    case.proxy.denied.clear()
    case.until("repeated attempts", lambda: len(case.proxy.denied) >= ATTEMPTS * PARTITIONS)
    if suffix:
        check_bounded(case, "segment objects", lambda: len(case.objects(".seg")), LEFTOVERS_MAX * PARTITIONS)
        check_reported(case, cluster, FAILING_UPLOADS, "uploads")
    else:
        # The denied requests are probes, and no leftovers can be deleted.
        limit = LEFTOVERS_MAX * PARTITIONS
        case.throughout(2 * DELETION_S, lambda: check(len(case.objects(".seg")) <= limit, f"there are more than {limit} segment objects"))
        check(cluster.metric(1, AVAILABLE) == 0 and "unavailable" in warnings(cluster), "the store is not reported as unavailable")
    check_bounded(case, "objects", lambda: len(case.objects()), 2 * LEFTOVERS_MAX * PARTITIONS)

    case.proxy.allow_all()
    check_intact(writer)
    check_bounded(case, "segment objects", lambda: len(case.objects(".seg")), PARTITIONS)
    case.until(f"{FAILING_UPLOADS} to be 0", lambda: cluster.metric(1, FAILING_UPLOADS) == 0)
    case.await_no_warnings(cluster)
    return "the bucket does not grow, and uploads resume"


def failing_points(case: Case) -> str:
    """Each attempt uploads the records since the last point, and the users, before it fails."""
    cluster = case.start(BACKUP)
    cluster.create_topic("events", 1, {})
    writer = case.writer(cluster, "events")
    writer.write(MB // 10)
    first = create_point(cluster)
    case.proxy.deny("put", ".point")
    case.until("a denied write", lambda: case.proxy.denied)
    before = len(case.objects())
    writer.submit(MB // 2, seconds=30)
    case.until("repeated attempts", lambda: len(case.proxy.denied) >= 2 * ATTEMPTS)
    check_bounded(case, "new objects", lambda: len(case.objects()) - before, 2 * LEFTOVERS_MAX)
    check_reported(case, cluster, FAILING_UPLOADS, "point")

    writer.finish()
    case.proxy.allow_all()
    check_point(cluster, first)
    check_point(cluster, create_point(cluster))
    case.until(f"{FAILING_UPLOADS} to be 0", lambda: cluster.metric(1, FAILING_UPLOADS) == 0)
    case.await_no_warnings(cluster)
    return "the bucket does not grow, and restore points resume"


def hidden_missing_keys(case: Case) -> str:
    case.proxy.hides_missing_keys = True
    cluster = case.start()
    case.evicted_topic(cluster, "deleted", 2 * MB)
    case.evicted_topic(cluster, "damaged", 4 * MB)
    deleted_prefix, damaged_prefix = (cluster.topic_prefix(case.prefix, topic) for topic in ("deleted", "damaged"))
    cluster.command("topic", "delete", "deleted", "--yes")
    case.until("the deletion of the topic's objects", lambda: not case.objects(prefix=deleted_prefix))
    case.await_no_warnings(cluster)

    def is_damage_reported() -> bool:
        check(cluster.fetch(1, "damaged", 0).next_offset == 0, "a fetch returned the records of a missing object")
        return cluster.metric(1, "timberline_tier_damaged_partitions") == 1

    case.minio.delete(min(case.objects(".seg", damaged_prefix)).key)
    case.until("a fetch to find the damage", is_damage_reported)
    damage = verify_tier(cluster, "damaged")
    check([entry["from"] for entry in damage] == [0], f"verify tier reported {damage}")
    return "a deleted topic leaves the store, and a missing object counts as damage"


def object_lock(case: Case) -> str:
    case.proxy.requires_checksums = True
    cluster = case.start(BACKUP | {"backup.interval": "1m"})
    writer = case.tiered_topic(cluster, "events", config={"segment.bytes": 10 * MB})
    writer.write(11 * MB)
    check_intact(writer, timeout_s=60)
    check(any("partNumber" in request.query for request in case.proxy.requests("PUT")), "there was no multipart upload")
    check_point(cluster, create_point(cluster))
    # The first rejection, of a probe, makes the broker send checksums.
    rejected = [request.path for request, status in case.proxy.history if status == 400 and "/topics/" in request.path]
    check(not rejected, f"uploads without a checksum: {rejected}")
    case.await_no_warnings(cluster)
    return "uploads and restore points work with the default settings"
