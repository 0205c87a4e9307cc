"""Stores data of every feature in a cluster, and reads it back after its brokers have changed their release."""

import itertools
import subprocess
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
    # Access control is off. Releases up to 0.1.5 store the ACL without the flag.
    prepare = ["--prepare"] if "--prepare" in cluster.command("acl", "add", "--help") else []
    cluster.command("acl", "add", phase, "read", "topic:load", *prepare)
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


def await_versions(cluster: Cluster, *binaries: Path) -> None:
    expected = [version_of(binary) for binary in binaries]
    wait_for(f"the versions {expected}", lambda: [broker["version"] for broker in cluster.query("cluster", "brokers")] == expected)


def settings_for(features: set[str], work: Path) -> dict[str, str]:
    settings = STABLE_LEADERS | {"storage.journal_bytes": "16MiB", "log.housekeeping_interval": "1s"}
    if "backup" in features:
        (work / "store").mkdir()
        # On a busy machine, the default pause is too short for a restore point.
        settings |= {"tier.url": f"file://{work}/store", "backup.pause_max": "1s"}
    return settings


def check_load(cluster: Cluster, acknowledged: list[int]) -> None:
    for partition in range(PARTITIONS):
        expected = [str(number) for number in sorted(acknowledged) if number % PARTITIONS == partition]
        check(expected and read(cluster, "load", partition) == expected, f"load/{partition} differs from what was acknowledged")
