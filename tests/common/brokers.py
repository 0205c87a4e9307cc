"""Broker processes on loopback. Unlike with `timberline dev`, a broker can restart with another binary, settings or environment."""

import json
import struct
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from tests.common.processes import (
    TIMEOUT_S,
    Failure,
    check,
    environment,
    free_ports,
    http_get,
    spawn,
    wait_for,
)
from tests.common.report import describe
from tests.kafka.scenarios import wire

GRPC, PEER, HTTP, KAFKA = range(4)
FETCH = 1
# The defaults of Kafka's consumers.
FETCH_BYTES, FETCH_WAIT_MS = 1 << 20, 500
# With the default, a busy machine causes elections. Benchmarks and tests of failover omit this.
STABLE_LEADERS = {"cluster.election_timeout": "1s"}

OPEN_CLUSTERS: set[Cluster] = set()


class Fetched(NamedTuple):
    error: int
    next_offset: int


class Cluster:
    """All brokers are seeds. Changes to `binary`, `settings` and `variables` apply to brokers that start afterwards."""

    def __init__(self, directory: Path, size: int, binary: Path, settings: Mapping[str, object], variables: Mapping[str, str]) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self.directory, self.binary, self.settings, self.variables = directory, binary, dict(settings), dict(variables)
        self.brokers, self.base_port = list(range(1, size + 1)), free_ports()
        self.processes: dict[int, subprocess.Popen[bytes]] = {}

    def port(self, broker: int, listener: int) -> int:
        return self.base_port + 10 * (broker - 1) + listener

    def addresses(self, listener: int) -> str:
        return ",".join(f"127.0.0.1:{self.port(broker, listener)}" for broker in self.brokers)

    def data_dir(self, broker: int) -> Path:
        return self.directory / f"data-{broker}"

    def log(self, broker: int) -> Path:
        return self.directory / f"broker-{broker}.log"

    def launch(self, broker: int) -> None:
        """Starts a broker without waiting for it."""
        command = [self.binary, "server", f"--broker-id={broker}", f"--data-dir={self.data_dir(broker)}"]
        for listener, name in enumerate(("grpc", "peer", "http", "kafka")):
            command.append(f"--{name}-listen=127.0.0.1:{self.port(broker, listener)}")
        if len(self.brokers) > 1:
            command.append(f"--seeds={self.addresses(PEER)}")
        command += [f"--set={key}={value}" for key, value in self.settings.items()]
        OPEN_CLUSTERS.add(self)
        self.processes[broker] = spawn(command, self.log(broker), self.variables)

    def start(self) -> None:
        """Starts the brokers that are not running, and waits until the cluster is healthy."""
        for broker in self.brokers:
            if broker not in self.processes:
                self.launch(broker)
        wait_for("a healthy cluster", self.is_healthy)

    def check_running(self) -> None:
        for broker, process in self.processes.items():
            if process.poll() is not None:
                raise Failure(f"broker {broker} exited with status {process.returncode}: {self.log(broker).read_text()[-500:]}")

    def is_healthy(self) -> bool:
        self.check_running()
        for broker in self.brokers:
            http_get(self.port(broker, HTTP), "/readyz")
        return self.run("cluster", "health").returncode == 0

    def kill(self, *brokers: int) -> None:
        for broker in brokers:
            self.processes[broker].kill()
        for broker in brokers:
            self.processes.pop(broker).wait()

    def stop(self, broker: int, timeout_s: float = 60) -> None:
        """Requests a clean shutdown, and requires it to succeed."""
        process = self.processes[broker]
        process.terminate()
        wait_for(f"broker {broker} to shut down", lambda: process.poll() is not None, timeout_s, 0.02)
        del self.processes[broker]
        check(process.returncode == 0, f"broker {broker} shut down with status {process.returncode}")

    def restart(self) -> None:
        """Restarts one broker at a time."""
        for broker in self.brokers:
            self.stop(broker)
            self.start()

    def failure_report(self) -> str:
        return "".join(describe(self.binary, self.log(broker)) for broker in self.brokers if self.log(broker).exists())

    def close(self) -> None:
        """Kills the brokers. If an exception has led here, describes them first."""
        try:
            if self in OPEN_CLUSTERS and isinstance(sys.exc_info()[1], Exception):
                print(self.failure_report(), file=sys.stderr)
        finally:
            OPEN_CLUSTERS.discard(self)
            self.kill(*self.processes)

    def run(self, *arguments: object, timeout_s: float = TIMEOUT_S, stdin: str = "") -> subprocess.CompletedProcess[str]:
        """Runs a command of the CLI with the brokers' environment. Its error output is also appended to commands.log."""
        words, variables = [str(word) for word in arguments], environment(self.variables | {"TIMBERLINE_BOOTSTRAP": self.addresses(GRPC)})
        command = [str(self.binary), *words]
        result = subprocess.run(command, env=variables, input=stdin, capture_output=True, text=True, timeout=timeout_s, check=False)
        if result.stderr:
            with (self.directory / "commands.log").open("a") as log:
                log.write(f"$ timberline {' '.join(words)}\n{result.stderr}")
        return result

    def command(self, *arguments: object, timeout_s: float = TIMEOUT_S) -> str:
        """Runs a command that must succeed, and returns its output."""
        result = self.run(*arguments, timeout_s=timeout_s)
        check(result.returncode == 0, f"{arguments} exited with status {result.returncode}: {result.stderr}{result.stdout[-1000:]}")
        return result.stdout

    def query(self, *arguments: object, timeout_s: float = TIMEOUT_S) -> Any:
        return json.loads(self.command(*arguments, "-o", "json", timeout_s=timeout_s))

    def create_topic(self, topic: str, partitions: int, config: Mapping[str, object], replicas: int | None = None) -> None:
        options = [f"--config={key}={value}" for key, value in config.items()]
        self.command("topic", "create", topic, "-p", partitions, "-r", replicas or len(self.brokers), *options)

    def partitions(self, topic: str) -> list[dict[str, Any]]:
        return list(self.query("topic", "describe", topic)["partitions"])

    def await_uploads(self, topic: str, timeout_s: float = TIMEOUT_S) -> list[dict[str, Any]]:
        """Waits until every partition has uploaded its closed segments and evicted at least one. Returns the partitions."""

        def poll() -> list[dict[str, Any]] | None:
            partitions = self.partitions(topic)
            tiers = [partition["tier"] for partition in partitions]
            is_done = all(tier and tier["local_start_offset"] > 0 and not tier["pending_bytes"] and not tier["error"] for tier in tiers)
            return partitions if is_done else None

        return wait_for(f"uploads and eviction in {topic}", poll, timeout_s, 0.5)

    def topic_prefix(self, prefix: str, topic: str) -> str:
        """Returns the directory of a topic's objects in a tier below `prefix`."""
        topic_id = self.query("topic", "describe", topic)["topic_id"].replace("-", "")
        return f"{prefix}/{self.query('cluster', 'info')['cluster_id']}/topics/{topic_id}"

    def local_bytes(self, broker: int, topic: str) -> int:
        """Returns the disk space that a topic's segment files use on a broker."""
        topic_id = self.query("topic", "describe", topic)["topic_id"].replace("-", "")
        return disk_usage(self.data_dir(broker) / "logs" / topic_id, "*.seg")

    def metric(self, broker: int, name: str) -> float:
        """Returns the sum of a metric's series. `name` may include labels."""
        lines = http_get(self.port(broker, HTTP), "/metrics").splitlines()
        values = [float(line.rpartition(" ")[2]) for line in lines if line.startswith((name + " ", name + "{"))]
        check(values, f"broker {broker} does not report {name}")
        return sum(values)

    def total(self, name: str) -> float:
        return sum(self.metric(broker, name) for broker in self.processes)

    def fetch(self, broker: int, topic: str, offset: int) -> Fetched:
        """Sends one Kafka fetch request for partition 0. Client libraries prefetch, and hide retriable errors."""
        target = struct.pack(">ih", 1, len(topic)) + topic.encode() + struct.pack(">ii", 1, 0)
        body = struct.pack(">iiiibii", -1, FETCH_WAIT_MS, 1, FETCH_BYTES, 0, 0, -1)
        body += target + struct.pack(">qqii", offset, -1, FETCH_BYTES, 0)
        response = wire.request(self.port(broker, KAFKA), FETCH, 7, body)
        response.read(10 + len(target))  # throttle time, session error and ID, topic and partition
        error = response.integer(2)
        response.read(24)  # high watermark, last stable offset, log start offset
        response.read(16 * max(response.integer(), 0))  # aborted transactions
        batches, position = response.read(max(response.integer(), 0)), 0
        while position + 27 <= len(batches):
            base_offset, length, last_offset_delta = struct.unpack_from(">qi11xi", batches, position)
            position += 12 + length
            if position <= len(batches):
                check(base_offset <= offset, f"a fetch of {topic} skipped from offset {offset} to {base_offset}")
                offset = base_offset + last_offset_delta + 1
        return Fetched(error, offset)


def disk_usage(directory: Path, pattern: str = "*") -> int:
    total = 0
    for path in directory.rglob(pattern):
        try:
            total += path.stat().st_blocks * 512 if path.is_file() else 0
        except FileNotFoundError:
            continue
    return total
