"""Adds the parts of the XML API of Google Cloud Storage (GCS) that brokers need and fake-gcs-server 1.56.1 lacks.

The emulator itself serves downloads, ranges, HEAD, listings and deletion. The adapter supplies the following, which is therefore tested
only against this file's model of GCS, and not against an independent implementation:

- PUT of an object. The emulator accepts it only with a signed URL, and returns no ETag header. The adapter uses the JSON API instead.
- Multipart uploads, which the emulator lacks. The adapter keeps the parts in memory, and checks their ETags and their minimum size.
- The error codes NoSuchKey and NoSuchBucket. The emulator returns 404 without a code, or 500 for a listing of a missing bucket.
- Authentication. The adapter checks the signature of the bearer token, but none of its claims.
- Permissions, a retention policy and the limit of one write per second to an object name, if a test enables them.

Neither implements the pagination of listings, `start-after`, versioning or soft delete. TLS and OAuth token exchange are not tested.
"""

import base64
import functools
import hashlib
import json
import subprocess
import tempfile
import threading
import time
import uuid
from pathlib import Path
from urllib.parse import quote
from xml.etree import ElementTree

from interceptor import Interceptor, Request, Response, error

PART_BYTES_MIN = 5 << 20


def etag(data: bytes) -> str:
    return f'"{hashlib.md5(data, usedforsecurity=False).hexdigest()}"'


def document(root: str, element: str, text: str) -> Response:
    return Response(200, {"content-type": "application/xml"}, f"<{root}><{element}>{text}</{element}></{root}>".encode())


@functools.cache
def is_signed(token: str, key_file: Path) -> bool:
    """Checks the RS256 signature of a JSON web token."""
    message, _, signature = token.rpartition(".")
    with tempfile.TemporaryDirectory() as directory:
        key_path, signature_path = Path(directory, "key"), Path(directory, "signature")
        key_path.write_text(json.loads(key_file.read_text())["private_key"])
        signature_path.write_bytes(base64.urlsafe_b64decode(signature + "=="))
        command = ["openssl", "dgst", "-sha256", "-prverify", key_path, "-signature", signature_path]
        return subprocess.run(command, input=message.encode(), capture_output=True, check=False).returncode == 0


class Adapter(Interceptor):
    def __init__(self, store_port: int, key_file: Path, reader_key_file: Path | None = None) -> None:
        super().__init__(store_port)
        # The second key is valid only for downloads and listings.
        self.key_file, self.reader_key_file = key_file, reader_key_file
        self.denied_permission = ""
        self.has_retention_policy = self.limits_write_rate = False
        # The parts of each incomplete upload, by their numbers.
        self.uploads: dict[str, dict[int, bytes]] = {}
        self.last_writes: dict[str, float] = {}
        self.lock = threading.Lock()

    def exists(self, bucket: str, key: str = "") -> bool:
        target = f"/storage/v1/b/{bucket}/o/{quote(key, safe='')}" if key else f"/storage/v1/b/{bucket}"
        return self.forward(Request("GET", target, {})).status == 200

    def respond(self, request: Request) -> Response:
        bucket, _, key = request.path[1:].partition("/")
        token = request.headers.get("authorization", "").removeprefix("Bearer ")
        if self.reader_key_file and is_signed(token, self.reader_key_file):
            if request.method not in ("GET", "HEAD"):
                return error(403, "AccessDenied", "Access denied.")
        elif not is_signed(token, self.key_file):
            return error(401, "AuthenticationRequired", "Authentication required.")
        if not self.exists(bucket):
            return error(404, "NoSuchBucket", "The specified bucket does not exist.")
        if rejection := self.reject(request) or self.enforce_policies(request, bucket, key):
            return rejection
        if "uploads" in request.query or "uploadId" in request.query:
            return self.multipart(request, bucket, key)
        if request.method == "PUT":
            return self.put(bucket, key, request.body)
        # The emulator selects its XML API by the Host header.
        response = self.forward(request._replace(headers=request.headers | {"host": f"127.0.0.1:{self.store_port}"}))
        return error(404, "NoSuchKey", "The specified key does not exist.") if response.status == 404 else response

    def enforce_policies(self, request: Request, bucket: str, key: str) -> Response | None:
        is_part = "uploadId" in request.query
        is_write = request.method == "POST" if is_part else request.method in ("PUT", "DELETE")
        is_destructive = is_write and self.exists(bucket, key)
        if request.method in ("GET", "HEAD"):
            permissions = ["storage.objects.get" if key else "storage.objects.list"]
        elif request.method == "DELETE":
            permissions = ["storage.multipartUploads.abort" if is_part else "storage.objects.delete"]
        else:
            permissions = ["storage.objects.create"]
            if is_part or "uploads" in request.query:
                permissions.append("storage.multipartUploads.create")
            if is_destructive:
                permissions.append("storage.objects.delete")
        if self.denied_permission in permissions:
            return error(403, "AccessDenied", "Access denied.")
        if self.has_retention_policy and is_destructive:
            return error(403, "RetentionPolicyNotMet", "The object is subject to the retention policy of the bucket.")
        if self.limits_write_rate and is_write:
            with self.lock:
                if time.monotonic() < self.last_writes.get(key, 0) + 1:
                    return error(429, "SlowDown", "The object exceeded the rate limit for object mutation operations.")
                self.last_writes[key] = time.monotonic()
        return None

    def put(self, bucket: str, key: str, data: bytes) -> Response:
        target = f"/upload/storage/v1/b/{bucket}/o?uploadType=media&name={quote(key, safe='')}"
        response = self.forward(Request("POST", target, {"content-type": "application/octet-stream"}, data))
        return Response(200, {"etag": etag(data)}) if response.status == 200 else response

    def multipart(self, request: Request, bucket: str, key: str) -> Response:
        if "uploads" in request.query:
            upload_id = uuid.uuid4().hex
            self.uploads[upload_id] = {}
            return document("InitiateMultipartUploadResult", "UploadId", upload_id)
        upload_id = request.query["uploadId"]
        if (parts := self.uploads.get(upload_id)) is None:
            return error(404, "NoSuchUpload", "The upload does not exist.")
        if request.method == "PUT":
            parts[int(request.query["partNumber"])] = request.body
            return Response(200, {"etag": etag(request.body)})
        if request.method == "DELETE":
            del self.uploads[upload_id]
            return Response(204, {})

        listed = [(int(part.findtext("PartNumber", "")), part.findtext("ETag")) for part in ElementTree.fromstring(request.body)]
        if listed != sorted(listed) or any(number not in parts or etag(parts[number]) != tag for number, tag in listed):
            return error(400, "InvalidPart", "A part is missing or out of order.")
        if any(len(parts[number]) < PART_BYTES_MIN for number, _ in listed[:-1]):
            return error(400, "EntityTooSmall", "A part is smaller than 5 MiB.")
        response = self.put(bucket, key, b"".join(parts[number] for number, _ in listed))
        if response.status != 200:
            return response
        del self.uploads[upload_id]
        return document("CompleteMultipartUploadResult", "ETag", response.headers["etag"])
