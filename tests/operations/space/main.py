"""Seeded rounds with full disks: main.py FIRST COUNT"""

import os
import random
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, closing, suppress
from pathlib import Path

from confluent_kafka import (
    Consumer,
    KafkaError,
    KafkaException,
    Producer,
    TopicPartition,
)

from tests.common import brokers
from tests.common.processes import check, wait_for

BINARY = Path(os.environ["TIMBERLINE"])
MIB, PARTITIONS, RECORD_BYTES = 1 << 20, 3, 60_000
SETTINGS = brokers.STABLE_LEADERS | {
    "storage.journal_bytes": "4MiB",
    "log.housekeeping_interval": "500ms",
    "cluster.replacement_after": "1s",
}


class Cluster(brokers.Cluster):
    def addresses(self, listener):
        """A fourth broker is no seed."""
        return ",".join(super().addresses(listener).split(",")[:3])


def log_start(consumer, partition):
    def query():
        # The client does not retry this call, and leadership may be moving back to a restarted broker.
        with suppress(KafkaException):
            return consumer.get_watermark_offsets(partition, 30)

    return wait_for("the log start", query)[0]


class Round:
    def __init__(self, cluster, rng):
        self.cluster, self.rng, self.acknowledged = cluster, rng, {}
        self.client = {
            "bootstrap.servers": cluster.addresses(brokers.KAFKA),
            "log_level": 0,
        }

    def write(self, topic, count, timeout_s=3):
        """Sends `count` records to each partition, and returns whether all were acknowledged."""
        settings = {
            "message.timeout.ms": timeout_s * 1000,
            "batch.size": 200_000,
            "enable.idempotence": True,
            "max.in.flight": 2,
        }
        producer, before = Producer(self.client | settings), len(self.acknowledged)

        def record(error, message):
            if error is None:
                self.acknowledged[topic, message.partition(), message.offset()] = (
                    message.value()
                )

        for number in range(count * PARTITIONS):
            producer.produce(
                topic,
                os.urandom(RECORD_BYTES),
                partition=number % PARTITIONS,
                on_delivery=record,
            )
        producer.flush(timeout_s + 1)
        producer.purge()
        return len(self.acknowledged) == before + count * PARTITIONS

    def free_bytes(self, broker):
        return shutil.disk_usage(self.cluster.data_dir(broker)).free

    def fill(self):
        def is_full():
            return (
                not self.write("logs", 60)
                and min(map(self.free_bytes, self.cluster.brokers)) < 2 * MIB
            )

        wait_for("full disks", is_full)

    def exhaust(self, broker):
        """Another program takes the last bytes."""
        with suppress(OSError):
            (self.cluster.data_dir(broker) / "other").write_bytes(
                bytes(min(self.free_bytes(broker), 2 * MIB))
            )

    def check_records(self, topic, retained_bytes):
        """Every acknowledged record from the log start on is there, and the log start has spared `retained_bytes`."""
        read, ended = {}, {}
        settings = {
            "group.id": "g",
            "enable.auto.commit": False,
            "enable.partition.eof": True,
            "auto.offset.reset": "earliest",
        }
        with closing(Consumer(self.client | settings)) as consumer:
            consumer.assign(
                [TopicPartition(topic, number, -2) for number in range(PARTITIONS)]
            )

            def poll():
                for message in consumer.consume(100, 0.1):
                    if not message.error():
                        read[topic, message.partition(), message.offset()] = (
                            message.value()
                        )
                    elif message.error().code() == KafkaError._PARTITION_EOF:
                        ended[message.partition()] = message.offset()
                return len(ended) == PARTITIONS

            wait_for(f"the end of {topic}", poll, interval_s=0)
            for number, end in ended.items():
                start = log_start(consumer, TopicPartition(topic, number))
                start = min(start, end - retained_bytes // (RECORD_BYTES + 200))
                due = [
                    key
                    for key in self.acknowledged
                    if key[:2] == (topic, number) and key[2] >= start
                ]
                lost = [key for key in due if read.get(key) != self.acknowledged[key]]
                check(
                    due and not lost,
                    f"{topic}/{number} has lost {lost} of {len(due)} records",
                )

    def run(self):
        cluster, rng = self.cluster, self.rng
        remedy, fault = (
            rng.choice(["retention", "trim", "delete"]),
            rng.choice(["kill", "erase", "kill all"]),
        )
        segment_bytes = MIB if remedy == "retention" else rng.choice([MIB, 64 * MIB])
        lost, exhausted = (
            rng.choice(cluster.brokers),
            rng.sample(cluster.brokers, rng.randrange(4)),
        )
        print(
            f"{len(cluster.brokers)} brokers, exhausted {exhausted}, {fault} ({lost}), {remedy}, {segment_bytes // MIB} MiB segments",
            end=": ",
        )
        cluster.start()
        cluster.create_topic("logs", PARTITIONS, {"segment.bytes": segment_bytes}, 3)
        cluster.create_topic("orders", PARTITIONS, {}, 3)
        check(self.write("orders", 2, 60), "cannot write to empty disks")
        self.fill()
        for broker in exhausted:
            self.exhaust(broker)
        victims = (
            cluster.brokers
            if fault == "kill all" or cluster.binary != BINARY
            else [lost]
        )
        cluster.kill(*victims)
        cluster.binary = BINARY
        for broker in set(victims) - {lost}:
            cluster.launch(broker)
        if fault == "erase":
            shutil.rmtree(cluster.data_dir(lost), ignore_errors=True)
        time.sleep(rng.uniform(0, 3))

        arguments = {
            "retention": ["config", "logs", f"--set=retention.bytes={MIB}", "-y"],
            "trim": ["trim", "logs", "--all", "-y"],
            "delete": ["delete", "logs", "-y"],
        }
        topics = {"orders": 1 << 40} | {
            "retention": {"logs": MIB},
            "trim": {"logs": 0},
            "delete": {},
        }[remedy]

        def has_resumed():
            # A trim covers only the committed records, so records that waited for space need another.
            cluster.run("topic", *arguments[remedy])
            return all(self.write(topic, 1, 8) for topic in topics)

        wait_for("writes without the lost broker", has_resumed, 120)
        cluster.start()
        for topic, retained_bytes in topics.items():
            self.check_records(topic, retained_bytes)


def main(first, count):
    for seed in range(first, first + count):
        rng, began = random.Random(seed), time.monotonic()
        print(f"seed {seed}", end=": ")
        with ExitStack() as stack:
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            cluster = Cluster(
                directory,
                rng.choice([3, 4]),
                Path(os.environ.get("FILL_WITH", BINARY)),
                SETTINGS,
                {},
            )
            for path in map(cluster.data_dir, cluster.brokers):
                path.mkdir()
                subprocess.run(
                    [
                        "mount",
                        "-t",
                        "tmpfs",
                        "-o",
                        f"size={rng.randrange(24, 36)}m",
                        "none",
                        path,
                    ],
                    check=True,
                )
                stack.callback(subprocess.run, ["umount", path], check=True)
            with closing(cluster):
                Round(cluster, rng).run()
        print(f"passed in {time.monotonic() - began:.0f} s")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
