"""Requests to one particular broker, which librdkafka's admin client cannot send."""

import io
import socket
import struct
from typing import NamedTuple

LIST_OFFSETS, METADATA, FIND_COORDINATOR, DESCRIBE_PRODUCERS, DESCRIBE_TRANSACTIONS = 2, 3, 10, 61, 65
GROUP, TRANSACTION = 0, 1
TIMEOUT_S = 30


class Partition(NamedTuple):
    leader: int
    replicas: list[int]
    in_sync: list[int]


class Response(io.BytesIO):
    def integer(self, size: int = 4) -> int:
        return int.from_bytes(self.read(size), "big", signed=True)

    def integers(self) -> list[int]:
        return [self.integer() for _ in range(self.integer())]

    def string(self) -> str:
        return self.read(max(self.integer(2), 0)).decode()

    def compact_string(self) -> str:
        """Reads a string that is short enough for a length of one byte."""
        return self.read(self.integer(1) - 1).decode()


def request(port: int, api: int, version: int, body: bytes) -> Response:
    message = struct.pack(">hhih", api, version, 0, 0) + body
    with socket.create_connection(("127.0.0.1", port), TIMEOUT_S) as connection, connection.makefile("rb") as stream:
        connection.sendall(struct.pack(">i", len(message)) + message)
        size = int.from_bytes(stream.read(4), "big")
        if not size:
            raise ConnectionResetError
        return Response(stream.read(size)[4:])


def metadata(port: int) -> tuple[set[int], dict[str, list[Partition]]]:
    """Returns the live brokers and all topics."""
    response = request(port, METADATA, 1, struct.pack(">i", -1))
    brokers = set()
    for _ in range(response.integer()):
        broker, _host, _port, _rack = response.integer(), response.string(), response.integer(), response.string()
        brokers.add(broker)
    response.read(4)  # controller
    topics: dict[str, list[Partition]] = {}
    for _ in range(response.integer()):
        _error, name, _internal = response.integer(2), response.string(), response.integer(1)
        topics[name] = []
        for _ in range(response.integer()):
            response.read(6)  # error code, partition index
            topics[name].append(Partition(response.integer(), response.integers(), response.integers()))
    return brokers, topics


def end_offset(port: int, topic: str) -> int:
    """Returns the high watermark of partition 0, or -1 after an error."""
    body = struct.pack(">iih", -1, 1, len(topic)) + topic.encode() + struct.pack(">iiq", 1, 0, -1)
    response = request(port, LIST_OFFSETS, 1, body)
    response.seek(-8, io.SEEK_END)
    return response.integer(8)


def producer_count(port: int, topic: str) -> int | None:
    """Returns how many producers partition 0 remembers."""
    body = bytes([0, 2, len(topic) + 1]) + topic.encode() + struct.pack(">bibb", 2, 0, 0, 0)
    response = request(port, DESCRIBE_PRODUCERS, 0, body)
    response.read(6)  # tagged fields, throttle time, array length
    response.compact_string()
    response.read(5)  # array length, partition index
    error, _message = response.integer(2), response.read(max(response.integer(1) - 1, 0))
    return None if error else response.integer(1) - 1


def coordinator(port: int, key_type: int, key: str) -> int | None:
    response = request(port, FIND_COORDINATOR, 1, struct.pack(">h", len(key)) + key.encode() + bytes([key_type]))
    _throttle, error, _message = response.integer(), response.integer(2), response.string()
    return None if error else response.integer()


def transaction_state(port: int, transactional_id: str) -> str | None:
    body = bytes([0, 2, len(transactional_id) + 1]) + transactional_id.encode() + bytes([0])
    response = request(port, DESCRIBE_TRANSACTIONS, 0, body)
    response.read(6)  # tagged fields, throttle time, array length
    error, _id = response.integer(2), response.compact_string()
    return None if error else response.compact_string()
