"""A Kafka producer and consumer. Each value is a function of its partition and offset, so the consumer checks every byte."""

import random
import struct
import threading
import time

from confluent_kafka import (
    Consumer,
    KafkaError,
    Message,
    Producer,
    TopicPartition,
)

from tests.common.brokers import KAFKA, Cluster
from tests.common.processes import TIMEOUT_S, check

RECORD_BYTES = 4000
NOISE = random.Random(0).randbytes(1 << 16)
OPTIONS = {"log_level": 0, "reconnect.backoff.max.ms": 500}


class Writer:
    """An idempotent producer that writes to the partitions in turn from a background thread, and retries indefinitely."""

    def __init__(self, cluster: Cluster, topic: str, partitions: int, seed: int) -> None:
        self.cluster, self.topic, self.partitions, self.seed = cluster, topic, partitions, seed
        self.requested = self.sent = self.acknowledged = 0
        self.bytes_per_second = float("inf")
        self.errors: list[KafkaError] = []
        options = {"enable.idempotence": True, "message.timeout.ms": 0, "batch.size": 200_000, "queue.buffering.max.kbytes": 32_768}
        self.producer = Producer({"bootstrap.servers": cluster.addresses(KAFKA), **OPTIONS, **options})
        self.closed = threading.Event()
        self.thread = threading.Thread(target=self.send_requested)
        self.thread.start()

    def value(self, partition: int, offset: int) -> bytes:
        start = (offset * 31 + partition) % (len(NOISE) - RECORD_BYTES)
        return struct.pack(">iiq", self.seed, partition, offset) + NOISE[start : start + RECORD_BYTES - 16]

    def send_requested(self) -> None:
        due = time.monotonic()
        while not self.closed.is_set():
            now = time.monotonic()
            if self.sent >= self.requested or now < due:
                self.producer.poll(0.01)
                continue
            offset, partition = divmod(self.sent, self.partitions)
            try:
                self.producer.produce(self.topic, self.value(partition, offset), partition=partition, on_delivery=self.on_delivery)
            except BufferError:
                self.producer.poll(0.01)
                continue
            self.sent += 1
            due = max(due, now - 0.1) + RECORD_BYTES / self.bytes_per_second
            self.producer.poll(0)

    def on_delivery(self, error: KafkaError | None, _: Message) -> None:
        if error:
            self.errors.append(error)
        else:
            self.acknowledged += 1

    def submit(self, size: int, seconds: float = 0) -> None:
        """Starts writing `size` more bytes, spread over at least `seconds`."""
        self.bytes_per_second = size / seconds if seconds else float("inf")
        self.requested += size // RECORD_BYTES

    def await_acknowledged(self, records: int) -> None:
        seen, deadline = -1, 0.0
        while self.acknowledged < records:
            if self.acknowledged > seen:
                seen, deadline = self.acknowledged, time.monotonic() + TIMEOUT_S
            self.cluster.check_running()
            check(not self.errors, f"the producer of {self.topic} failed: {self.errors[:1]}")
            check(time.monotonic() < deadline, f"no record of {self.topic} was acknowledged for {TIMEOUT_S} s")
            time.sleep(0.02)

    def flush(self) -> None:
        self.await_acknowledged(self.requested)

    def finish(self) -> None:
        """Cancels most of the submitted records that have not been sent, and flushes the others."""
        self.requested = min(self.requested, self.sent + 100)
        self.flush()

    def write(self, size: int, seconds: float = 0) -> None:
        self.submit(size, seconds)
        self.flush()

    def ends(self) -> list[int]:
        """Returns the end offsets that the partitions have after a flush."""
        return [len(range(partition, self.requested, self.partitions)) for partition in range(self.partitions)]

    def close(self) -> None:
        self.closed.set()
        self.thread.join()
        self.producer.purge()
        self.producer.flush(0)


class Reader:
    """One consumer for the topics of several writers. It fails on a gap, a duplicate, a wrong value or an offset reset."""

    def __init__(self, *writers: Writer, start: int = 0) -> None:
        self.writers = {writer.topic: writer for writer in writers}
        self.positions = {writer.topic: [start] * writer.partitions for writer in writers}
        options = {"group.id": "reader", "enable.auto.commit": False, "auto.offset.reset": "error", "check.crcs": True}
        options |= {"queued.max.messages.kbytes": 8192, "fetch.queue.backoff.ms": 10}
        self.consumer = Consumer({"bootstrap.servers": writers[0].cluster.addresses(KAFKA), **OPTIONS, **options})
        self.consumer.assign([TopicPartition(writer.topic, one, start) for writer in writers for one in range(writer.partitions)])

    def poll(self) -> None:
        for message in self.consumer.consume(500, 0.1):
            check(not message.error(), f"the consumer failed: {message.error()}")
            topic, partition = message.topic(), message.partition()
            expected = self.positions[topic][partition]
            check(message.offset() == expected, f"{topic}/{partition}: expected offset {expected}, got {message.offset()}")
            check(message.value() == self.writers[topic].value(partition, expected), f"{topic}/{partition}: wrong value at {expected}")
            self.positions[topic][partition] += 1

    def read_for(self, seconds: float) -> None:
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            self.poll()

    def read_to(self, topic: str, ends: list[int], stall_s: float = TIMEOUT_S) -> None:
        positions, seen, deadline = self.positions[topic], -1, 0.0
        while any(position < end for position, end in zip(positions, ends, strict=True)):
            if sum(positions) > seen:
                seen, deadline = sum(positions), time.monotonic() + stall_s
            check(time.monotonic() < deadline, f"the consumer of {topic} stalled for {stall_s} s at offsets {positions} of {ends}")
            self.poll()

    def close(self) -> None:
        self.consumer.close()
