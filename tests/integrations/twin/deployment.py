"""One of the three clusters, with its store, its clients and a model of each topic."""

import contextlib
import copy
import os
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from enum import Enum
from pathlib import Path
from typing import Any, NamedTuple

from clients import TIMEOUT_S, Clients, retry, value_of
from confluent_kafka import Message
from history import Configure, History, Kind, Operation, Settings, Trim, Write
from model import Effect, Entry, Partition, Read, ranges
from outage import DirectoryStore

from tests.common.brokers import HTTP, KAFKA, Cluster
from tests.common.processes import Failure, check, http_get, wait_for

BINARY = Path(os.environ["TIMBERLINE"]).resolve()
BACKUP_RETENTION_S = 10
# Short intervals and small preallocations. The election timeout is long, because nine brokers may share two cores.
BROKER_SETTINGS = {
    "log.housekeeping_interval": "300ms",
    "storage.journal_bytes": "8MiB",
    "storage.pool_bytes": "32MiB",
    "cluster.election_timeout": "1s",
    "cluster.heartbeat_interval": "300ms",
    "shutdown.drain_timeout": "100ms",
}
# Points expire and objects are deleted while a batch runs. The cache is small, so that reads reach the store.
STORE_SETTINGS = {"backup.interval": "2s", "backup.retention": f"{BACKUP_RETENTION_S}s", "tier.delete_delay": "3s", "tier.cache": "16MiB"}


class Role(Enum):
    NO_STORE = "no-store"
    BACKUP = "backup"
    TIERED = "tiered"


class TopicFailure(Failure):
    def __init__(self, topic: str, message: object) -> None:
        super().__init__(f"{topic}: {message}")
        self.source_topic = source_of(topic)


class RestorePoint(NamedTuple):
    number: int
    time_ms: int
    partitions: dict[str, Partition]


def source_of(topic: str) -> str:
    """Returns the topic from which a topic was restored, or the topic itself."""
    return topic.partition(".")[0]


@contextlib.contextmanager
def checking(topic: str) -> Iterator[None]:
    try:
        yield
    except Failure as failure:
        raise TopicFailure(topic, failure) from None


class Deployment(contextlib.ExitStack):
    def __init__(self, directory: Path, role: Role, brokers: int, has_backup: bool) -> None:
        super().__init__()
        self.role, self.has_backup = role, has_backup and role != Role.NO_STORE
        self.store = None if role == Role.NO_STORE else DirectoryStore(directory / "store")
        settings = dict(BROKER_SETTINGS)
        if self.store:
            settings |= STORE_SETTINGS | {"tier.url": str(self.store.path), "backup.enable": str(has_backup).lower()}
        self.cluster = Cluster(directory, brokers, BINARY, settings, {})
        self.callback(self.cluster.close)
        self.partitions: dict[str, Partition] = {}
        self.points: dict[int, RestorePoint] = {}

    @property
    def is_in_outage(self) -> bool:
        return self.store is not None and not self.store.is_available

    def start(self, histories: Sequence[History]) -> None:
        self.cluster.start()
        self.clients = self.enter_context(contextlib.closing(Clients(self.cluster.addresses(KAFKA))))
        replicas = len(self.cluster.brokers)
        self.partitions = {history.topic: Partition(self.adapt(history.settings), replicas > 1) for history in histories}
        self.clients.create_topics({topic: partition.settings.topic_config() for topic, partition in self.partitions.items()}, replicas)

    def adapt(self, settings: Settings) -> Settings:
        return settings if self.role == Role.TIERED else replace(settings, is_tiered=False)

    def set_outage(self, replacement: str | None) -> None:
        if self.store and replacement and self.store.is_available:
            self.store.begin_outage(replacement)
        elif self.store and not replacement and not self.store.is_available:
            self.store.end_outage()

    def apply(self, operations: Mapping[str, Operation], trims: Mapping[str, int]) -> None:
        """`trims` has the number of the last record that each trim removes."""
        for topic, operation in operations.items():
            with checking(topic):
                if isinstance(operation, Configure):
                    self.partitions[topic].configure(self.adapt(operation.settings))
                    self.clients.configure(topic, self.partitions[topic].settings.topic_config())
                elif isinstance(operation, Trim) and topic in trims:
                    self.trim(topic, trims[topic])
        for kind in (Kind.WRITE, Kind.COMMIT, Kind.ABORT):
            records = {topic: write.records for topic, write in operations.items() if isinstance(write, Write) and write.kind == kind}
            if records:
                sent_at = time.monotonic()
                for (topic, record), offset in self.clients.write(kind, records).items():
                    with checking(topic):
                        self.partitions[topic].append(Entry(record, offset, sent_at, kind, is_open=kind != Kind.WRITE))

    def trim(self, topic: str, last_record: int) -> None:
        partition = self.partitions[topic]
        before = list(partition.entries)[last_record] + 1
        if partition.settings.deletes:
            self.clients.delete_records(topic, before)
        else:
            self.query("topic", "trim", topic, "--before", before, "--yes")
        partition.trim(before)

    def end_transactions(self) -> None:
        self.clients.end_transactions()
        for partition in self.partitions.values():
            partition.end_transaction()

    def query(self, *arguments: object) -> Any:
        return retry(f"run `{arguments[0]} {arguments[1]}`", lambda: self.cluster.query(*arguments))

    def restart(self, kind: Kind, brokers: Sequence[int]) -> None:
        if kind == Kind.KILL:
            self.cluster.kill(*brokers)
        else:
            for broker in brokers:
                self.cluster.stop(broker)
        for broker in brokers:
            self.cluster.launch(broker)
        # `Cluster.start` also requires a healthy store.
        wait_for("the brokers to be ready", self.is_ready, interval_s=0.05)
        for partition in self.partitions.values():
            partition.note_restart()

    def is_ready(self) -> bool:
        self.cluster.check_running()
        for broker in self.cluster.brokers:
            http_get(self.cluster.port(broker, HTTP), "/readyz")
        return True

    def set_clock(self, offset_s: int, libfaketime: Path) -> None:
        """Restarts the brokers with the new time, because running brokers follow a jump only after five minutes."""
        variables = {"LD_PRELOAD": str(libfaketime), "FAKETIME": f"+{offset_s}", "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
        self.cluster.variables = variables if offset_s else {}
        self.restart(Kind.RESTART, self.cluster.brokers)
        for partition in self.partitions.values():
            partition.retention_pause_max_s = 0

    def take_point(self, step: int, pins: bool) -> None:
        point = self.query("backup", "create", *(["--pin"] if pins else []))
        if pins:
            partitions = {topic: partition.at_restore_point() for topic, partition in self.partitions.items() if not partition.is_restored}
            self.points[step] = RestorePoint(point["number"], point["time_ms"], partitions)

    def restore(self, source: str, point_step: int, step: int) -> None:
        point, topic = self.points[point_step], f"{source}.from-step-{point_step}.in-step-{step}"
        partition = copy.deepcopy(point.partitions[source])
        partition.restored_at, partition.retention_pause_max_s = time.monotonic(), BACKUP_RETENTION_S
        with checking(topic):
            restored = self.query("topic", "restore", source, "--at", f"@{point.time_ms}", "--as", topic)["point"]
            check(restored["number"] == point.number, f"point {restored['number']} was restored instead of point {point.number}")
        self.partitions[topic] = partition

    def delete_restored_topics(self) -> None:
        for topic in [topic for topic, partition in self.partitions.items() if partition.is_restored]:
            self.cluster.command("topic", "delete", topic, "--yes")
            del self.partitions[topic]

    def check_safety(self, topics: Sequence[str]) -> None:
        """Reads the topics and checks the result. During an outage, only the records that must be on the brokers' disks are read."""
        firsts = dict.fromkeys(topics, 0)
        if self.is_in_outage:
            firsts = {topic: first for topic in topics if (first := self.partitions[topic].first_local_offset()) is not None}
        self.read(firsts, is_read_committed=False)
        # A consumer that starts after the last stable offset is not told that it is at the end.
        stable = {topic: first for topic, first in firsts.items() if first <= self.partitions[topic].readable_end(is_read_committed=True)}
        self.read({topic: first for topic, first in stable.items() if self.partitions[topic].has_transactions}, is_read_committed=True)

    def read(self, firsts: Mapping[str, int], is_read_committed: bool) -> None:
        if not firsts:
            return
        wanted = {topic: range(first, self.partitions[topic].readable_end(is_read_committed)) for topic, first in firsts.items()}
        messages, stalled = self.clients.read(wanted, is_read_committed)
        log_starts = self.clients.log_starts(firsts)
        for topic, first in firsts.items():
            offsets = [message.offset() for message in messages[topic]]
            with checking(topic):
                check(topic not in stalled, f"a consumer of {wanted[topic]} stalled for {TIMEOUT_S} s after offsets [{ranges(offsets)}]")
                for message in messages[topic]:
                    self.check_content(topic, message)
                self.partitions[topic].check_safety(Read(first, offsets, is_read_committed, log_starts[topic]))

    def check_content(self, topic: str, message: Message) -> None:
        entry = self.partitions[topic].entries.get(message.offset())
        is_same = entry and (message.key(), message.value()) == (entry.record.key, value_of(source_of(topic), entry.record))
        check(is_same, f"the record at offset {message.offset()} was not written there")

    def converge(self) -> None:
        """Reads each topic until its liveness promises hold. Its last read follows the eviction, and so comes from the store."""
        topics, deadline = list(self.partitions), time.monotonic() + TIMEOUT_S
        while True:
            evictions = {topic: self.pending_eviction(topic) for topic in topics}
            self.check_safety(topics)
            pending = {topic: reason for topic in topics if (reason := self.partitions[topic].pending_cleanup() or evictions[topic])}
            topics = list(pending)
            if not topics:
                return
            if time.monotonic() > deadline:
                raise TopicFailure(topics[0], f"after {TIMEOUT_S} s, {pending[topics[0]]}")
            time.sleep(0.5)

    def pending_eviction(self, topic: str) -> str | None:
        partition = self.partitions[topic]
        required = partition.required_local_start()
        if required <= partition.min_start:
            return None
        status = self.query("topic", "describe", topic)["partitions"][0]
        local_start = (status["tier"] or {}).get("local_start_offset", 0)
        # A follower that closed its last segment after the last entry keeps it until the next one, also as the leader.
        is_uploaded = (status["tier"] or {}).get("uploaded_offset") == status["high_watermark"]
        keeps_last_segment = len(status["replicas"]) > 1 and is_uploaded and status["segments"] == 2
        if max(local_start, status["log_start_offset"] or 0) < required and not keeps_last_segment:
            return f"the offsets below {required} have not been evicted: {status['tier']}"
        partition.effects[Effect.EVICTION] += local_start > status["log_start_offset"]
        return None

    def end_step(self) -> None:
        self.cluster.check_running()
        for partition in self.partitions.values():
            partition.end_step()

    def effects(self) -> Counter[Effect]:
        return sum((partition.effects for partition in self.partitions.values()), Counter())

    def check_logs(self) -> None:
        for broker in self.cluster.brokers:
            check("panicked at" not in self.cluster.log(broker).read_text(), f"{self.cluster.log(broker)} reports a panic")
