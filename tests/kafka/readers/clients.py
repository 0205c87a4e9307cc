"""Runs the client programs. A program runs one consumer for each `read` command on its standard input, all concurrently:

    ID read ADDRESS TOPIC ISOLATION LIMIT OFFSET,…      one start offset per partition; LIMIT 0 selects the default fetch limits
    ID stop

The consumer uses ID as its client ID. The program prints:

    ID record PARTITION OFFSET TIMESTAMP KEY VALUE      key and value in hexadecimal, or - for null
    ID position PARTITION OFFSET                        on each change, if the client exposes its position
    ID done                                             if the client stops at the end of the log
    ID error MESSAGE
"""

import asyncio
import itertools
import os
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from brokers import JVM_OPTIONS, LAUNCHER, Broker, Processes
from logs import APPENDED_KEY, CODECS, Log

HOME = Path(os.environ["READERS_HOME"])
PYTHON = (sys.executable, "-B", Path(__file__).with_name("reader.py"))
JAVA = ("java", *JVM_OPTIONS, "-Xmx512m", f"-Dlog4j2.configurationFile={LAUNCHER.with_name('log4j2.properties')}")
IDS = itertools.count()


@dataclass(frozen=True)
class Client:
    name: str
    command: tuple[object, ...]
    has_position: bool = False
    native: bool = False  # uses gRPC, so its reference is the Java client
    until_end: bool = False  # exits at the end of the log, and has no fetch limits
    isolated: bool = False  # one process per shape, because a panic would end the reads of other shapes
    codecs: tuple[str, ...] = CODECS


REFERENCE = Client("java", (*JAVA, "-cp", f"{HOME / 'java'}:{os.environ['KAFKA_CLASSPATH']}", "Reader"), has_position=True)
RUST = Client("rust", (os.environ["RUST_READER"],), has_position=True, native=True)
CLIENTS = [
    REFERENCE,
    *(Client(name, (*PYTHON, name), has_position=True) for name in ("librdkafka", "aiokafka", "kafka-python")),
    *(Client(name, (HOME / "go-reader", name), isolated=True) for name in ("franz-go", "kafka-go", "sarama", "sarama-old")),
    Client("kafkajs", ("node", HOME / "node" / "reader.mjs"), codecs=("none", "gzip")),
    RUST,
    Client("cli", (*PYTHON, "cli"), native=True, until_end=True),
]


class Case(NamedTuple):
    offset: int
    isolation: str
    limit: int

    def __str__(self) -> str:
        return f"from {self.offset}, {self.isolation}, " + (f"limit {self.limit}" if self.limit else "default limits")


class Record(NamedTuple):
    offset: int
    timestamp: int
    key: bytes | None
    value: bytes | None

    @property
    def is_marker(self) -> bool:
        return self.key is not None and self.key.startswith(b"\0\0")

    @property
    def is_appended(self) -> bool:
        return self.key == APPENDED_KEY.encode()

    def __str__(self) -> str:
        return f"{self.offset}:{'<marker>' if self.is_marker else (self.key or b'').decode(errors='replace')}"


class Read:
    """One consumer and what it has reported."""

    def __init__(self, client: Client, broker: Broker, log: Log, case: Case) -> None:
        self.client, self.broker, self.log, self.case = client, broker, log, case
        self.id = f"{client.name}-{next(IDS)}"
        self.fetches = broker.fetches[self.id]
        self.records: list[list[Record]] = [[] for _ in log.partitions]
        self.positions = [-1 for _ in log.partitions]
        self.done = False
        self.failure: str | None = None

    def handle(self, event: str, words: list[str]) -> None:
        if event == "record":
            key, value = (None if word == "-" else bytes.fromhex(word) for word in words[3:])
            record, records = Record(int(words[1]), int(words[2]), key, value), self.records[int(words[0])]
            if records and record.offset <= records[-1].offset:
                self.failure = f"received offset {record.offset} after offset {records[-1].offset}"
            records.append(record)
        elif event == "position":
            self.positions[int(words[0])] = int(words[1])
        elif event == "done":
            self.done = True
        else:
            self.failure = " ".join(words)[:300]


class Program:
    def __init__(self, process: asyncio.subprocess.Process, errors: Path) -> None:
        self.process, self.errors = process, errors
        self.reads: dict[str, Read] = {}
        self.listener = asyncio.create_task(self.listen())

    @staticmethod
    async def launch(client: Client, processes: Processes) -> Program:
        name = f"{client.name}-{next(IDS)}"
        return Program(await processes.start(name, *client.command, piped=True), processes.log(name))

    async def listen(self) -> None:
        async for line in self.process.stdout:
            name, *words = line.decode().rstrip("\n").split(" ")
            if (read := self.reads.get(name)) and not read.failure:
                read.handle(words[0], words[1:])
        self.report_exit()

    def report_exit(self) -> None:
        for read in self.reads.values():
            read.failure = read.failure or "the client exited: " + self.errors.read_text().partition("\n")[0]

    def send(self, *words: object) -> None:
        if self.process.stdin.is_closing():
            self.report_exit()
        else:
            self.process.stdin.write(" ".join(map(str, words)).encode() + b"\n")

    def start(self, read: Read) -> None:
        self.reads[read.id] = read
        address = read.broker.grpc_address if read.client.native else read.broker.address
        offsets = ",".join(str(read.case.offset) for _ in read.log.partitions)
        self.send(read.id, "read", address, read.log.topic, read.case.isolation, read.case.limit, offsets)

    def stop(self, read: Read) -> None:
        if self.reads.pop(read.id, None):
            self.send(read.id, "stop")
