"""The log shapes. To add one, write a function that builds it with the operations in logs.py and tiered.py."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

from logs import Log
from tiered import TieredLog

Builder = Callable[[Any], Awaitable[None]]  # takes a Log, or a TieredLog if its name starts with `tiered`


@dataclass
class Shape:
    name: str
    build: Builder
    offsets: tuple[int, ...]
    limit: int
    short: bool
    restarts: bool

    @property
    def tiered(self) -> bool:
        return self.name.startswith("tiered")


SHAPES: list[Shape] = []


def shape(*offsets: int, limit: int = 1, short: bool = False, restarts: bool = False) -> Callable[[Builder], None]:
    """Registers a shape. Consumers start at the log start offset, at `offsets`, at the last offset and at the end.

    `limit` is the small fetch limit in bytes. `short` includes the shape in the short run, which only starts at the log start offset
    and at the first of `offsets`. `restarts` marks a shape that restarts the brokers, which is built before the others.
    """
    return lambda build: SHAPES.append(Shape(build.__name__.replace("_", "-"), build, offsets, limit, short, restarts))


@shape(1, limit=120)  # inside a batch; the limit falls inside the second batch
async def plain(log: Log) -> None:
    await log.create()
    await log.write("a=1 b=1 c=1", "d=1", "a e=1")
    await log.write("f=1 g=1", codec="gzip")


@shape(3, 6, short=True)  # inside an aborted batch, on its marker
async def transactional_interleaved(log: Log) -> None:
    await log.create()
    await log.write("a=1 b=1", by="p")
    await log.write("c=1 d=1", by="q")
    await log.write("e=1")
    await log.abort("f=1", by="q")
    await log.write("g=1", by="q")
    await log.commit("h=1", by="p")
    await log.abort("i=1", by="p")
    await log.commit(by="q")
    await log.abort("j=1 k=1", by="p")


@shape(3)  # the last stable offset
async def transactional_open(log: Log) -> None:
    await log.create()
    await log.commit("a=1 b=1")
    await log.write("c=1 d=1", by="open")
    await log.abort("e=1")
    await log.write("f=1")


@shape(1, limit=5000, short=True)  # on an abort marker; one large batch fits into a response
async def transactional_large_aborts(log: Log) -> None:
    await log.create(partitions=3)
    for _ in range(4):
        for record, end in ("aborted=" + "x" * 3000, log.abort), ("committed=1", log.commit):
            for partition in range(3):
                await log.write(record, by="p", partition=partition)
            await end()


@shape(3, short=True)  # inside the gap
async def compacted_ends_in_tombstone(log: Log) -> None:
    await log.create(compacted=True)
    await log.write("a=1 b=1", "c=1", "d=1", "d")
    await log.compact()


@shape(2)  # on a removed marker
async def compacted_ends_in_commit(log: Log) -> None:
    await log.create(compacted=True)
    await log.commit("a=1 b=1")
    await log.commit("a=2 c=1")
    await log.compact()


@shape(short=True)
async def compacted_marker_in_middle(log: Log) -> None:
    await log.create(compacted=True)
    await log.commit("a=1 b=1")
    await log.write("c=1")
    await log.compact()


@shape(4)  # inside the removed transaction
async def compacted_ends_in_abort(log: Log) -> None:
    await log.create(compacted=True)
    await log.commit("a=1 b=1")
    await log.abort("a=2 c=1")
    await log.compact()


@shape()
async def compacted_all_deleted(log: Log) -> None:
    await log.create(compacted=True)
    await log.write("a=1 b=1", "a b")
    await log.compact()


@shape(6, 2, short=True)  # in the removed tails of the last and the first batch
async def compacted_batch_tails(log: Log) -> None:
    await log.create(compacted=True)
    await log.write("a=1 b=1 c=1", "b=2", "c=2 d=1 e=1 e")
    await log.compact()


@shape(2)  # in the removed tail of a batch
async def compacted_gzip(log: Log) -> None:
    await log.create(compacted=True)
    await log.write("a=1 b=1 c=1", "a=2 c=2 d=1", "e=1 e d", codec="gzip")
    await log.compact()


@shape()
async def compacted_other_codecs(log: Log) -> None:
    await log.create(compacted=True)
    for codec in "snappy", "lz4", "zstd":
        await log.write(f"a=1 {codec}=1 b=1", codec=codec)
    await log.write("a=2 a b", codec="zstd")
    await log.compact()


@shape(3, short=True)  # on the empty batch
async def compacted_empty_batch_in_middle(log: Log) -> None:
    await log.create(compacted=True)
    await log.write("a=1 b=1", "c=1", "c")
    await log.compact()
    await log.write("d=1", "e=1 f=1")


@shape(2)  # inside the gap, which ends at the last stable offset
async def compacted_before_open_transaction(log: Log) -> None:
    await log.create(compacted=True)
    await log.commit("a=1 b=1", "b")
    await log.compact()
    await log.write("c=1", by="open")


@shape(2, limit=100)  # inside the gap; one batch fits into a response
async def compacted_several_partitions(log: Log) -> None:
    await log.create(partitions=3, compacted=True)
    for partition in range(3):
        await log.write("a=1 b=1", "b", by="p", partition=partition)
    await log.commit()
    await log.compact()
    await log.abort("c=1")
    await log.write("d=1", partition=1)


@shape(2, 7)  # in the removed tail of a batch, in the removed transaction
async def compacted_like_kafka(log: Log) -> None:
    await log.create(compacted=True)
    await log.write("a=1 b=1 c=1")
    await log.commit("c=2 d=1")
    await log.abort("a=2 e=1")
    await log.commit("b")
    await log.compact_with_kafka()


@shape(2, short=True)  # in the gap of a marker
async def mirrored_ends_in_marker(log: Log) -> None:
    await log.create(mirrored=True)
    await log.commit("a=1 b=1")
    await log.commit("c=1 d=1")
    await log.mirror()


@shape(4, short=True)  # between empty batches
async def mirrored_aborts_in_a_row(log: Log) -> None:
    await log.create(mirrored=True)
    await log.commit("a=1")
    await log.mirror()
    for _ in range(3):
        await log.abort("b=1")
        await log.mirror()
    await log.write("c=1")
    await log.mirror()


@shape(4)  # between empty batches
async def mirrored_ends_in_aborts(log: Log) -> None:
    await log.create(mirrored=True)
    await log.write("a=1 b=1")
    await log.mirror()
    for _ in range(3):
        await log.abort("c=1")
        await log.mirror()


@shape()
async def mirrored_starts_above_zero(log: Log) -> None:
    await log.create(mirrored=True)
    await log.write("a=1 b=1", "c=1 d=1 e=1", "f=1")
    await log.trim(3)
    await log.mirror()


@shape(3)  # inside a gap
async def mirrored_compacted_source(log: Log) -> None:
    await log.create(compacted=True, mirrored=True)
    await log.write("a=1 b=1 c=1", "a=2", "a=3 c=2 d=1", "c")
    await log.compact_with_kafka()
    await log.mirror()


@shape(6, short=True)  # on the marker of the aborted transaction in which the log starts
async def trimmed_inside_transaction(log: Log) -> None:
    await log.create()
    await log.write("a=1 b=1")
    await log.abort("c=1", "d=1 e=1 f=1")
    await log.commit("g=1 h=1")
    await log.trim(4)


@shape()
async def trimmed_inside_gap(log: Log) -> None:
    await log.create(compacted=True)
    await log.write("a=1", "b=1 c=1", "b c")
    await log.compact()
    await log.trim(2)


@shape()
async def trimmed_to_end(log: Log) -> None:
    await log.create()
    await log.write("a=1 b=1")
    await log.trim(2)


@shape(4, 5, 7, limit=120)  # at the end of the remote tier, in the segment that is in both tiers, in the local segment
async def tiered_enabled_later(log: TieredLog) -> None:
    await log.create(enabled=False)
    await log.write("a=1 b=1 c=1")
    await log.roll()
    await log.write("d=1 a", codec="gzip")
    await log.roll()
    await log.evict()
    await log.write("e=1 f=1")
    await log.roll()
    await log.upload()
    await log.write("g=1 h=1")


@shape(4, 7, 11, short=True)  # in the second and third segment of the first aborted transaction, at the first local offset
async def tiered_aborts_across_segments(log: TieredLog) -> None:
    await log.create()
    await log.write("a=1 b=1", by="p")
    await log.write("c=1", by="q")
    await log.roll()
    await log.write("d=1 e=1", by="p")  # this segment has no marker
    await log.write("f=1")
    await log.roll()
    await log.commit(by="q")
    await log.abort("g=1", by="p")
    await log.write("h=1", by="p")
    await log.write("i=1", by="q")
    await log.roll()
    await log.abort("j=1", by="q")  # both transactions begin in the remote tier and end in the local one
    await log.commit("k=1", by="p")
    await log.evict()


@shape(3, 5)  # in the aborted transaction, on its marker
async def tiered_completely(log: TieredLog) -> None:
    await log.create()
    await log.commit("a=1")
    await log.write("b=1 c=1", by="p")
    await log.roll()
    await log.abort("d=1")
    await log.roll()
    await log.evict()


@shape(3, 5)  # on the last evicted offset, at the last stable offset
async def tiered_open_transaction(log: TieredLog) -> None:
    await log.create()
    await log.commit("a=1")
    await log.abort("b=1")
    await log.roll()
    await log.write("c=1")
    await log.write("d=1", by="open")
    await log.roll()  # this segment must stay local
    await log.abort("e=1")
    await log.evict()


@shape(7, 6)  # on the marker of the aborted transaction in which the log starts, at the first local offset
async def tiered_trimmed_inside_transaction(log: TieredLog) -> None:
    await log.create()
    await log.write("a=1")
    await log.write("b=1", by="p")
    await log.roll()
    await log.write("c=1 d=1 e=1", by="p")
    await log.write("f=1")
    await log.roll()
    await log.abort("g=1")
    await log.commit("h=1")
    await log.evict()
    await log.trim(3)


@shape(3)  # inside the last evicted batch
async def tiered_trimmed_to_segment(log: TieredLog) -> None:
    await log.create()
    await log.write("a=1 b=1")
    await log.roll()
    await log.write("c=1 d=1")
    await log.roll()
    await log.evict()
    await log.trim(2)
    await log.write("e=1")


@shape(1, 3, limit=5000)  # on abort markers; one large batch fits into a response
async def tiered_several_partitions(log: TieredLog) -> None:
    await log.create(partitions=3)
    for _ in range(2):
        for partition in range(3):
            await log.write("aborted=" + "x" * 3000, by="p", partition=partition)
        await log.roll()
        await log.abort()
    for partition in range(3):
        await log.write("a=1", partition=partition)
    await log.evict()


@shape(2)
async def tiered_unordered_timestamps(log: TieredLog) -> None:
    """The highest timestamp is trimmed, and the highest remaining one is in the middle of the remote tier."""
    await log.create()
    for segment in (9, 2), (1, 7, 3), (5, 4), (6, 0):
        if log.partitions[0]:
            await log.roll()
        for minute in segment:
            log.timestamp = log.first_timestamp + minute * log.batch_interval_ms
            await log.write(f"a{minute}=1 b{minute}=1")
    await log.evict()
    await log.trim(2)


@shape(2, 4, restarts=True)  # at the start of the second and the third epoch
async def tiered_leader_epochs(log: TieredLog) -> None:
    await log.create()
    await log.write("a=1 b=1")
    await log.new_epoch()
    await log.write("c=1 d=1", by="p")
    await log.roll()
    await log.new_epoch()
    await log.abort("e=1")
    await log.roll()
    await log.evict()
    await log.new_epoch()
    await log.write("f=1")
