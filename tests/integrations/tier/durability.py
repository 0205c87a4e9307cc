"""No acknowledged record is lost when brokers and the store are killed, or when a cluster is upgraded."""

import time
from pathlib import Path

from clients import RECORD_BYTES
from fixture import (
    BINARY,
    BROKER_SETTINGS,
    MIB,
    TIERED_TOPIC,
    Fixture,
    check_deletion,
    check_intact,
)

from tests.common.brokers import Cluster
from tests.common.processes import TIMEOUT_S, check, wait_for
from tests.common.stores import S3, Store

TOPIC, PARTITIONS = "events", 3
TIER_LEVEL = 6
STORE = 0
# Each step kills these processes at once: brokers by their IDs, and the store.
SHORT_SCHEDULE = [{1}, {STORE}, {2}, {3, STORE}, {1, 2, 3}]
FULL_SCHEDULE = [*SHORT_SCHEDULE, {3}, {1, 2}, {2}, {1, 2, 3, STORE}, {1}]
STEP_S = 4
# The objects of a deleted topic remain until its last restore point expires.
BACKUP_SETTINGS = {"backup.enable": "true", "backup.interval": "2s", "backup.retention": "6s"}


def await_eviction(cluster: Cluster, limit: int) -> int:
    """Waits until no replica exceeds `limit` bytes on disk, and returns the largest size."""

    def poll() -> int | None:
        largest = max(cluster.local_bytes(broker, TOPIC) for broker in cluster.brokers)
        return largest if largest <= limit else None

    return wait_for(f"every broker to keep at most {limit} bytes", poll, interval_s=1)


def kills(fixture: Fixture, kind: type[Store], megabytes: int, schedule: list[set[int]]) -> str:
    size = megabytes * 10**6
    local_bytes = size // 10 // PARTITIONS
    segment_bytes = max(MIB, local_bytes // 8)
    # Allows for a backlog of everything at 5 MB/s.
    timeout_s = TIMEOUT_S + megabytes / 5

    store = fixture.store(kind)
    cluster = fixture.cluster(store, 3, BACKUP_SETTINGS)
    cluster.start()
    cluster.create_topic(TOPIC, PARTITIONS, TIERED_TOPIC | {"segment.bytes": segment_bytes, "local.retention.bytes": local_bytes})
    writer = fixture.writer(cluster, TOPIC, PARTITIONS)
    writer.write(size // 4)
    cluster.await_uploads(TOPIC, timeout_s)

    # This consumer stays behind the local start offset, so that failures interrupt its reads from the store.
    reader = fixture.reader(writer)
    step_bytes = size * 3 // 4 // len(schedule)
    kills_began = time.monotonic()
    for victims in schedule:
        reader_ends = [end // 2 for end in writer.ends()]
        writer.submit(step_bytes, STEP_S)
        writer.await_acknowledged(writer.requested - step_bytes // RECORD_BYTES * 2 // 3)
        if STORE in victims:
            store.kill()
        cluster.kill(*victims - {STORE})
        if len(cluster.processes) >= 2:
            if STORE not in victims:
                reader.read_to(TOPIC, reader_ends)
            writer.flush()
        if STORE in victims:
            store.start()
        cluster.start()
        writer.flush()

    kills_s = time.monotonic() - kills_began
    check_intact(writer, timeout_s)
    # Retention removes whole segments, and the active segment may reuse a full-size file.
    largest = await_eviction(cluster, PARTITIONS * (local_bytes + 2 * segment_bytes))
    remote = sum(partition["tier"]["remote_bytes"] for partition in cluster.partitions(TOPIC))
    # For an hour, ages omit the time for which a broker was down, so restore points expire later (docs/reference/time.md).
    check_deletion(cluster, store, TOPIC, TIMEOUT_S + kills_s)
    store_kills = sum(STORE in victims for victims in schedule)
    return (
        f"{writer.acknowledged} records were read back after {sum(map(len, schedule)) - store_kills} broker kills and {store_kills} store "
        f"kills; {remote / 1e6:.0f} MB were in the store and at most {largest / 1e6:.0f} MB on a broker"
    )


def upgrade(fixture: Fixture, old_binary: Path) -> str:
    store = fixture.store(S3)
    cluster = fixture.cluster(store, 3)
    new_settings = cluster.settings
    cluster.binary, cluster.settings = old_binary, {**BROKER_SETTINGS, "cluster.bootstrap_level": TIER_LEVEL - 1}
    cluster.start()
    cluster.create_topic(TOPIC, PARTITIONS, {"segment.bytes": MIB})
    writer = fixture.writer(cluster, TOPIC, PARTITIONS)
    writer.write(15 * MIB)
    reader = fixture.reader(writer)
    enable = ["topic", "config", TOPIC, "--set=remote.storage.enable=true", f"--set=local.retention.bytes={MIB}"]
    raise_level = ["cluster", "level", "--raise", TIER_LEVEL, "--yes"]

    def await_progress() -> None:
        writer.await_acknowledged(writer.acknowledged + 500)
        reader.read_to(TOPIC, [writer.acknowledged // PARTITIONS] * PARTITIONS)

    writer.submit(3600 * MIB, 3600)
    cluster.binary, cluster.settings = BINARY, new_settings
    for broker in cluster.brokers:
        cluster.stop(broker)
        await_progress()
        cluster.start()
        await_progress()

    rejection = cluster.run(*enable)
    check(rejection.returncode, "tiering was enabled before the feature level was raised")
    check(f"level {TIER_LEVEL}" in rejection.stderr, f"the error does not name the required feature level: {rejection.stderr}")
    wait_for(f"feature level {TIER_LEVEL}", lambda: cluster.run(*raise_level).returncode == 0, 30)
    cluster.command(*enable)
    cluster.await_uploads(TOPIC)
    cluster.kill(1)
    await_progress()
    cluster.start()
    writer.finish()
    check_intact(writer)
    return f"{writer.acknowledged} records were read back after a rolling upgrade and enabling tiering under load"
