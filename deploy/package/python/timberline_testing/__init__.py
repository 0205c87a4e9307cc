"""Starts temporary Timberline brokers for tests."""

import contextlib
import json
import os
import subprocess
import sys
import threading
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Self

__all__ = ["BINARY", "Broker", "BrokerError", "start_broker"]

BINARY = Path(__file__).with_name("timberline")


class BrokerError(RuntimeError):
    """The brokers did not start, or a command failed."""


class Broker:
    """One broker or a cluster. It stops at the end of a `with` block, or when this process exits."""

    #: The value for `bootstrap.servers`.
    bootstrap_servers: str
    #: The gRPC addresses, separated by commas.
    grpc: str
    #: The address of the first broker's console and metrics.
    http: str
    #: The URL of the first broker's schema registry.
    registry_url: str
    #: The URL of the first broker's HTTP API for records and queues.
    rest_url: str
    #: Contains each broker's data and log until the brokers stop.
    data_dir: Path

    def __init__(self, flags: list[str]) -> None:
        self._lock = threading.Lock()
        pipe = subprocess.PIPE
        command = [str(BINARY), "server", "--ephemeral", *flags]
        # In a session of its own, the process survives a kill of the runner's process group and can clean up.
        self._process = subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, bufsize=0, start_new_session=True)
        ready = self._response()
        self.bootstrap_servers, self.grpc, self.http = ready["kafka"], ready["grpc"], ready["http"]
        self.registry_url = ready["registry_url"]
        self.rest_url = ready["rest_url"]
        self.data_dir = Path(ready["data_dir"])

    def kill(self, broker_id: int = 1) -> None:
        """Kills a broker with SIGKILL. IDs start at 1."""
        self._command(f"kill {broker_id:d}")

    def restart(self, broker_id: int = 1) -> None:
        """Starts a broker again with its data and ports, after killing it if necessary."""
        self._command(f"restart {broker_id:d}")

    def stop(self) -> None:
        """Stops all brokers and deletes their data."""
        with self._process:
            self._process.terminate()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def _command(self, command: str) -> None:
        with self._lock:
            if not self._process.stdin or self._process.stdin.closed:
                raise BrokerError("the brokers are stopped")
            with contextlib.suppress(BrokenPipeError):
                self._process.stdin.write(f"{command}\n".encode())
            response = self._response()
        if not response["ok"]:
            raise BrokerError(response["error"])

    def _response(self) -> Any:
        assert self._process.stdout and self._process.stderr
        try:
            if line := self._process.stdout.readline():
                return json.loads(line)
            raise BrokerError(self._process.stderr.read().decode(errors="replace").strip() or "the brokers are stopped")
        except BaseException:
            self.stop()
            raise


def start_broker(brokers: int = 1, settings: Mapping[str, str | float | bool | list[str]] | None = None) -> Broker:
    """Starts 1 or 3 brokers and waits until they are ready. `settings` has configuration keys such as `kafka.partitions`."""
    values = {key: value if isinstance(value, str) else json.dumps(value) for key, value in (settings or {}).items()}
    return Broker([f"--brokers={brokers}", *(f"--set={key}={value}" for key, value in values.items())])


def _main() -> None:
    os.execv(BINARY, ["timberline", *sys.argv[1:]])
