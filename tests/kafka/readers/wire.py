"""The Kafka requests that build and inspect logs. Unlike a producer library, they put the same batches on every broker."""

import asyncio
import os
import struct
import time
from collections.abc import AsyncIterator
from contextlib import closing
from typing import Any

from kafka.record.default_records import DefaultRecordBatch
from kafka.record.memory_records import MemoryRecords

TIMEOUT_S = int(os.environ.get("TIMEOUT_S", "90"))
REQUEST_TIMEOUT_MS = 60_000
TRANSACTION_TIMEOUT_MS = 900_000
PRODUCE, FETCH, LIST_OFFSETS, FIND_COORDINATOR, CREATE_TOPICS, DELETE_RECORDS = 0, 1, 2, 10, 19, 21
INIT_PRODUCER_ID, OFFSET_FOR_LEADER_EPOCH, ADD_PARTITIONS_TO_TXN, END_TXN, ALTER_CONFIGS = 22, 23, 24, 26, 33
# The topic, its leader or the coordinator is not ready, or the previous transaction is still ending.
RETRIABLE = {3, 5, 6, 14, 15, 16, 51}
TOPIC_RESOURCE = 2
LATEST, EARLIEST, MAX_TIMESTAMP = -1, -2, -3


async def attempts(goal: str) -> AsyncIterator[None]:
    """Paces a polling loop, and raises an error if the loop does not finish within the timeout."""
    deadline = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline:
        yield
        await asyncio.sleep(0.1)
    raise TimeoutError(f"timed out waiting for {goal}")


def pack(layout: str, *values: Any) -> bytes:
    """Like struct.pack, with `S` for a nullable string."""
    data = b""
    for code, value in zip(layout, values, strict=True):
        if code != "S":
            data += struct.pack(">" + code, value)
        else:
            data += pack("h", -1) if value is None else pack("h", len(value)) + value.encode()
    return data


def one_partition(topic: str, partition: int) -> bytes:
    """Encodes the start of a list of one topic with one partition. Responses repeat it."""
    return pack("iSii", 1, topic, 1, partition)


def pairs(config: dict[str, object]) -> bytes:
    return pack("i", len(config)) + b"".join(pack("SS", name, str(value)) for name, value in config.items())


async def read_frame(reader: asyncio.StreamReader) -> bytes:
    size = await reader.readexactly(4)
    return size + await reader.readexactly(int.from_bytes(size, "big"))


class Endpoint:
    """The Kafka listener of a single-broker cluster."""

    def __init__(self, name: str, port: int) -> None:
        self.name, self.port = name, port

    async def call(self, api: int, version: int, body: bytes, error_at: int) -> bytes:
        """Returns the part of the response after its error code, which is at byte `error_at` of the response body."""
        request = pack("hhiS", api, version, 0, "setup") + body
        async for _ in attempts(f"{self.name} to accept a request with API key {api}"):
            reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
            with closing(writer):
                writer.write(pack("i", len(request)) + request)
                response = (await asyncio.wait_for(read_frame(reader), TIMEOUT_S))[8 + error_at :]
            (error,) = struct.unpack_from(">h", response)
            if error not in RETRIABLE:
                break
        if error:
            raise RuntimeError(f"{self.name}: error {error} for API key {api}: {response[2:200]!r}")
        return response[2:]

    async def await_coordinators(self) -> None:
        for key_type in (0, 1):
            await self.call(FIND_COORDINATOR, 1, pack("Sb", "setup", key_type), 4)

    async def create(self, topic: str, partitions: int, config: dict[str, object]) -> None:
        body = pack("iSihi", 1, topic, partitions, 1, 0) + pairs(config) + pack("i?", REQUEST_TIMEOUT_MS, False)
        await self.call(CREATE_TOPICS, 2, body, 10 + len(topic))

    async def configure(self, topic: str, config: dict[str, object]) -> None:
        await self.call(ALTER_CONFIGS, 1, pack("ibS", 1, TOPIC_RESOURCE, topic) + pairs(config) + pack("?", False), 8)

    async def produce(self, topic: str, partition: int, batch: bytes, transactional_id: str | None) -> int:
        target = one_partition(topic, partition)
        body = pack("Shi", transactional_id, -1, REQUEST_TIMEOUT_MS) + target + pack("i", len(batch)) + batch
        return struct.unpack_from(">q", await self.call(PRODUCE, 7, body, len(target)))[0]

    async def init_producer(self, transactional_id: str) -> tuple[int, int]:
        return struct.unpack(">qh", await self.call(INIT_PRODUCER_ID, 1, pack("Si", transactional_id, TRANSACTION_TIMEOUT_MS), 4))

    async def add_partition(self, transactional_id: str, producer: tuple[int, int], topic: str, partition: int) -> None:
        target = one_partition(topic, partition)
        await self.call(ADD_PARTITIONS_TO_TXN, 1, pack("Sqh", transactional_id, *producer) + target, 4 + len(target))

    async def end_transaction(self, transactional_id: str, producer: tuple[int, int], commit: bool) -> None:
        await self.call(END_TXN, 1, pack("Sqh?", transactional_id, *producer, commit), 4)

    async def trim(self, topic: str, partition: int, offset: int) -> None:
        target = one_partition(topic, partition)
        await self.call(DELETE_RECORDS, 1, target + pack("qi", offset, REQUEST_TIMEOUT_MS), 12 + len(target))

    async def await_offset(self, topic: str, partition: int, which: int, offset: int) -> None:
        target = one_partition(topic, partition)
        async for _ in attempts(f"{topic} to {'end' if which == LATEST else 'start'} at {offset} on {self.name}"):
            response = await self.call(LIST_OFFSETS, 2, pack("ib", -1, 0) + target + pack("q", which), 4 + len(target))
            if struct.unpack(">qq", response)[1] == offset:
                return

    async def list_offset(self, topic: str, timestamp: int, committed: bool) -> tuple[int, int]:
        """Returns the timestamp and offset for partition 0.

        MAX_TIMESTAMP needs version 7, in which lengths are one byte and are incremented, and structures end with a count of tagged fields.
        """
        target = pack("bb", 2, len(topic) + 1) + topic.encode() + pack("bi", 2, 0)
        body = pack("bi?", 0, -1, committed) + target + pack("iqbbb", -1, timestamp, 0, 0, 0)
        return struct.unpack_from(">qq", await self.call(LIST_OFFSETS, 7, body, 5 + len(target)))

    async def epoch_end(self, topic: str, epoch: int) -> tuple[int, int]:
        """Returns the leader epoch and the end offset for partition 0."""
        body = one_partition(topic, 0) + pack("ii", -1, epoch)
        return struct.unpack(">4xiq", await self.call(OFFSET_FOR_LEADER_EPOCH, 2, body, 14 + len(topic)))

    async def batches(self, topic: str, partition: int, offset: int) -> AsyncIterator[DefaultRecordBatch]:
        target = one_partition(topic, partition)
        while True:
            body = pack("iiiibii", -1, 100, 1, 1 << 20, 0, 0, -1) + target + pack("iqqiiS", -1, offset, -1, 1 << 20, 0, "")
            response = await self.call(FETCH, 11, body, 10 + len(target))
            (aborted,) = struct.unpack_from(">24xi", response)
            records = MemoryRecords(response[36 + 16 * max(aborted, 0) :])
            if not records.has_next():
                return
            while (batch := records.next_batch()) is not None:
                offset = max(offset, batch.last_offset) + 1
                yield batch
