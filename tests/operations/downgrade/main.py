"""An upgrade and a downgrade, broker by broker. Usage: main.py OLD_BINARY NEW_BINARY"""

import itertools
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from confluent_kafka import (
    OFFSET_BEGINNING,
    Consumer,
    KafkaError,
    Producer,
    TopicPartition,
)

from tests.common.brokers import KAFKA, STABLE_LEADERS, Cluster
from tests.common.processes import TIMEOUT_S, check, wait_for

PARTITIONS = 6
LOAD_RECORDS_MAX = 200_000
# The records that fill a few segments of the tiered topic.
TIERED_RECORDS, PADDING = 30, " " * 100_000


def version_of(binary: Path) -> str:
    return subprocess.check_output([binary, "--version"], text=True).split()[1]


def features_of(binary: Path) -> set[str]:
    """Returns the optional features of a release, by the names of their commands. `backup` implies tiered storage."""
    commands = ("queue", "delay", "schema", "backup")
    return {name for name in commands if subprocess.run([binary, name, "--help"], capture_output=True, check=False).returncode == 0}


def read(cluster: Cluster, topic: str, partition: int = 0) -> list[str]:
    """Returns the committed values of a partition."""
    settings = {"group.id": "reader", "enable.auto.commit": False, "enable.partition.eof": True, "check.crcs": True}
    with closing(Consumer(settings | {"bootstrap.servers": cluster.addresses(KAFKA)})) as consumer:
        consumer.assign([TopicPartition(topic, partition, OFFSET_BEGINNING)])
        values = []
        while (message := consumer.poll(TIMEOUT_S)) is not None and not message.error():
            values.append(message.value().decode().rstrip())
    check(message is not None and message.error().code() == KafkaError._PARTITION_EOF, f"{topic}/{partition} was not read to its end")
    return values


@contextmanager
def load(cluster: Cluster) -> Iterator[list[int]]:
    """Produces numbers to the topic `load` until the block ends. Yields the acknowledged ones."""
    producer = Producer({"bootstrap.servers": cluster.addresses(KAFKA), "enable.idempotence": True, "log_level": 0})
    acknowledged: list[int] = []
    errors: list[KafkaError] = []
    stop = threading.Event()

    def run() -> None:
        for number in itertools.takewhile(lambda _: not stop.wait(0.005), range(LOAD_RECORDS_MAX)):
            producer.produce(
                "load",
                str(number),
                partition=number % PARTITIONS,
                on_delivery=lambda error, message: errors.append(error) if error else acknowledged.append(int(message.value())),
            )
            producer.poll(0)

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield acknowledged
    finally:
        stop.set()
        thread.join()
    check(producer.flush(TIMEOUT_S) == 0 and not errors, f"the producer failed: {errors[:1]}")


def produce(cluster: Cluster, topic: str, lines: str, *options: str) -> None:
    result = cluster.run("produce", topic, *options, stdin=lines)
    check(result.returncode == 0, f"producing to {topic} failed: {result.stderr}")


def set_up(cluster: Cluster, features: set[str]) -> None:
    cluster.create_topic("load", PARTITIONS, {})
    cluster.create_topic("compacted", 1, {"cleanup.policy": "compact", "max.compaction.lag.ms": 1000})
    for topic in ("transactional", "jobs", "reminders"):
        cluster.create_topic(topic, 1, {})
    if "backup" in features:
        cluster.create_topic("tiered", 1, {"remote.storage.enable": "true", "segment.bytes": 1 << 20, "local.retention.bytes": 1})
    if "queue" in features:
        cluster.command("queue", "create", "jobs")
    if "delay" in features:
        cluster.command("delay", "enable", "reminders")
    if "schema" in features:
        cluster.command("registry", "enable")


def use_features(cluster: Cluster, features: set[str], phase: str) -> None:
    """Stores something of each kind that is named after the phase."""
    cluster.create_topic(phase, 1, {"retention.ms": 86_400_000})
    producer = Producer({"bootstrap.servers": cluster.addresses(KAFKA), "transactional.id": "writer", "log_level": 0})
    producer.init_transactions(TIMEOUT_S)
    for value, finish in ((phase, producer.commit_transaction), ("aborted", producer.abort_transaction)):
        producer.begin_transaction()
        producer.produce("transactional", value)
        producer.flush(TIMEOUT_S)
        finish(TIMEOUT_S)
    # The group and the queue continue where the previous phase stopped.
    consumed = cluster.command("consume", "transactional", "--group", "billing", "--committed", "--until-end")
    check(consumed.split() == [phase], f"the group read {consumed!r} in the phase {phase}")
    produce(cluster, "compacted", f"{phase}:replaced\n{phase}:{phase}\n", "-K", ":")
    cluster.command("acl", "add", phase, "read", "topic:load")
    produce(cluster, "jobs", phase)
    if "queue" in features:
        job = cluster.command("queue", "work", "jobs", "--count", 1, "--", "cat")
        check(job.split() == [phase], f"the worker got {job!r} in the phase {phase}")
    if "delay" in features:
        produce(cluster, "reminders", phase, "--delay", "10s")
    if "schema" in features:
        schema = cluster.directory / "schema.avsc"
        schema.write_text(f'{{"type": "record", "name": "{phase}", "fields": []}}')
        cluster.command("schema", "register", phase, schema)
    if "backup" in features:
        produce(cluster, "tiered", f"{phase}{PADDING}\n" * TIERED_RECORDS)
        cluster.await_uploads("tiered")
        cluster.command("backup", "create")
    print(f"ok: every feature works {phase}")


def check_features(cluster: Cluster, features: set[str], phases: list[str]) -> None:
    for topic in ("transactional", "jobs"):
        check(read(cluster, topic) == phases, f"{topic} has {read(cluster, topic)}")
    for topic in ("compacted", "reminders") if "delay" in features else ("compacted",):
        wait_for(f"one record of each phase in {topic}", lambda topic=topic: read(cluster, topic) == phases, interval_s=1)
    for kind in ("topic", "acl", *features & {"schema"}):
        listed = cluster.command(kind, "list")
        check(all(phase in listed for phase in phases), f"{kind} list lacks an entry: {listed}")
    if "backup" in features:
        check(read(cluster, "tiered") == [phase for phase in phases for _ in range(TIERED_RECORDS)], "tiered records differ")
        cluster.command("backup", "verify")


def replace(cluster: Cluster, broker: int, binary: Path, *, crashes: bool = False) -> None:
    cluster.command("broker", "can-stop", broker, "--wait")
    if crashes:
        cluster.kill(broker)
    else:
        cluster.stop(broker)
    cluster.binary = binary
    cluster.start()


def await_versions(cluster: Cluster, *binaries: Path) -> None:
    expected = [version_of(binary) for binary in binaries]
    wait_for(f"the versions {expected}", lambda: [broker["version"] for broker in cluster.query("cluster", "brokers")] == expected)


def check_refusal(cluster: Cluster, old: Path, new: Path) -> None:
    """After the level is raised, the earlier release exits, and the directory stays usable."""
    for broker in cluster.brokers:
        replace(cluster, broker, new)
    level = cluster.query("cluster", "level")
    if level["feature_level"] == level["newest"]:
        print("SKIPPED: the refusal: both releases have the same feature levels")
        return
    cluster.command("cluster", "level", "--raise", level["newest"], "--yes")
    # No write follows, so the refusal cannot depend on one.
    identity = cluster.data_dir(3) / "identity"
    wait_for("a new version of the identity file", lambda: identity.read_bytes()[8] > 1, 30)
    cluster.stop(3)
    cluster.binary = old
    cluster.launch(3)
    status = cluster.processes[3].wait(TIMEOUT_S)
    del cluster.processes[3]
    message = cluster.log(3).read_text()[-1500:]
    check(status == 1 and ("feature level" in message or "newer" in message), f"the earlier release exited with {status}: {message}")
    cluster.binary = new
    cluster.start()
    print("ok: the earlier release does not start at a higher level")


def main(old: Path, new: Path, work: Path) -> None:
    features = features_of(old)
    print(f"the earlier release has these optional features: {sorted(features)}")
    settings = STABLE_LEADERS | {"storage.journal_bytes": "16MiB", "log.housekeeping_interval": "1s"}
    if "backup" in features:
        (work / "store").mkdir()
        # On a busy machine, the default pause is too short for a restore point.
        settings |= {"tier.url": f"file://{work}/store", "backup.pause_max": "1s"}
    with closing(Cluster(work, 3, old, settings, {})) as cluster:
        cluster.start()
        level = cluster.query("cluster", "level")["feature_level"]
        set_up(cluster, features)
        with load(cluster) as acknowledged:
            use_features(cluster, features, "before")
            for broker in cluster.brokers:
                replace(cluster, broker, new)
            await_versions(cluster, new, new, new)
            use_features(cluster, features, "upgraded")
            check(cluster.query("cluster", "level")["feature_level"] == level, "the upgrade raised the feature level")
            # A crash is a likely reason for a downgrade.
            replace(cluster, 3, old, crashes=True)
            use_features(cluster, features, "mixed")
            for broker in (2, 1):
                replace(cluster, broker, old)
            await_versions(cluster, old, old, old)
            use_features(cluster, features, "downgraded")

        def check_all() -> None:
            for partition in range(PARTITIONS):
                expected = [str(number) for number in sorted(acknowledged) if number % PARTITIONS == partition]
                check(expected and read(cluster, "load", partition) == expected, f"load/{partition} differs from what was acknowledged")
            check_features(cluster, features, ["before", "upgraded", "mixed", "downgraded"])

        check_all()
        for broker in cluster.brokers:
            cluster.stop(broker)
            cluster.command("verify", "log", cluster.data_dir(broker))
            cluster.start()
        print(f"ok: the earlier release has all {len(acknowledged)} records once and in order, and verifies every directory")
        check_refusal(cluster, old, new)
        check_all()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        main(Path(sys.argv[1]), Path(sys.argv[2]), Path(directory))
