"""Applies the same history to a topic on every broker, and tracks which records Timberline must retain."""

import asyncio
import time
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field

from brokers import Broker, Kafka, Timberline
from kafka.record.default_records import DefaultRecordBatchBuilder
from wire import EARLIEST, LATEST, attempts

CODECS = ("none", "gzip", "snappy", "lz4", "zstd")
KAFKA_SEGMENT_MS = 1_200_000  # Kafka rolls segments by record timestamp, and accepts timestamps up to an hour ahead
APPENDED_KEY = "appended"


@dataclass
class Entry:
    """A record, or a transaction marker if it has no key."""

    key: str | None = None
    tombstone: bool = False
    open: bool = False
    aborted: bool = False
    removed: bool = False  # on Timberline, by compaction or by the mirror


@dataclass
class Producer:
    transactional_id: str
    ids: dict[Broker, tuple[int, int]]
    sequences: Counter[int] = field(default_factory=Counter)
    pending: dict[int, list[Entry]] = field(default_factory=dict)


class Log:
    batch_interval_ms = 0  # minimum difference between the timestamps of consecutive batches

    def __init__(self, topic: str, kafka: Kafka, timberlines: list[Timberline]) -> None:
        self.topic, self.kafka, self.timberlines = topic, kafka, timberlines
        self.start = 0
        self.timestamp = int(time.time() * 1000)
        self.codecs: set[str] = set()
        self.producers: dict[str, Producer] = {}
        self.mirrors: list[asyncio.subprocess.Process] = []
        self.expired = False  # whether compaction has removed tombstones and markers

    async def create(self, partitions: int = 1, compacted: bool = False, mirrored: bool = False) -> None:
        """Creates the topic. A mirrored topic is written to Kafka only, and reaches Timberline through `mirror`."""
        self.partitions: list[list[Entry]] = [[] for _ in range(partitions)]
        self.brokers: list[Broker] = [self.kafka] if mirrored else [self.kafka, *self.timberlines]
        self.config: dict[str, object] = {"cleanup.policy": "compact,delete", "min.cleanable.dirty.ratio": 1} if compacted else {}
        for broker in self.brokers:
            await broker.create(self.topic, partitions, self.config | ({"segment.ms": KAFKA_SEGMENT_MS} if broker is self.kafka else {}))

    def encode(self, records: str, codec: str = "none", producer: tuple[int, int] = (-1, -1), sequence: int = -1) -> bytes:
        builder = DefaultRecordBatchBuilder(2, CODECS.index(codec), sequence >= 0, *producer, sequence, 1 << 20)
        for index, record in enumerate(records.split()):
            key, _, value = record.encode().partition(b"=")
            # The builder only compresses a batch if that makes it smaller.
            builder.append(index, self.timestamp + index, key, value * (1 if codec == "none" else 100) or None, [])
        return bytes(builder.build())

    async def write(self, *batches: str, by: str | None = None, partition: int = 0, codec: str = "none") -> None:
        """Writes batches such as "a=1 b=2 c", where c is a tombstone. `by` names a transactional producer."""
        self.codecs.add(codec)
        log = self.partitions[partition]
        producer = await self.begin(by, partition) if by else None
        for records in batches:
            for broker in self.brokers:
                sender = (producer.ids[broker], producer.sequences[partition]) if producer else ()
                batch = self.encode(records, codec, *sender)
                offset = await broker.produce(self.topic, partition, batch, producer.transactional_id if producer else None)
                assert offset == len(log), f"{self.topic}: {broker.name} wrote at offset {offset} instead of {len(log)}"
            entries = [Entry(record.partition("=")[0], tombstone="=" not in record, open=bool(by)) for record in records.split()]
            log += entries
            self.timestamp += max(len(entries), self.batch_interval_ms)
            if producer:
                producer.sequences[partition] += len(entries)
                producer.pending[partition] += entries

    async def begin(self, by: str, partition: int) -> Producer:
        name = f"{self.topic}-{by}"
        if by not in self.producers:
            self.producers[by] = Producer(name, {broker: await broker.init_producer(name) for broker in self.brokers})
        producer = self.producers[by]
        if partition not in producer.pending:
            producer.pending[partition] = []
            for broker in self.brokers:
                await broker.add_partition(name, producer.ids[broker], self.topic, partition)
        return producer

    async def commit(self, *batches: str, by: str = "p") -> None:
        """Writes the batches, if any, and commits the producer's transaction."""
        await self.write(*batches, by=by)
        await self.end(self.producers[by], commit=True)

    async def abort(self, *batches: str, by: str = "p") -> None:
        """Writes the batches, if any, and aborts the producer's transaction."""
        await self.write(*batches, by=by)
        await self.end(self.producers[by], commit=False)

    async def end(self, producer: Producer, commit: bool) -> None:
        for broker in self.brokers:
            await broker.end_transaction(producer.transactional_id, producer.ids[broker], commit)
        for partition, entries in producer.pending.items():
            self.partitions[partition].append(Entry())
            for entry in entries:
                entry.open, entry.aborted = False, not commit
        producer.pending.clear()
        for broker in self.brokers:
            await self.await_end(broker)

    async def abort_open_on_kafka(self) -> None:
        """Aborts the open transactions on Kafka, as a restore has done on Timberline."""
        self.brokers = [self.kafka]
        for producer in self.producers.values():
            if producer.pending:
                await self.end(producer, commit=False)

    async def await_end(self, broker: Broker) -> None:
        for partition, entries in enumerate(self.partitions):
            await broker.await_offset(self.topic, partition, LATEST, len(entries))

    async def trim(self, offset: int) -> None:
        self.start = offset
        for broker in self.brokers:
            for partition in range(len(self.partitions)):
                await broker.trim(self.topic, partition, offset)

    async def compact(self) -> None:
        """Compacts the whole log on Timberline, including tombstones and markers before the last record. Kafka compacts nothing."""
        self.mark_obsolete(expire=True)
        await asyncio.gather(*(self.clean(broker) for broker in self.timberlines))

    async def compact_with_kafka(self) -> None:
        """Writes a record that starts a new segment on Kafka, then compacts on all brokers. Tombstones and markers remain."""
        self.timestamp += 2 * KAFKA_SEGMENT_MS
        for partition in range(len(self.partitions)):
            await self.write("roll=1", partition=partition)
        self.mark_obsolete(expire=False)
        await asyncio.gather(*(self.clean(broker) for broker in self.brokers))

    def mark_obsolete(self, expire: bool) -> None:
        self.expired = expire
        for entries in self.partitions:
            newest = {entry.key: entry for entry in entries if not entry.aborted}
            last = max((offset for offset, entry in enumerate(entries) if entry.key is not None and not entry.aborted), default=0)
            for offset, entry in enumerate(entries):
                replaced = entry.key is not None and newest.get(entry.key) is not entry
                entry.removed |= replaced or (expire and offset < last and (entry.tombstone or entry.key is None))

    async def clean(self, broker: Broker) -> None:
        """Enables compaction until the broker retains exactly the expected offsets."""
        config = {"delete.retention.ms": 100} if self.expired else {}
        await broker.configure(self.topic, self.config | config | {"max.compaction.lag.ms": 100, "min.cleanable.dirty.ratio": 0})
        for partition, entries in enumerate(self.partitions):
            expected = [offset for offset, entry in enumerate(entries) if offset >= self.start and not entry.removed]
            async for _ in attempts(f"{broker.name} to compact {self.topic} to the offsets {expected}"):
                if await self.retained(broker, partition) == expected:
                    break
        await broker.configure(self.topic, self.config)

    async def retained(self, broker: Broker, partition: int) -> list[int]:
        """Returns the offsets of the records and markers that the shape wrote and the broker still has."""
        batches = [batch async for batch in broker.batches(self.topic, partition, self.start)]
        producers = {producer.ids[broker][0] for producer in self.producers.values() if broker in producer.ids}
        written = [batch for batch in batches if not batch.is_control_batch or batch.producer_id in producers]
        return [record.offset for batch in written for record in batch if record.offset >= self.start]

    async def compact_restored(self, broker: Timberline) -> None:
        """A backup may have a log as it was before its last compaction. Checks the state of such a log, and compacts it again."""
        if not any(entry.removed for entries in self.partitions for entry in entries):
            return
        is_older = False
        for partition, entries in enumerate(self.partitions):
            offsets = await self.retained(broker, partition)
            is_older |= any(entries[offset].removed for offset in offsets)
            expected = self.state(entries, range(self.start, len(entries)))
            assert self.state(entries, offsets) == expected, f"{self.topic}: the restored offsets {offsets} have another state"
        if is_older:
            self.mark_obsolete(self.expired)
            await self.clean(broker)

    @staticmethod
    def state(entries: list[Entry], offsets: Iterable[int]) -> dict[str, int]:
        """Returns the offset of each key's newest committed value."""
        newest = {entries[offset].key: offset for offset in offsets if not entries[offset].aborted}
        return {key: offset for key, offset in newest.items() if key and not entries[offset].tombstone}

    async def mirror(self) -> None:
        """Starts `timberline mirror` unless it is running, and waits until it has caught up."""
        self.mirrors = self.mirrors or [await broker.mirror(self.kafka, self.topic) for broker in self.timberlines]
        for entries in self.partitions:
            for entry in entries:
                entry.removed |= entry.aborted or entry.key is None
        for broker in self.timberlines:
            await self.await_end(broker)
            await broker.await_offset(self.topic, 0, EARLIEST, self.start)

    async def stop_mirrors(self) -> None:
        for process in self.mirrors:
            process.kill()
            await process.wait()

    def readable_end(self, partition: int, isolation: str) -> int:
        entries = self.partitions[partition]
        return next((offset for offset, entry in enumerate(entries) if entry.open and isolation == "read_committed"), len(entries))

    async def append(self, broker: Broker) -> None:
        """Commits open transactions and writes one more record to each partition, on one broker."""
        ends = [len(entries) for entries in self.partitions]
        for producer in self.producers.values():
            if producer.pending:
                await broker.end_transaction(producer.transactional_id, producer.ids[broker], True)
            for partition in producer.pending:
                ends[partition] += 1
                await broker.await_offset(self.topic, partition, LATEST, ends[partition])
        for partition in range(len(ends)):
            await broker.produce(self.topic, partition, self.encode(f"{APPENDED_KEY}=1"), None)
