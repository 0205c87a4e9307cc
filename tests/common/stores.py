"""The object stores of stores.sh, as processes that a test can kill and restart. MINIO and TARGET must be exported."""

import signal
import subprocess
from abc import ABC, abstractmethod
from pathlib import Path
from typing import NamedTuple
from urllib.parse import quote
from xml.etree import ElementTree

from tests.common.processes import ROOT, environment, free_ports, spawn, wait_for

ACCESS_KEY, SECRET_KEY = "test", "testtest"
BUCKET = "tier"


def shell_function(name: str, *arguments: object) -> list[str]:
    return ["bash", "-c", '. tests/common/stores.sh && "$@"', "bash", name, *map(str, arguments)]


class Object(NamedTuple):
    key: str
    size: int


class Store(ABC):
    def __init__(self, directory: Path) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self.directory, self.log, self.port = directory, directory / "store.log", free_ports()
        self.process: subprocess.Popen[bytes] | None = None
        # The environment of a broker that uses this store.
        self.credentials: dict[str, str] = {}

    @abstractmethod
    def start(self) -> None:
        """Starts the store and waits until it accepts requests."""

    @abstractmethod
    def settings(self, prefix: str) -> dict[str, object]:
        """Returns the broker settings for a tier below `prefix`."""

    @abstractmethod
    def objects(self, prefix: str) -> list[Object]:
        """Lists the objects below the directory `prefix`, oldest first."""

    def send_signal(self, number: signal.Signals) -> None:
        assert self.process
        self.process.send_signal(number)

    def kill(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait()
            self.process = None


class S3(Store):
    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.endpoint = f"http://127.0.0.1:{self.port}"
        self.credentials = {"AWS_ACCESS_KEY_ID": ACCESS_KEY, "AWS_SECRET_ACCESS_KEY": SECRET_KEY}

    def start(self) -> None:
        self.process = spawn(shell_function("serve_s3", self.directory, self.port), self.log, {})
        wait_for("MinIO", lambda: self.ensure_bucket(BUCKET))

    def settings(self, prefix: str) -> dict[str, object]:
        return {"tier.url": f"s3://{BUCKET}/{prefix}", "tier.endpoint": self.endpoint}

    def request(self, path: str, *options: str, body: bytes = b"") -> bytes:
        """Sends a signed request with curl."""
        command, variables = shell_function("s3", path, *options), environment({"AWS_ENDPOINT": self.endpoint})
        result = subprocess.run(command, cwd=ROOT, env=variables, input=body, stdout=subprocess.PIPE, check=False)
        if result.returncode:
            raise ConnectionError(f"curl exited with status {result.returncode} for {path}")
        return result.stdout

    def ensure_bucket(self, bucket: str) -> bool:
        try:
            self.request(bucket, "--head")
        except ConnectionError:
            self.request(bucket, "-X", "PUT")
        return True

    def get(self, key: str) -> bytes:
        return self.request(f"{BUCKET}/{key}")

    def put(self, key: str, body: bytes) -> None:
        self.request(f"{BUCKET}/{key}", "-X", "PUT", "--data-binary", "@-", body=body)

    def delete(self, key: str) -> None:
        self.request(f"{BUCKET}/{key}", "-X", "DELETE")

    def objects(self, prefix: str) -> list[Object]:
        found: list[tuple[str, Object]] = []
        while True:
            # Older versions of curl sign the query as written, so it must be sorted and escaped.
            marker = quote(found[-1][1].key if found else "", safe="")
            page = ElementTree.fromstring(self.request(f"{BUCKET}?marker={marker}&prefix={quote(prefix + '/', safe='')}"))
            for entry in page.iterfind("{*}Contents"):
                modified, key, size = (entry.findtext("{*}" + name, "") for name in ("LastModified", "Key", "Size"))
                found.append((modified, Object(key, int(size))))
            if page.findtext("{*}IsTruncated") != "true":
                return [entry for _, entry in sorted(found)]


class Hdfs(Store):
    def start(self) -> None:
        def starts() -> int:
            return self.log.read_text().splitlines().count("serving") if self.log.exists() else 0

        before = starts()
        self.process = spawn(shell_function("serve_hdfs", self.directory, self.port), self.log, {})
        wait_for("HDFS", lambda: starts() > before, timeout_s=300)

    def settings(self, prefix: str) -> dict[str, object]:
        return {"tier.url": f"hdfs://127.0.0.1:{self.port}/{prefix}"}

    def objects(self, prefix: str) -> list[Object]:
        command = shell_function("hdfs_shell", self.directory, self.port, "-ls", "-R", f"/{prefix}")
        result = subprocess.run(command, cwd=ROOT, env=environment({}), capture_output=True, text=True, check=False)
        if result.returncode and "No such file or directory" not in result.stderr:
            raise ConnectionError(f"cannot list {prefix}: {result.stderr}")
        # The columns are permissions, replication, owner, group, size, date, time and path.
        files = [line.split() for line in result.stdout.splitlines() if line.startswith("-")]
        return [Object(row[7].removeprefix("/"), int(row[4])) for row in sorted(files, key=lambda row: row[5:])]
