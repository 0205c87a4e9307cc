"""A Kafka producer that retries, and the check of what it has written."""

import itertools
import threading
import time

from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

PARTITIONS = 6
INTERVAL_S = 0.01
SIZE = 200


class Load:
    """Writes numbered records to every partition, through the clients' Service, for the duration of a `with` block."""

    def __init__(self, release, settings=None):
        self.config = {"bootstrap.servers": release.bootstrap, "log_level": 0} | (settings or {})
        self.acknowledged, self.errors, self.longest_wait_s = {}, [], 0.0
        self.stopping, self.thread = threading.Event(), threading.Thread(target=self.produce)

    def __enter__(self):
        admin = AdminClient(self.config)
        admin.create_topics([NewTopic("load", PARTITIONS, 3)])["load"].result(60)
        self.producer = Producer(self.config | {"enable.idempotence": True})
        self.thread.start()
        return self

    def produce(self):
        for number in itertools.count():
            if self.stopping.wait(INTERVAL_S):
                return
            self.producer.produce("load", f"{number:0{SIZE}}", partition=number % PARTITIONS, on_delivery=self.delivered)
            self.producer.poll(0)

    def delivered(self, error, record):
        if error:
            self.errors.append(error)
        else:
            self.acknowledged[record.partition(), record.offset()] = record.value()
            self.longest_wait_s = max(self.longest_wait_s, record.latency())

    def progresses(self):
        """Whether records are acknowledged within ten seconds."""
        goal, end = len(self.acknowledged) + 10 * PARTITIONS, time.monotonic() + 10
        while len(self.acknowledged) < goal and time.monotonic() < end:
            time.sleep(0.1)
        return len(self.acknowledged) >= goal

    def __exit__(self, kind, *_):
        self.stopping.set()
        self.thread.join()
        if kind is None:
            assert self.producer.flush(60) == 0
            assert self.acknowledged
            assert not self.errors
            assert self.stored() == self.acknowledged

    def stored(self):
        records = {}
        with Consumer(self.config | {"group.id": "check", "enable.partition.eof": True}) as consumer:
            consumer.assign([TopicPartition("load", partition, OFFSET_BEGINNING) for partition in range(PARTITIONS)])
            unfinished = PARTITIONS
            while unfinished:
                record = consumer.poll(60)
                assert record is not None, "the topic cannot be read to its end"
                if record.error():
                    unfinished -= record.error().name() == "_PARTITION_EOF"
                else:
                    records[record.partition(), record.offset()] = record.value()
        return records
