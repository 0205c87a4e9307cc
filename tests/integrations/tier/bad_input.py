"""Wrong settings, failing stores and damaged objects. Each must be reported, and no consumer may skip a record."""

import re
import shutil
import signal
import time
from collections.abc import Callable

from clients import Writer
from fixture import (
    MIB,
    PREFIX,
    SESSION_TOKEN,
    TIERED_TOPIC,
    WRONG_SECRET_KEY,
    Fixture,
    await_empty,
    check_deletion,
    check_intact,
    verify_tier,
)
from proxy import Proxy

from tests.common.brokers import Cluster
from tests.common.processes import check, wait_for
from tests.common.stores import ACCESS_KEY, S3, SECRET_KEY

TOPIC = "events"
NOT_LEADER_OR_FOLLOWER, KAFKA_STORAGE_ERROR = 6, 56
SHORT_TIMEOUT = {"tier.timeout": "2s"}
# Longer than the two periods of tier.delete_delay after which an unreferenced object is deleted.
SWEEP_S = 8


def start_with_topic(fixture: Fixture, cluster: Cluster, size: int = 8 * MIB, seed: int = 0) -> Writer:
    cluster.start()
    cluster.create_topic(TOPIC, 1, TIERED_TOPIC)
    writer = fixture.writer(cluster, TOPIC, seed=seed)
    writer.write(size)
    return writer


def await_metric(cluster: Cluster, name: str, value: int) -> None:
    wait_for(f"{name} to be {value}", lambda: all(cluster.metric(broker, name) == value for broker in cluster.processes), 60)


def await_log(cluster: Cluster, pattern: str) -> None:
    def is_logged() -> bool:
        return any(re.search(f"(WARN|ERROR).*({pattern})", cluster.log(broker).read_text()) for broker in cluster.brokers)

    wait_for(f"a warning or error that matches {pattern!r}", is_logged, 60)


def await_upload_error(cluster: Cluster, pattern: str = ".") -> None:
    """Waits until `topic describe` and the metrics report that uploads fail."""

    def is_reported() -> bool:
        tier = cluster.partitions(TOPIC)[0]["tier"]
        return bool(tier and tier["pending_bytes"] and re.search(pattern, tier["error"] or ""))

    wait_for(f"`topic describe` to show an error that matches {pattern!r}", is_reported, 60, 0.5)
    for name in ("upload_lag_bytes", "upload_lag_seconds", "request_errors_total"):
        wait_for(f"timberline_tier_{name} to rise", lambda name=name: cluster.total(f"timberline_tier_{name}"), 30)


def check_unreadable(cluster: Cluster, offset: int, reason: str) -> None:
    """Requires both protocols to report that `offset` cannot be read."""

    def fetch_error() -> int:
        fetched = cluster.fetch(cluster.partitions(TOPIC)[0]["leader"], TOPIC, offset)
        check(fetched.next_offset == offset, f"offset {offset} was readable")
        return 0 if fetched.error == NOT_LEADER_OR_FOLLOWER else fetched.error

    error = wait_for("a fetch to fail", fetch_error, 60)
    check(error == KAFKA_STORAGE_ERROR, f"a fetch failed with error {error} instead of KAFKA_STORAGE_ERROR")
    result = cluster.run("consume", TOPIC, "--from", offset, "--count", 1, "--format", "%o", "--timeout=10s", "--request-timeout=5s")
    check(result.returncode and not result.stdout, f"`consume` from offset {offset} printed {result.stdout!r}")
    if reason == "TIER_UNAVAILABLE":
        # `consume` retries this error until its timeout, and does not print it.
        result = cluster.run("verify", "tier", TOPIC, "--request-timeout=10s")
        # If the request times out during a retry, the error quotes the previous failure without its reason code.
        reason += "|cannot get"
    check(result.returncode and re.search(reason, result.stderr), f"`{result.args[1]}` did not fail with {reason}: {result.stderr}")


def check_local_reads(fixture: Fixture, writer: Writer) -> None:
    """Requires that nothing was evicted, and that all records are readable."""
    tier = writer.cluster.partitions(TOPIC)[0]["tier"]
    check(tier["local_start_offset"] == 0, f"records were evicted without an upload: {tier}")
    fixture.reader(writer).read_to(TOPIC, writer.ends())


def incomplete_credentials(fixture: Fixture) -> str:
    """Every broker has an explicit key, so that a defect cannot make its S3 client look for an instance metadata service."""
    store = fixture.store(S3)
    cluster = fixture.cluster(store, 1)

    def check_rejected(*words: str) -> None:
        cluster.log(1).write_text("")
        cluster.launch(1)
        status = cluster.processes[1].wait(30)
        cluster.close()
        message = cluster.log(1).read_text()
        check(status == 2, f"the broker exited with status {status}: {message}")
        check(all(word in message for word in words), f"the error does not mention {words}: {message}")
        check(SECRET_KEY not in message, f"the error contains the secret key: {message}")

    for name in store.credentials:
        cluster.variables = {other: value for other, value in store.credentials.items() if other != name}
        check_rejected(name)

    file = fixture.directory / "credentials"
    cluster.variables = store.credentials | {"AWS_SECRET_ACCESS_KEY": WRONG_SECRET_KEY}
    cluster.settings["tier.credentials"] = "file"
    check_rejected("credentials_file")
    cluster.settings["tier.credentials_file"] = file
    check_rejected(str(file))
    file.touch(0o600)
    key_line, secret_line = f"aws_access_key_id = {ACCESS_KEY}\n", f"aws_secret_access_key = {SECRET_KEY}\n"
    for text, absent in ((key_line, "aws_secret_access_key"), (secret_line, "aws_access_key_id"), (key_line + SECRET_KEY, "aws_secret")):
        file.write_text(text)
        check_rejected("credentials_file", absent)
    file.write_text(key_line + secret_line)
    file.chmod(0o604)
    check_rejected(str(file), "other users")

    file.chmod(0o600)
    check_intact(start_with_topic(fixture, cluster))
    return "incomplete credentials and a file that others can read fail the start; a valid file overrides the environment"


def wrong_credentials(fixture: Fixture) -> str:
    store = fixture.store(S3)
    cluster = fixture.cluster(store, 1)
    cluster.variables["AWS_SECRET_ACCESS_KEY"] = WRONG_SECRET_KEY
    writer = start_with_topic(fixture, cluster)
    await_metric(cluster, "timberline_tier_available", 0)
    await_log(cluster, "SignatureDoesNotMatch|credentials")
    await_upload_error(cluster, "SignatureDoesNotMatch|credentials")
    check_local_reads(fixture, writer)
    fixture.check_diagnostics()

    cluster.variables = store.credentials
    cluster.restart()
    check_intact(writer)

    # A rejected read must not be mistaken for a missing object.
    cluster.variables = store.credentials | {"AWS_SESSION_TOKEN": SESSION_TOKEN}
    cluster.restart()
    check_unreadable(cluster, 0, "TIER_UNAVAILABLE")
    await_metric(cluster, "timberline_tier_damaged_partitions", 0)
    return "a wrong key and a wrong token are reported; uploads start once the key is corrected"


def missing_bucket(fixture: Fixture) -> str:
    store = fixture.store(S3)
    cluster = fixture.cluster(store, 1, {"tier.url": f"s3://absent/{PREFIX}"})
    writer = start_with_topic(fixture, cluster)
    await_metric(cluster, "timberline_tier_available", 0)
    await_log(cluster, "NoSuchBucket|bucket.*not exist")
    await_upload_error(cluster, "NoSuchBucket|bucket.*not exist")
    check_local_reads(fixture, writer)
    store.ensure_bucket("absent")
    await_metric(cluster, "timberline_tier_available", 1)
    check_intact(writer)
    return "the bucket is reported as missing; uploads start without a restart once it exists"


def slow_store(fixture: Fixture) -> str:
    store = fixture.store(S3)
    proxy = fixture.enter_context(Proxy(store.port))
    cluster = fixture.cluster(store, 1, {"tier.endpoint": proxy.endpoint})
    # Longer than a Kafka fetch waits for the store.
    proxy.delay_s = 0.8
    check_intact(start_with_topic(fixture, cluster, 4 * MIB))
    return "uploads and reads complete with 0.8 s of latency per request"


def full_bucket(fixture: Fixture) -> str:
    store = fixture.store(S3)
    proxy = fixture.enter_context(Proxy(store.port))
    cluster = fixture.cluster(store, 1, {"tier.endpoint": proxy.endpoint} | SHORT_TIMEOUT)
    writer = start_with_topic(fixture, cluster)
    uploaded = cluster.await_uploads(TOPIC)[0]["tier"]["uploaded_offset"]
    proxy.is_full = True
    writer.write(8 * MIB)
    await_upload_error(cluster, "507|StorageFull")
    await_log(cluster, "507|StorageFull")
    tier = cluster.partitions(TOPIC)[0]["tier"]
    check(tier["local_start_offset"] <= tier["uploaded_offset"] == uploaded, f"offset {uploaded} was the last upload: {tier}")
    fixture.reader(writer).read_to(TOPIC, writer.ends())
    proxy.is_full = False
    check_intact(writer)
    return "rejected uploads are reported, both tiers stay readable, and uploads resume"


def survives(fixture: Fixture, store: S3, fail: Callable[[], None], recover: Callable[[], None], seconds: int) -> None:
    """Checks what must keep working between `fail` and `recover`, and that the tier catches up afterwards."""
    cluster = fixture.cluster(store, 3, SHORT_TIMEOUT)
    tiered = start_with_topic(fixture, cluster)
    cluster.create_topic("local", 1, {})
    cluster.create_topic("deleted", 1, TIERED_TOPIC)
    local = fixture.writer(cluster, "local")
    fixture.writer(cluster, "deleted").write(4 * MIB)
    cluster.await_uploads("deleted")
    deleted_prefix = cluster.topic_prefix(PREFIX, "deleted")
    before = cluster.await_uploads(TOPIC)[0]
    # With one leader, the consumer requests both partitions in the same fetch.
    if cluster.partitions("local")[0]["leader"] != before["leader"]:
        cluster.command("partition", "transfer-leader", "local", 0, "--to", before["leader"])

    fail()
    end = time.monotonic() + seconds
    tiered.write(8 * MIB)
    await_metric(cluster, "timberline_tier_available", 0)
    await_upload_error(cluster)
    check_unreadable(cluster, 0, "TIER_UNAVAILABLE")
    reader = fixture.reader(tiered, local)
    while not local.requested or time.monotonic() < end:
        tiered.submit(MIB // 4, 2)
        local.write(MIB // 4, 2)
        reader.read_to("local", local.ends(), stall_s=15)
    check(reader.positions[TOPIC] == [0], f"evicted records were read without the store: {reader.positions}")

    cluster.command("topic", "delete", "deleted", "--yes", timeout_s=15)
    cluster.stop(before["leader"], timeout_s=20)
    cluster.start()
    tiered.write(2 * MIB)
    uploaded = before["tier"]["uploaded_offset"]
    fixture.reader(tiered, start=uploaded).read_to(TOPIC, tiered.ends(), stall_s=15)
    await_metric(cluster, "timberline_tier_damaged_partitions", 0)

    recover()
    await_metric(cluster, "timberline_tier_available", 1)
    reader.read_to(TOPIC, tiered.ends())
    check_intact(tiered)
    await_metric(cluster, "timberline_tier_upload_lag_bytes", 0)
    await_empty(store, deleted_prefix)


def hanging_store(fixture: Fixture) -> str:
    store = fixture.store(S3)
    survives(fixture, store, lambda: store.send_signal(signal.SIGSTOP), lambda: store.send_signal(signal.SIGCONT), 0)
    return "local reads and writes, topic deletion and a restart succeed while the store is paused"


def outage(fixture: Fixture, seconds: int = 20) -> str:
    store = fixture.store(S3)
    survives(fixture, store, store.kill, store.start, seconds)
    return f"local reads and writes, topic deletion and a restart succeed while the store is down for at least {seconds} s"


def hanging_shutdown(fixture: Fixture) -> str:
    store = fixture.store(S3)
    cluster = fixture.cluster(store, 1, {"tier.timeout": "5m"})
    writer = start_with_topic(fixture, cluster)
    cluster.await_uploads(TOPIC)
    store.send_signal(signal.SIGSTOP)
    writer.write(4 * MIB)
    fixture.reader(writer).read_for(3)
    cluster.stop(1, timeout_s=20)
    cluster.launch(1)
    wait_for("the broker to start without the store", cluster.is_healthy, 20)
    store.send_signal(signal.SIGCONT)
    check_intact(writer)
    return "shutdown and startup do not wait for pending store requests"


def keys(store: S3, prefix: str, suffix: str) -> list[str]:
    found = [entry.key for entry in store.objects(prefix) if entry.key.endswith(suffix)]
    check(found, f"the topic has no {suffix} objects")
    return found


def flip_middle_byte(data: bytes) -> bytes:
    middle = len(data) // 2
    return data[:middle] + bytes([data[middle] ^ 0xFF]) + data[middle + 1 :]


def damaged_segments(fixture: Fixture) -> str:
    store = fixture.store(S3)
    cluster = fixture.cluster(store, 1)
    writer = start_with_topic(fixture, cluster, 12 * MIB)
    cluster.await_uploads(TOPIC)
    key, other_key = keys(store, cluster.topic_prefix(PREFIX, TOPIC), ".seg")[2:4]
    original = store.get(key)
    # The replacement for the object, and the options that `verify tier` needs to detect it.
    faults: dict[str, tuple[bytes | None, list[str]]] = {
        "corrupt": (flip_middle_byte(original), ["--deep"]),
        "truncated": (original[: len(original) // 2], []),
        "misplaced": (store.get(other_key), []),
        "missing": (None, []),
    }
    for fault, (replacement, options) in faults.items():
        if replacement is None:
            store.delete(key)
        else:
            store.put(key, replacement)
        cluster.restart()  # empties the cache
        damage = verify_tier(cluster, TOPIC, *options)
        check(len(damage) == 1 and 0 < damage[0]["from"] < damage[0]["to"] < writer.requested, f"{fault} object: verify reported {damage}")
        start, end = damage[0]["from"], damage[0]["to"]
        await_metric(cluster, "timberline_tier_damaged_partitions", 1)

        reader = fixture.reader(writer)
        reader.read_to(TOPIC, [start])
        reader.read_for(3)
        (position,) = reader.positions[TOPIC]
        check(start <= position < end, f"{fault} object with offsets {start} to {end}: the consumer is at {position}")
        check_unreadable(cluster, position, "DATA_DAMAGED")
        fixture.reader(writer, start=end).read_to(TOPIC, writer.ends())

        if fault != "missing":
            store.put(key, original)
            reader.read_to(TOPIC, writer.ends())
            check(not verify_tier(cluster, TOPIC, "--deep"), f"{fault} object: damage is reported after the object was restored")
            await_metric(cluster, "timberline_tier_damaged_partitions", 0)

    cluster.command("topic", "trim", TOPIC, "--before", end, "--yes")
    wait_for("a trim to remove the damage", lambda: not verify_tier(cluster, TOPIC, "--deep"), 30, 1)
    await_metric(cluster, "timberline_tier_damaged_partitions", 0)
    return f"consumers stop at {', '.join(faults)} objects until the object is restored or trimmed"


def damage_before_eviction(fixture: Fixture) -> str:
    store = fixture.store(S3)
    cluster = fixture.cluster(store, 1)
    cluster.start()
    cluster.create_topic(TOPIC, 1, TIERED_TOPIC | {"local.retention.bytes": 1024 * MIB})
    writer = fixture.writer(cluster, TOPIC)
    writer.write(12 * MIB)
    wait_for("eight uploads", lambda: cluster.total("timberline_tier_segments") >= 8)
    missing, truncated = keys(store, cluster.topic_prefix(PREFIX, TOPIC), ".seg")[2:5:2]
    store.delete(missing)
    store.put(truncated, store.get(truncated)[:1000])
    cluster.command("topic", "config", TOPIC, f"--set=local.retention.bytes={MIB}")
    wait_for("eviction", lambda: cluster.local_bytes(1, TOPIC) <= 3 * MIB, interval_s=1)
    cluster.restart()
    check_intact(writer)
    return "missing and truncated objects are uploaded again before their segments are evicted"


def lost_manifest(fixture: Fixture) -> str:
    store = fixture.store(S3)
    cluster = fixture.cluster(store, 1)
    # A page is written for every 256 segments.
    writer = start_with_topic(fixture, cluster, 280 * MIB)
    prefix = cluster.topic_prefix(PREFIX, TOPIC)
    for suffix, is_deleted in ((".root", True), (".page", True), (".root", False)):
        cluster.await_uploads(TOPIC)
        cluster.stop(1)
        for key in keys(store, prefix, suffix):
            if is_deleted:
                store.delete(key)
            else:
                store.put(key, flip_middle_byte(store.get(key)))
        cluster.start()
        fixture.reader(writer).read_to(TOPIC, writer.ends())
        writer.write(3 * MIB)
    time.sleep(SWEEP_S)
    check_intact(writer)
    return "a missing root, a missing page and a corrupt root are rebuilt"


def shared_prefix(fixture: Fixture) -> str:
    store = fixture.store(S3)
    clusters = [fixture.cluster(store, 1) for _ in range(2)]
    writers = [start_with_topic(fixture, cluster, seed=seed) for seed, cluster in enumerate(clusters)]
    for cluster, writer in zip(clusters, writers, strict=True):
        await_log(cluster, "(?i:another|other) cluster")
        await_metric(cluster, "timberline_tier_conflict", 0)
        check_intact(writer)
    check_deletion(clusters[1], store, TOPIC)
    time.sleep(SWEEP_S)
    clusters[0].restart()
    check_intact(writers[0])
    return "both clusters warn, and neither touches the other's objects"


def cloned_cluster(fixture: Fixture) -> str:
    store = fixture.store(S3)
    original, clone = (fixture.cluster(store, 1) for _ in range(2))
    writer = start_with_topic(fixture, original)
    original.await_uploads(TOPIC)
    original.stop(1)
    shutil.copytree(original.data_dir(1), clone.data_dir(1))
    for cluster in (original, clone):
        cluster.launch(1)
    for cluster in (original, clone):
        cluster.start()
        await_metric(cluster, "timberline_tier_conflict", 1)
        await_log(cluster, "copy|clone")

    # Both copies upload different records at the same offsets and in the same Raft term.
    writer.write(6 * MIB)
    original.await_uploads(TOPIC)
    fixture.writer(clone, TOPIC, seed=1).write(6 * MIB)
    time.sleep(SWEEP_S)
    clone.command("topic", "delete", TOPIC, "--yes")
    time.sleep(SWEEP_S)
    clone.stop(1)

    original.restart()
    check_intact(writer)
    await_metric(original, "timberline_tier_conflict", 0)
    check_deletion(original, store, TOPIC)
    return "both copies report the conflict; writes and a topic deletion in the clone do not affect the original"


CASES: dict[str, Callable[[Fixture], str]] = {
    case.__name__.replace("_", "-"): case
    for case in (
        incomplete_credentials,
        wrong_credentials,
        missing_bucket,
        slow_store,
        full_bucket,
        hanging_store,
        hanging_shutdown,
        outage,
        damaged_segments,
        damage_before_eviction,
        lost_manifest,
        shared_prefix,
        cloned_cluster,
    )
}
