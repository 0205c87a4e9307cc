"""A proxy in front of MinIO that injects the faults and the restrictions of other S3 services. It also counts requests."""

import threading
import time
from collections.abc import Callable
from typing import NamedTuple
from xml.etree import ElementTree

from tests.integrations.tier.interceptor import Interceptor, Request, Response, error

ACCESS_DENIED = error(403, "AccessDenied", "Access Denied")
CHECKSUM_REQUIRED = "Content-MD5 OR x-amz-checksum- HTTP header is required for Put Object requests with Object Lock parameters"


class Call(NamedTuple):
    # One of get, put, list and delete. Every step of a multipart upload is a put, except its abort.
    operation: str
    keys: list[str]

    @staticmethod
    def of(request: Request) -> Call:
        key = request.path[1:].partition("/")[2]
        if request.method == "POST" and "delete" in request.query:
            return Call("delete", [element.text or "" for element in ElementTree.fromstring(request.body).iterfind(".//{*}Key")])
        if request.method in ("GET", "HEAD"):
            return Call("get", [key]) if key else Call("list", [request.query.get("prefix", "")])
        return Call("delete" if request.method == "DELETE" else "put", [key])

    def matches(self, operation: str, suffix: str = "") -> bool:
        return self.operation == operation and any(key.endswith(suffix) for key in self.keys)


class FaultyStore(Interceptor):
    # A broker opens hundreds of connections at once for lookups by time.
    request_queue_size = 1024

    def __init__(self, store_port: int) -> None:
        self.latency_s = 0.0
        # How long the response to a successful write of a pack is withheld.
        self.pack_delay_s = 0.0
        self.is_down = False
        # Uploads fail if the objects that were written through this proxy would exceed this size.
        self.quota_bytes: int | None = None
        # Whether a missing key is reported with status 403, as it is to a client that may not list the bucket.
        self.hides_missing_keys = False
        # Whether uploads need a checksum, as they do on AWS in a bucket with a default Object Lock retention.
        self.requires_checksums = False
        self.is_denied: Callable[[Call], bool] = lambda _: False
        self.calls: list[Call] = []
        self.denied: list[Call] = []
        self.sizes: dict[str, dict[str, int]] = {}
        self.sizes_lock = threading.Lock()
        super().__init__(store_port)

    def deny(self, operation: str, suffix: str = "") -> None:
        """Denies an operation on the keys that end with `suffix`, and allows everything else."""
        self.is_denied = lambda call: call.matches(operation, suffix)

    def allow_all(self) -> None:
        self.is_denied = lambda _: False

    def used_bytes(self) -> int:
        with self.sizes_lock:
            return sum(sum(parts.values()) for parts in self.sizes.values())

    def respond(self, request: Request) -> Response:
        call = Call.of(request)
        self.calls.append(call)
        time.sleep(self.latency_s)
        if rejection := self.rejection(request, call):
            return rejection
        response = self.forward(request)
        if response.status == 404 and call.operation == "get" and self.hides_missing_keys:
            return ACCESS_DENIED
        if response.status < 300:
            self.account(request, call)
            time.sleep(self.pack_delay_s if call.matches("put", ".pack") else 0)
        return response

    def rejection(self, request: Request, call: Call) -> Response | None:
        if self.is_down:
            return error(503, "ServiceUnavailable", "Service is unable to handle request.")
        if self.is_denied(call):
            self.denied.append(call)
            return ACCESS_DENIED
        if request.method != "PUT":
            return None
        if self.requires_checksums and not any(name.startswith(("content-md5", "x-amz-checksum-")) for name in request.headers):
            return error(400, "InvalidRequest", CHECKSUM_REQUIRED)
        quota_bytes = self.quota_bytes
        if quota_bytes is not None and self.used_bytes() + len(request.body) > quota_bytes:
            return error(403, "QuotaExceeded", "The bucket is full.")
        return None

    def account(self, request: Request, call: Call) -> None:
        with self.sizes_lock:
            if request.method == "PUT":
                self.sizes.setdefault(call.keys[0], {})[request.query.get("partNumber", "")] = len(request.body)
            elif call.operation == "delete":
                for key in call.keys:
                    self.sizes.pop(key, None)
