"""Share consumers in child processes, so that one test can drive any client.

A worker's arguments are BOOTSTRAP GROUP TOPIC implicit|explicit MAX_RECORDS batch_optimized|record_limit. It responds to each line of its
standard input with one line, and closes its consumer at the end of the input:

    poll                            the records of one poll, separated by spaces, as PARTITION,OFFSET,COUNT,TIMESTAMP,KEY,VALUE,HEADER
    commit [PARTITION,OFFSET,TYPE…] acknowledges these records and commits synchronously; responds with `ok` or the error
"""

import os
import select
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Literal, NamedTuple

from confluent_kafka import Producer

from tests.common.processes import Failure, check, environment
from tests.kafka.queues.clusters import LAUNCHER, Cluster

HERE = Path(__file__).resolve().parent
HOME = Path(os.environ["QUEUES_HOME"])
JVM_OPTIONS = ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]
JAVA_LOGGING = f"-Dlog4j2.configurationFile={LAUNCHER.parent / 'log4j2.properties'}"
COMMANDS = {
    "java": ["java", *JVM_OPTIONS, "-Xmx128m", JAVA_LOGGING, "-cp", f"{os.environ['KAFKA_CLASSPATH']}:{HOME}", "Worker"],
    "franz": [str(HOME / "franz-worker")],
    "librdkafka": [sys.executable, "-B", str(HERE / "librdkafka_worker.py")],
}
TIMEOUT_S = 60
# How long a worker must receive nothing before a test concludes that no record is available.
QUIET_S = 1.5
HEADER = "origin"

Acknowledgement = Literal["accept", "release", "reject", "renew"]


class Content(NamedTuple):
    timestamp: int
    # Empty for a null key.
    key: str
    value: str
    header: str


class Delivery(NamedTuple):
    partition: int
    offset: int
    attempt: int
    content: Content


Policy = Callable[[Delivery], Acknowledgement]


def accept(_: Delivery) -> Acknowledgement:
    return "accept"


def release(_: Delivery) -> Acknowledgement:
    return "release"


class Worker:
    def __init__(self, command: list[str], log: Path) -> None:
        self.log = log
        with log.open("ab") as errors:
            self.process = subprocess.Popen(command, env=environment({}), stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors, text=True)

    def request(self, *words: str) -> str:
        assert self.process.stdin and self.process.stdout
        print(*words, file=self.process.stdin, flush=True)
        check(select.select([self.process.stdout], [], [], TIMEOUT_S)[0], f"{words[0]} did not return in {TIMEOUT_S} s; see {self.log}")
        line = self.process.stdout.readline()
        if not line:
            raise Failure(f"the worker exited during {words[0]}: {self.log.read_text()[-1500:]}")
        return line.strip()

    def poll(self) -> list[Delivery]:
        rows = [word.split(",") for word in self.request("poll").split()]
        return [Delivery(int(row[0]), int(row[1]), int(row[2]), Content(int(row[3]), *row[4:])) for row in rows]

    def receive(self) -> list[Delivery]:
        """Polls until there are records."""
        deadline = time.monotonic() + TIMEOUT_S
        while not (deliveries := self.poll()):
            check(time.monotonic() < deadline, f"no records arrived in {TIMEOUT_S} s; see {self.log}")
        return deliveries

    def try_commit(self, deliveries: Iterable[Delivery], policy: Policy = accept) -> str:
        return self.request("commit", *(f"{one.partition},{one.offset},{policy(one)}" for one in deliveries))

    def commit(self, deliveries: Iterable[Delivery], policy: Policy = accept) -> None:
        result = self.try_commit(deliveries, policy)
        check(result == "ok", f"the commit failed: {result}")

    def consume(self, count: int, policy: Policy = accept) -> list[Delivery]:
        """Acknowledges at least `count` deliveries, and returns them."""
        received: list[Delivery] = []
        while len(received) < count:
            try:
                deliveries = self.receive()
            except Failure as failure:
                raise Failure(f"after {len(received)} of {count} deliveries, {failure}") from None
            self.commit(deliveries, policy)
            received += deliveries
        return received

    def expect_nothing(self, seconds: float = QUIET_S) -> None:
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            deliveries = self.poll()
            check(not deliveries, f"unexpected deliveries: {deliveries[:5]}")

    def close(self) -> None:
        self.process.communicate(timeout=TIMEOUT_S)
        check(self.process.returncode == 0, f"the worker exited with status {self.process.returncode}; see {self.log}")

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()


class Queue:
    """A topic and a share group of the same name, for one test."""

    def __init__(self, cluster: Cluster, name: str, client: str, cleanup: ExitStack) -> None:
        self.cluster, self.name, self.client, self.cleanup = cluster, name, client, cleanup
        self.records: list[Content] = []
        self.workers = 0

    def create(self, settings: Mapping[str, object] | None = None, partitions: int = 1) -> None:
        self.cluster.configure_group(self.name, settings or {})
        self.cluster.create_topic(self.name, partitions)

    def produce(self, keys: Iterable[object], codec: str = "none") -> None:
        """Appends one batch to partition 0. The values are compressible, because librdkafka otherwise sends them uncompressed."""
        errors: list[object] = []
        producer = Producer(self.cluster.client_options | {"enable.idempotence": True, "linger.ms": 10_000, "compression.type": codec})
        producer.list_topics(self.name, TIMEOUT_S)
        first_timestamp = int(time.time() * 1000) - 60_000
        for index, key in enumerate(keys):
            offset = len(self.records)
            record = Content(first_timestamp + index, "" if key is None else str(key), f"{codec}-{offset}-{'x' * 40}", f"header-{offset}")
            self.records.append(record)
            options = {"partition": 0, "timestamp": record.timestamp, "headers": {HEADER: record.header}}
            producer.produce(self.name, record.value, record.key or None, on_delivery=lambda error, _: errors.append(error), **options)
        check(producer.flush(TIMEOUT_S) == 0 and not any(errors), f"producing failed: {set(map(str, errors))}")

    def worker(self, client: str | None = None, implicit: bool = False, max_records: int = 500, record_limit: bool = False) -> Worker:
        self.workers += 1
        modes = ["implicit" if implicit else "explicit", str(max_records), "record_limit" if record_limit else "batch_optimized"]
        command = [*COMMANDS[client or self.client], self.cluster.bootstrap, self.name, self.name, *modes]
        worker = Worker(command, self.cluster.directory / f"{self.name}-{self.workers}.log")
        self.cleanup.callback(worker.kill)
        return worker

    def expect(self, deliveries: list[Delivery], attempts: Iterable[tuple[int, int]]) -> None:
        """Checks the content of the deliveries, and that they are exactly these pairs of offset and delivery count."""
        actual, expected = sorted((one.offset, one.attempt) for one in deliveries), sorted(attempts)
        missing, extra = sorted(set(expected) - set(actual)), sorted(set(actual) - set(expected))
        check(actual == expected, f"{len(actual)} deliveries instead of {len(expected)}; missing: {missing[:10]}, unexpected: {extra[:10]}")
        for one in deliveries:
            check(one.content == self.records[one.offset], f"received {one} instead of {self.records[one.offset]}")

    def expect_finished(self) -> None:
        """Checks that a new member receives only a new record. The other members must have been closed."""
        self.produce(["last"])
        worker = self.worker("librdkafka")
        self.expect(worker.consume(1), [(len(self.records) - 1, 1)])
        worker.expect_nothing()
        worker.close()
