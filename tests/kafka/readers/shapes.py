"""The log shapes. To add one, write a function that builds it with the operations in logs.py."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from logs import Log

Builder = Callable[[Log], Awaitable[None]]


@dataclass
class Shape:
    name: str
    build: Builder
    offsets: tuple[int, ...]
    limit: int
    short: bool


SHAPES: list[Shape] = []


def shape(*offsets: int, limit: int = 1, short: bool = False) -> Callable[[Builder], None]:
    """Registers a shape. Consumers start at the log start offset, at `offsets`, at the last offset and at the end.

    `limit` is the small fetch limit in bytes. `short` includes the shape in the short run, which only starts at the log start offset
    and at the first of `offsets`.
    """
    return lambda build: SHAPES.append(Shape(build.__name__.replace("_", "-"), build, offsets, limit, short))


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
