"""The Kafka clients of one cluster. All histories share them, and each call covers several topics of one partition."""

import random
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any

from confluent_kafka import (
    OFFSET_BEGINNING,
    Consumer,
    KafkaError,
    KafkaException,
    Message,
    Producer,
    TopicPartition,
)
from confluent_kafka.admin import (
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    NewTopic,
    OffsetSpec,
)
from history import Kind, Record

from tests.common.processes import Failure, check

# The limit for anything that must eventually happen. It is only reached if the test fails.
TIMEOUT_S = 90
NOISE = random.Random(0).randbytes(1 << 16)
OPTIONS = {"log_level": 0, "reconnect.backoff.ms": 20, "reconnect.backoff.max.ms": 200, "retry.backoff.ms": 20, "retry.backoff.max.ms": 200}
PRODUCER_OPTIONS = {"enable.idempotence": True, "batch.size": 200_000, "linger.ms": 5}
CONSUMER_OPTIONS = {
    "group.id": "twin",
    "enable.auto.commit": False,
    "enable.partition.eof": True,
    "auto.offset.reset": "earliest",
    "check.crcs": True,
    "fetch.wait.max.ms": 10,
    "fetch.error.backoff.ms": 50,
    "fetch.queue.backoff.ms": 10,
}


def value_of(topic: str, record: Record) -> bytes | None:
    if record.is_tombstone:
        return None
    start = record.number * 31 % 30_000
    return (f"{record.number}/{topic}/".encode() + NOISE[start : start + record.value_bytes])[: record.value_bytes]


def retry[T](goal: str, call: Callable[[], T]) -> T:
    """Repeats an idempotent request, which may fail while leaders are elected or the store is recovering."""
    deadline = time.monotonic() + TIMEOUT_S
    while True:
        try:
            return call()
        except (KafkaException, Failure) as error:
            check(time.monotonic() < deadline, f"could not {goal} in {TIMEOUT_S} s: {error}")
            time.sleep(0.2)


def results[T](futures: Mapping[Any, Future[T]]) -> dict[Any, T]:
    return {key: future.result() for key, future in futures.items()}


class Clients:
    def __init__(self, addresses: str) -> None:
        options = {"bootstrap.servers": addresses, **OPTIONS}
        self.admin = AdminClient(options)
        self.producers = {Kind.WRITE: Producer(options | PRODUCER_OPTIONS)}
        for kind in (Kind.COMMIT, Kind.ABORT):
            self.producers[kind] = Producer(options | PRODUCER_OPTIONS | {"transactional.id": kind.name, "transaction.timeout.ms": 600_000})
        self.consumers = {
            is_read_committed: Consumer(options | CONSUMER_OPTIONS | {"isolation.level": level})
            for is_read_committed, level in ((False, "read_uncommitted"), (True, "read_committed"))
        }
        self.open_transactions: set[Kind] = set()
        for kind in (Kind.COMMIT, Kind.ABORT):
            self.producers[kind].init_transactions(TIMEOUT_S)

    def close(self) -> None:
        for consumer in self.consumers.values():
            consumer.close()
        for producer in self.producers.values():
            producer.purge()
            producer.flush(0)

    def create_topics(self, configs: Mapping[str, dict[str, str]], replicas: int) -> None:
        results(self.admin.create_topics([NewTopic(topic, 1, replicas, config=config) for topic, config in configs.items()]))
        # A producer otherwise looks up a new topic only once a second.
        for producer in self.producers.values():
            producer.list_topics(timeout=TIMEOUT_S)

    def request[T](self, goal: str, send: Callable[[], Mapping[Any, Future[T]]]) -> dict[Any, T]:
        def attempt() -> dict[Any, T]:
            try:
                return results(send())
            except KafkaException:
                # The admin client does not refresh its cached leaders and epochs after an error.
                self.admin.list_topics(timeout=5)
                raise

        return retry(goal, attempt)

    def configure(self, topic: str, config: Mapping[str, str]) -> None:
        entries = [ConfigEntry(key, value, incremental_operation=AlterConfigOpType.SET) for key, value in config.items()]
        resource = ConfigResource("topic", topic, incremental_configs=entries)
        self.request(f"configure {topic}", lambda: self.admin.incremental_alter_configs([resource]))

    def delete_records(self, topic: str, before: int) -> None:
        self.request(f"trim {topic}", lambda: self.admin.delete_records([TopicPartition(topic, 0, before)]))

    def log_starts(self, topics: Iterable[str]) -> dict[str, int]:
        request = {TopicPartition(topic, 0): OffsetSpec.earliest() for topic in topics}
        response = self.request("list offsets", lambda: self.admin.list_offsets(request, request_timeout=5))
        return {partition.topic: result.offset for partition, result in response.items()}

    def write(self, kind: Kind, records: Mapping[str, Sequence[Record]]) -> dict[tuple[str, Record], int]:
        """Returns the offsets of the records. A transaction stays open until `end_transactions`."""
        producer, errors = self.producers[kind], []
        offsets: dict[tuple[str, Record], int] = {}

        def on_delivery(record: Record, error: KafkaError | None, message: Message) -> None:
            if error:
                errors.append(f"{message.topic()}: {error}")
            else:
                offsets[message.topic(), record] = message.offset()

        if kind != Kind.WRITE:
            producer.begin_transaction()
            self.open_transactions.add(kind)
        for topic, topic_records in records.items():
            for record in topic_records:
                producer.produce(topic, value_of(topic, record), record.key, partition=0, on_delivery=partial(on_delivery, record))
        check(not producer.flush(TIMEOUT_S), f"records were not acknowledged in {TIMEOUT_S} s")
        check(not errors, f"the producer failed: {errors[:1]}")
        return offsets

    def end_transactions(self) -> None:
        if Kind.COMMIT in self.open_transactions:
            self.producers[Kind.COMMIT].commit_transaction(TIMEOUT_S)
        if Kind.ABORT in self.open_transactions:
            self.producers[Kind.ABORT].abort_transaction(TIMEOUT_S)
        self.open_transactions.clear()

    def read(self, offsets: Mapping[str, range], is_read_committed: bool) -> tuple[dict[str, list[Message]], set[str]]:
        """Reads at least these offsets, and on to the end of each topic. Also returns the topics in which the consumer stalled."""
        consumer, unfinished = self.consumers[is_read_committed], set(offsets)
        messages: dict[str, list[Message]] = {topic: [] for topic in offsets}
        consumer.assign([TopicPartition(topic, 0, wanted.start or OFFSET_BEGINNING) for topic, wanted in offsets.items()])
        deadline = time.monotonic() + TIMEOUT_S
        while unfinished and time.monotonic() < deadline:
            for message in consumer.consume(1000, 0.01):
                error = message.error()
                if error and error.code() == KafkaError._PARTITION_EOF:
                    # As in Kafka, a new leader may briefly report an earlier high watermark in fetch responses.
                    if message.offset() >= offsets[message.topic()].stop:
                        unfinished.discard(message.topic())
                elif error:
                    # A broker may not know a restored topic yet.
                    check(error.code() == KafkaError.UNKNOWN_TOPIC_OR_PART, f"the consumer of {message.topic()} failed: {error}")
                elif message.topic() in unfinished:
                    messages[message.topic()].append(message)
        consumer.unassign()
        return messages, unfinished
