"""A steady producer, and a consumer that checks that each acknowledged record arrives once and in order."""

import os
import random
import threading
import time
from collections import Counter
from functools import partial

from confluent_kafka import Consumer, KafkaError, Message, Producer, TopicPartition

from tests.common.processes import check, wait_for
from tests.operations.scale.cluster import Cluster

# Kafka's default batch size.
BATCH_BYTES, RECORD_BYTES = 16 << 10, 4 << 10
# Unacknowledged records of a producer without a rate.
IN_FLIGHT_MAX = 1024


class Load:
    """Writes `rate` bytes per second to randomly chosen `targets`, or as much as possible while it is None."""

    def __init__(self, cluster: Cluster, targets: list[tuple[str, int]], rate: float | None) -> None:
        self.targets, self.rate = targets, rate
        self.latencies: list[float] = []
        self.errors: list[str] = []
        self.sent: Counter[tuple[str, int]] = Counter()
        self.received: Counter[tuple[str, int]] = Counter()
        self.is_producing = self.is_consuming = True
        self.producer = Producer(cluster.client() | {"enable.idempotence": True, "batch.size": BATCH_BYTES + 512, "message.timeout.ms": 120_000})
        settings = {"group.id": "load", "enable.auto.commit": False, "auto.offset.reset": "error", "fetch.min.bytes": 1 << 20}
        self.consumer = Consumer(cluster.client() | settings)
        ends = {topic: cluster.partitions(topic) for topic in dict(targets)}
        self.consumer.assign([TopicPartition(topic, number, ends[topic][number]["high_watermark"]) for topic, number in set(targets)])
        self.threads = [threading.Thread(target=work, daemon=True) for work in (self.produce, self.consume)]
        for thread in self.threads:
            thread.start()

    def acknowledged(self, due: float, error: KafkaError | None, _: Message) -> None:
        # Latency counts from when the record was due, so that a stall is not hidden.
        self.latencies.append(time.monotonic() - due)
        if error:
            self.errors.append(str(error))

    def produce(self) -> None:
        rng, value, due = random.Random(1), os.urandom(RECORD_BYTES), time.monotonic()
        while self.is_producing:
            rate, now = self.rate, time.monotonic()
            if now < due or rate is None and len(self.producer) >= IN_FLIGHT_MAX:
                self.producer.poll(max(due - now, 0.001))
                continue
            topic, number = target = rng.choice(self.targets)
            for _ in range(BATCH_BYTES // RECORD_BYTES):
                self.producer.produce(topic, value, str(self.sent[target]), number, on_delivery=partial(self.acknowledged, due))
                self.sent[target] += 1
            due = due + BATCH_BYTES / rate if rate else now

    def consume(self) -> None:
        while self.is_consuming:
            for message in self.consumer.consume(100, 0.2):
                target = message.topic(), message.partition()
                if message.error():
                    self.errors.append(str(message.error()))
                    continue
                if int(message.key()) != self.received[target]:
                    self.errors.append(f"{target} has record {message.key()} in place of {self.received[target]}")
                self.received[target] = int(message.key()) + 1

    def finish(self) -> None:
        self.is_producing = False
        self.threads[0].join()
        check(self.producer.flush(130) == 0, "records were not acknowledged")
        wait_for("the consumer", lambda: self.errors or self.received == self.sent)
        check(not self.errors, f"{len(self.errors)} client errors: {self.errors[:3]}")

    def close(self) -> None:
        self.is_producing = self.is_consuming = False
        for thread in self.threads:
            thread.join()
        self.consumer.close()
