"""The clients. Each is a process that appends what it was told to a ledger, and exits on any error, so that it is started again."""

import json
import os
import random
import sys
import time
from collections.abc import Callable
from itertools import count
from typing import Any

from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient

QUIET = {"log_level": 0, "reconnect.backoff.max.ms": 300, "topic.metadata.refresh.interval.ms": 1000}
Note = Callable[..., None]
Settings = dict[str, Any]


def now_ms() -> int:
    return time.time_ns() // 1_000_000


def state_of(partition: int, offset: int) -> tuple[str, str | None]:
    """The pipeline's update of the compacted topic for one input record."""
    return f"{partition}-{offset % 23}", None if offset % 5 == 0 else str(offset)


def transactional(common: Settings, name: str) -> Producer:
    producer = Producer({**common, "transactional.id": name, "transaction.timeout.ms": 20000, "linger.ms": 1})
    producer.init_transactions(30)
    return producer


def writer(common: Settings, run: str, note: Note) -> None:
    """Commits and aborts transactions across partitions. Some stay open for several points."""
    producer = transactional(common, "writer")
    for number in count():
        name, size = f"{run}.{number}", random.randint(2, 6)
        producer.begin_transaction()
        for index in range(size):
            producer.produce("in", f"{name}/{index}/{size}", partition=(number + index) % 3)
        producer.flush(15)
        time.sleep(random.choice([0, 0, 0, 0.02, 0.05]) if number % 60 else 1.5)
        if random.random() < 0.2:
            producer.abort_transaction(15)
        else:
            note("committing", name)
            producer.commit_transaction(15)
            note("committed", name)


def plain(common: Settings, run: str, note: Note) -> None:
    producer = Producer({**common, "enable.idempotence": True, "linger.ms": 1})
    for number in count():
        name = f"{run}.{number}"

        def acknowledged(error: object, record: Any, name: str = name) -> None:
            if not error:
                note("acked", name, record.partition(), record.offset())

        note("sent", name)
        producer.produce("plain", name + "/" + "x" * 900, partition=number % 2, on_delivery=acknowledged)
        producer.produce("purged", name)
        producer.poll(0.02)
        time.sleep(0.01)


def reader(common: Settings, _run: str, note: Note) -> None:
    """Commits offsets, and trims behind them as Kafka Streams does with its repartition topics."""
    consumer = Consumer({**common, "group.id": "reader", "enable.auto.commit": False, "auto.offset.reset": "earliest"})
    consumer.assign([TopicPartition("plain", 0), TopicPartition("plain", 1), TopicPartition("purged", 0)])
    admin = AdminClient(common)
    while True:
        last = {(record.topic(), record.partition()): record.offset() + 1 for record in consumer.consume(500, 0.1) if not record.error()}
        offsets = [TopicPartition(*at, offset) for at, offset in last.items()]
        for item in consumer.commit(offsets=offsets, asynchronous=False) if offsets else []:
            if not item.error and item.topic == "plain":
                note("offset", item.partition, item.offset)
            elif not item.error:
                admin.delete_records([TopicPartition("purged", 0, item.offset)], request_timeout=5)


def pipeline(common: Settings, _run: str, note: Note) -> None:
    """Copies its input exactly once to a plain, a tiered and a compacted topic."""
    producer = transactional(common, "pipeline")
    group = {"group.id": "pipeline", "group.instance.id": "only", "session.timeout.ms": 6000}
    consumer = Consumer({**common, **group, "enable.auto.commit": False, "auto.offset.reset": "earliest"})
    consumer.subscribe(["in"], on_revoke=lambda *_: os._exit(1), on_lost=lambda *_: os._exit(1))
    while True:
        inputs = [(record.partition(), record.offset()) for record in consumer.consume(40, 0.03) if not record.error()]
        offsets = {partition: offset + 1 for partition, offset in inputs}
        while inputs:
            producer.begin_transaction()
            for partition, offset in inputs:
                producer.produce("out", f"{partition}/{offset}", partition=offset % 3)
                producer.produce("cold", f"{partition}/{offset}", partition=offset % 2)
                key, value = state_of(partition, offset)
                producer.produce("state", value, key, partition=partition % 2)
            positions = [TopicPartition("in", *item) for item in offsets.items()]
            producer.send_offsets_to_transaction(positions, consumer.consumer_group_metadata(), 10)
            if random.random() < 0.15:
                producer.flush(10)
                producer.abort_transaction(15)
                continue
            producer.commit_transaction(15)
            for item in offsets.items():
                note("processed", *item)
            break


ROLES = {role.__name__: role for role in (writer, plain, reader, pipeline)}


def main(role: str, servers: str, ledger: str, generation: str) -> None:
    with open(ledger, "a", buffering=1) as log:

        def note(*entry: object) -> None:
            log.write(json.dumps([now_ms(), *entry]) + "\n")

        try:
            ROLES[role]({"bootstrap.servers": servers, **QUIET}, f"{generation}.{os.getpid()}", note)
        except Exception as error:  # noqa: BLE001 (the parent starts the client again)
            print(repr(error), flush=True)
    # Closing a client could wait for a broker that is down.
    os._exit(1)


if __name__ == "__main__":
    main(*sys.argv[1:])
