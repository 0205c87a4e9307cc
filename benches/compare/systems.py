"""Starts the compared brokers on loopback, and reads their resource use."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
KAFKA = ROOT / "tests/kafka/reference/kafka"


def output(*command: object, **variables: object) -> str:
    """Runs a command with additional environment variables, and returns its output."""
    env = os.environ | {name: str(value) for name, value in variables.items()}
    return subprocess.check_output([str(word) for word in command], env=env, text=True).strip()


@dataclass
class Cluster:
    pids: list[int]
    address: str
    tls_address: str
    grpc_address: str | None = None

    def usage(self) -> tuple[float, int]:
        """Returns the brokers' CPU seconds and minor page faults."""
        ticks = faults = 0
        for pid in self.pids:
            fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
            ticks += int(fields[11]) + int(fields[12])
            faults += int(fields[7])
        return ticks / os.sysconf("SC_CLK_TCK"), faults


def free_port() -> int:
    return int(output(sys.executable, ROOT / "tests/kafka/free_port.py"))


@contextmanager
def timberline(binary: Path, work: Path, brokers: int) -> Iterator[Cluster]:
    port, keys = free_port(), work / "certificates"
    env = {"TIMBERLINE_DEV_DIR": work / "cluster", "XDG_STATE_HOME": work / "state"}
    tls = ["kafka=optional", "client_certificates=false", f"certificate_file={keys}/broker.pem", f"key_file={keys}/broker.key"]
    try:
        output(binary, "dev", "up", "--brokers", brokers, "--base-port", port, "--detach", *(f"--set=tls.{key}" for key in tls), **env)
        status = json.loads(output(binary, "dev", "status", "-o", "json", **env))
        address = f"127.0.0.1:{port + 3}"
        yield Cluster([broker["pid"] for broker in status["brokers"]], address, address, f"127.0.0.1:{port}")
    finally:
        output(binary, "dev", "down", **env)
        shutil.rmtree(work / "cluster")


@contextmanager
def kafka(synced: bool, work: Path, brokers: int) -> Iterator[Cluster]:
    """Only a single broker has a TLS listener."""
    port, keys = free_port(), work / "certificates"
    address, tls_address = f"127.0.0.1:{port}", f"127.0.0.1:{port + 1}"
    env = {"KAFKA_HOME": work / "kafka", "KAFKA_PORT": port, "KAFKA_HEAP": "1g", "KAFKA_FLUSH": int(synced)}
    if brokers == 1:
        (keys / "store.pem").write_text((keys / "broker.key").read_text() + (keys / "broker.pem").read_text())
        listeners = f"PLAINTEXT://{address},SSL://{tls_address}"
        env["KAFKA_PROPS"] = (
            f"listeners={listeners},CONTROLLER://127.0.0.1:{port + 3};advertised.listeners={listeners};"
            "listener.security.protocol.map=PLAINTEXT:PLAINTEXT,SSL:SSL,CONTROLLER:PLAINTEXT;"
            f"ssl.keystore.type=PEM;ssl.keystore.location={keys}/store.pem"
        )
    try:
        output(KAFKA, "up", brokers, **env)
        yield Cluster([int(pid) for pid in output(KAFKA, "pids", **env).split()], address, tls_address)
    finally:
        output(KAFKA, "down", **env)
