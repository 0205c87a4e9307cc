"""A steady, light load that records when each record was sent and acknowledged."""

import threading
import time
from functools import partial
from typing import NamedTuple

from confluent_kafka import (  # type: ignore[import-not-found]
    KafkaError,
    Message,
    Producer,
)

from tests.common.brokers import KAFKA, Cluster
from tests.common.processes import check, wait_for

# A pause is underestimated by at most this interval between records.
PERIOD_S = 0.004


class Acknowledgement(NamedTuple):
    number: int
    sent: float
    received: float


class Load:
    """Writes consecutive numbers to the partitions in turn, without waiting for acknowledgements."""

    def __init__(self, cluster: Cluster, topic: str, partitions: int) -> None:
        self.topic, self.partitions, self.sent = topic, partitions, 0
        self.acknowledgements: list[Acknowledgement] = []
        self.errors: list[KafkaError] = []
        options = {"acks": "all", "linger.ms": 0, "socket.nagle.disable": True, "log_level": 0}
        self.producer = Producer({"bootstrap.servers": cluster.addresses(KAFKA), **options})
        self.closed = threading.Event()
        self.thread = threading.Thread(target=self.send)
        self.thread.start()

    def send(self) -> None:
        due = time.monotonic()
        while not self.closed.is_set():
            now = time.monotonic()
            if now >= due:
                callback = partial(self.on_delivery, self.sent, now)
                self.producer.produce(self.topic, str(self.sent), partition=self.sent % self.partitions, on_delivery=callback)
                self.sent += 1
                due += PERIOD_S
            self.producer.poll(0.001)

    def on_delivery(self, number: int, sent: float, error: KafkaError | None, _: Message) -> None:
        if error:
            self.errors.append(error)
        else:
            self.acknowledgements.append(Acknowledgement(number, sent, time.monotonic()))

    def await_acknowledged(self, count: int) -> None:
        """Waits for the acknowledgements of the first `count` records."""

        def is_done() -> bool:
            check(not self.errors, f"the producer failed: {self.errors[:1]}")
            return sum(one.number < count for one in self.acknowledgements) == count

        wait_for("acknowledgements", is_done, interval_s=0.05)

    def longest_ms(self, start: float, end: float) -> float:
        """Returns the longest latency of the records that were in flight between two past times."""
        self.await_acknowledged(self.sent)
        return round(1000 * max(one.received - one.sent for one in self.acknowledgements if one.sent <= end and one.received >= start), 1)

    def close(self) -> None:
        self.closed.set()
        self.thread.join()
        self.producer.purge()
        self.producer.flush(0)
