"""Kafka clients that outlive a cluster find its replacement at the same addresses. Start it with `run`."""

import os
import shutil
import signal
import sys
import tempfile
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

from confluent_kafka import (
    Consumer,
    KafkaError,
    KafkaException,
    Producer,
    TopicPartition,
)

from tests.common.brokers import KAFKA, STABLE_LEADERS, Cluster
from tests.common.processes import check
from tests.common.stores import S3

BINARY = Path(os.environ["TIMBERLINE"]).resolve()
SETTINGS = STABLE_LEADERS | {"backup.interval": "24h", "storage.journal_bytes": "8MiB", "storage.pool_bytes": "64MiB"}
# Otherwise the old producers create their topic in the new cluster, which is then not empty.
SETTINGS["kafka.auto_create_topics"] = "false"
TOPIC, GROUP, PREFIX = "events", "readers", "backup"
TIMEOUT_S = 30


def options(cluster: Cluster) -> dict[str, object]:
    return {"bootstrap.servers": cluster.addresses(KAFKA), "log_level": 0, "reconnect.backoff.max.ms": 500}


def consumer(cluster: Cluster) -> Consumer:
    return Consumer(options(cluster) | {"group.id": GROUP, "enable.auto.commit": False, "enable.partition.eof": True})


def idempotent(cluster: Cluster) -> Producer:
    return Producer(options(cluster) | {"enable.idempotence": True})


def transactional(cluster: Cluster, name: str) -> Producer:
    producer = Producer(options(cluster) | {"transactional.id": name, "transaction.timeout.ms": 600_000})
    producer.init_transactions(TIMEOUT_S)
    return producer


def send(producer: Producer, value: str) -> None:
    errors: list[KafkaError | None] = []
    producer.produce(TOPIC, value, partition=0, on_delivery=lambda error, _: errors.append(error))
    try:
        check(not producer.flush(TIMEOUT_S), f"{value!r} was neither acknowledged nor rejected")
    except SystemError as error:
        # confluent-kafka wraps a fatal error if it runs a delivery callback while that error is pending.
        raise error.__cause__ or error from None
    if errors[0]:
        raise KafkaException(errors[0])


def begin(cluster: Cluster, producer: Producer, value: str, offset: int) -> None:
    """Begins a transaction with a record and a group offset."""
    producer.begin_transaction()
    send(producer, value)
    with closing(consumer(cluster)) as member:
        producer.send_offsets_to_transaction([TopicPartition(TOPIC, 0, offset)], member.consumer_group_metadata(), TIMEOUT_S)


def commit(cluster: Cluster, producer: Producer, value: str, offset: int) -> None:
    begin(cluster, producer, value, offset)
    producer.commit_transaction(TIMEOUT_S)


def check_committed(cluster: Cluster, expected: list[str], offset: int) -> None:
    values = []
    with closing(consumer(cluster)) as reader:
        (position,) = reader.committed([TopicPartition(TOPIC, 0)], TIMEOUT_S)
        check(position.offset == offset, f"the group is at offset {position.offset} instead of {offset}")
        reader.assign([TopicPartition(TOPIC, 0, 0)])
        while (message := reader.poll(TIMEOUT_S)) is not None and not message.error():
            values.append(message.value().decode())
    check(values == expected, f"the committed records are {values} instead of {expected}")


def rejection(name: str, action: Callable[[], object]) -> str:
    try:
        action()
    except KafkaException as exception:
        error = exception.args[0]
        check(not error.retriable(), f"the {name} got a retriable error: {error}")
        return f"{name}: {error.name()}"
    raise AssertionError(f"the {name} was not fenced")


def outliving_clients(stack: ExitStack, directory: Path) -> str:
    store = S3(directory / "store")
    stack.callback(store.kill)
    store.start()
    cluster = stack.enter_context(closing(Cluster(directory, 3, BINARY, SETTINGS | store.settings(PREFIX), store.credentials)))
    cluster.start()
    cluster.create_topic(TOPIC, 1, {})
    source_prefix = f"{PREFIX}/{cluster.query('cluster', 'info')['cluster_id']}"

    early, idle, interrupted = idempotent(cluster), transactional(cluster, "idle"), transactional(cluster, "interrupted")
    send(early, "idempotent")
    commit(cluster, idle, "committed", 1)
    begin(cluster, interrupted, "open", 2)
    cluster.command("backup", "create")
    late = idempotent(cluster)
    send(late, "lost")

    cluster.close()
    for broker in cluster.brokers:
        shutil.rmtree(cluster.data_dir(broker))
    source_objects = store.objects(source_prefix)
    cluster.start()
    cluster.command("cluster", "restore", cluster.settings["tier.url"], "--force", "--wait")
    check_committed(cluster, ["idempotent", "committed"], 1)

    actions: dict[str, Callable[[], object]] = {
        "idempotent producer": partial(send, early, "fenced"),
        "producer that started after the point": partial(send, late, "fenced"),
        "commit of the open transaction": partial(interrupted.commit_transaction, TIMEOUT_S),
        "new transaction of an old producer": partial(commit, cluster, idle, "fenced", 3),
    }
    rejections = [rejection(name, action) for name, action in actions.items()]
    check_committed(cluster, ["idempotent", "committed"], 1)

    send(idempotent(cluster), "restarted")
    commit(cluster, transactional(cluster, "interrupted"), "repeated", 4)
    check_committed(cluster, ["idempotent", "committed", "restarted", "repeated"], 4)
    cluster.command("backup", "create")
    cluster.command("backup", "verify", "--deep")
    check(store.objects(source_prefix) == source_objects, "the source's objects have changed")
    return "; ".join(rejections)


def main() -> None:
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    directory = Path(tempfile.mkdtemp(prefix="backup-"))
    try:
        with ExitStack() as stack:
            summary = outliving_clients(stack, directory)
    except Exception:
        print(f"FAILED; logs: {directory}", file=sys.stderr)
        raise
    shutil.rmtree(directory)
    print(f"ok: {summary}")


if __name__ == "__main__":
    main()
