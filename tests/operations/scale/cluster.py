"""A cluster that can grow, and bulk writes with librdkafka."""

import os
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path

from confluent_kafka import Producer

from tests.common import brokers
from tests.common.processes import check, wait_for

BINARY = Path(os.environ["TIMBERLINE"])
KIB, MIB, GIB = 1 << 10, 1 << 20, 1 << 30
BULK_VALUE = os.urandom(64 * KIB)


class Cluster(brokers.Cluster):
    def port(self, broker: int, listener: int) -> int:
        return self.base_port + 4 * (broker - 1) + listener

    def addresses(self, listener: int) -> str:
        """The first three brokers are the seeds."""
        return ",".join(super().addresses(listener).split(",")[:3])

    def client(self) -> dict[str, object]:
        return {"bootstrap.servers": self.addresses(brokers.KAFKA), "log_level": 0, "reconnect.backoff.max.ms": 1000}

    def io_bytes(self, broker: int, counter: str) -> int:
        """Returns a counter of /proc/PID/io."""
        words = Path(f"/proc/{self.processes[broker].pid}/io").read_text().split()
        return int(words[words.index(counter + ":") + 1])

    def write(self, topic: str, records: Iterable[tuple[int, bytes | None, bytes | None]]) -> None:
        """Writes a key and a value to each partition given, and requires all to be acknowledged."""
        errors: list[object] = []
        settings = {
            "enable.idempotence": True,
            "queue.buffering.max.kbytes": 16_384,
            "delivery.report.only.error": True,
            "on_delivery": lambda error, _: errors.append(error),
        }
        producer = Producer(self.client() | settings)
        for partition, key, value in records:
            while True:
                try:
                    producer.produce(topic, value, key, partition)
                    break
                except BufferError:
                    producer.poll(0.005)
        check(producer.flush(120) == 0 and not any(errors), f"cannot write to {topic}: {errors[:3]}")

    def fill(self, topic: str, size: float, partitions: int = 1) -> None:
        """Writes `size` bytes to each partition."""
        count = int(size) // len(BULK_VALUE)
        self.write(topic, ((number, None, BULK_VALUE) for number in range(partitions) for _ in range(count)))

    def place(self, topic: str, broker: int) -> None:
        """Puts the only replica of each partition on one broker."""
        for partition in self.partitions(topic):
            if partition["replicas"] != [broker]:
                self.command("partition", "move", topic, partition["partition"], "--to", broker)
        wait_for("the placement", lambda: not self.operations())

    def operations(self) -> list[dict]:
        return list(self.query("broker", "operations", "--running"))


@contextmanager
def started(size: int, settings: Mapping[str, object]) -> Iterator[Cluster]:
    with (
        tempfile.TemporaryDirectory(prefix="timberline-scale-") as directory,
        closing(Cluster(Path(directory), size, BINARY, brokers.STABLE_LEADERS | dict(settings), {})) as cluster,
    ):
        cluster.start()
        yield cluster
