"""A stand-in for a managed Kafka service, in front of one broker on loopback."""

import socket
import struct
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from socketserver import StreamRequestHandler, ThreadingTCPServer
from typing import BinaryIO

FETCH, LIST_OFFSETS, METADATA, OFFSET_FETCH, FIND_COORDINATOR, LIST_GROUPS, DESCRIBE_CONFIGS = 1, 2, 3, 9, 10, 16, 32
HANDSHAKE, API_VERSIONS, AUTHENTICATE = 17, 18, 36
AUTHENTICATION_FAILED = 58
# The lowest versions that the mirror supports.
OLDEST = {FETCH: 4, LIST_OFFSETS: 2, METADATA: 4, OFFSET_FETCH: 2, FIND_COORDINATOR: 0, LIST_GROUPS: 0, DESCRIBE_CONFIGS: 1}


def receive(stream: BinaryIO) -> bytes:
    return stream.read(int.from_bytes(stream.read(4), "big"))


def with_length(body: bytes) -> bytes:
    return len(body).to_bytes(4, "big") + body


class Gateway(ThreadingTCPServer):
    """Offers at most `versions`. A token is its expiry in Unix seconds, and ends its session then."""

    daemon_threads = True

    def __init__(self, broker_port: int, versions: Mapping[int, int]) -> None:
        super().__init__(("127.0.0.1", 0), Session)
        self.broker_port, self.versions = broker_port, {AUTHENTICATE: 1, **versions}
        self.address = f"127.0.0.1:{self.server_address[1]}"
        self.logins: list[dict[str, str]] = []

    def rewrite(self, key: int, response: bytes) -> bytes:
        if key == API_VERSIONS:
            ranges = struct.iter_unpack(">hhh", response[10:])
            return response[:10] + b"".join(struct.pack(">hhh", api, low, self.versions.get(api, high)) for api, low, high in ranges)
        broker, own = (b"127.0.0.1" + port.to_bytes(4, "big") for port in (self.broker_port, self.server_address[1]))
        return response.replace(broker, own) if key == METADATA else response


class Session(StreamRequestHandler):
    server: Gateway
    expiry = float("inf")

    def log_in(self, request: bytes) -> bytes:
        fields = dict(field.split("=", 1) for field in request.partition(b"n,,\1")[2].decode().split("\1")[:-2])
        self.server.logins.append(fields)
        self.expiry = float(fields["auth"].removeprefix("Bearer "))
        lifetime_ms = max(0, int(1000 * (self.expiry - time.time())))
        return struct.pack(">hhiq", 0 if lifetime_ms else AUTHENTICATION_FAILED, -1, 0, lifetime_ms)

    def handle(self) -> None:
        with suppress(OSError), socket.create_connection(("127.0.0.1", self.server.broker_port)) as broker, broker.makefile("rb") as responses:
            while (request := receive(self.rfile)) and time.time() < self.expiry:
                key, version, correlation = struct.unpack_from(">hh4s", request)
                assert version <= self.server.versions.get(key, version)
                if key == HANDSHAKE:
                    response = correlation + bytes(6)
                elif key == AUTHENTICATE:
                    response = correlation + self.log_in(request)
                else:
                    broker.sendall(with_length(request))
                    response = self.server.rewrite(key, receive(responses))
                self.wfile.write(with_length(response))


@contextmanager
def gateway(broker_port: int, versions: Mapping[int, int]) -> Iterator[Gateway]:
    with Gateway(broker_port, versions) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()
