"""Brokers with the HTTP API."""

import subprocess
import time
from pathlib import Path
from typing import Any

from tests.common.brokers import HTTP, KAFKA
from tests.common.processes import http_get, wait_for
from tests.integrations.registry.servers import RegistryCluster, call

DAY_MS = 86_400_000
DELIVER_AT = "timberline-deliver-at"


def now_ms() -> int:
    return time.time_ns() // 1_000_000


def after(delay_ms: int) -> dict[str, str]:
    return {DELIVER_AT: str(now_ms() + delay_ms)}


class ApiCluster(RegistryCluster):
    def api_port(self, broker: int = 1) -> int:
        return self.port(2, KAFKA) + broker

    def launch(self, broker: int) -> None:
        self.settings["kafka.rest_listen"] = f"127.0.0.1:{self.api_port(broker)}"
        super().launch(broker)

    def api(self, request: str, body: object = None, status: int = 200, broker: int = 1, **headers: str) -> Any:
        method, path = request.split()
        found, response = call(self.api_port(broker), method, path, body, **headers)
        assert found == status, response
        return response

    def enforce_acls(self, directory: Path) -> Path:
        """Restarts the only broker with ACLs and optional TLS, and returns its certificate."""
        self.stop(1)
        certificate, key = directory / "broker.pem", directory / "broker.key"
        options = "-x509 -newkey rsa:2048 -nodes -subj /CN=broker -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:false"
        subprocess.run(["openssl", "req", *options.split(), "-out", certificate, "-keyout", key], check=True)
        self.settings |= {"tls.certificate_file": certificate, "tls.key_file": key, "tls.kafka": "optional", "tls.client_certificates": "false"}
        self.settings |= {"access.mode": "enforce", "access.super_users": "admin"}
        self.launch(1)
        wait_for("the restart", lambda: self.check_running() or http_get(self.port(1, HTTP), "/readyz"))
        return certificate

    def with_delays(self, topic: str, partitions: int = 1, config: dict[str, object] | None = None) -> None:
        self.create_topic(topic, partitions, config or {})
        self.command("delay", "enable", topic)

    def post(self, target: str, *records: object, status: int = 200) -> Any:
        return self.api(f"POST /topics/{target}", {"records": records}, status)

    def values(self, topic: str) -> list[str]:
        return [record["value"] for record in self.api(f"GET /topics/{topic}/partitions/0/records")["records"]]

    def await_values(self, topic: str, *values: str) -> None:
        wait_for(f"{values} in {topic}", lambda: len(self.values(topic)) >= len(values), 60)
        assert self.values(topic) == list(values)

    def await_waiting(self, topic: str, count: int) -> None:
        wait_for(f"{count} waiting records", lambda: self.api(f"GET /topics/{topic}/delays")["waiting"] == count, 60)


def half_delivered(cluster: ApiCluster) -> None:
    """Leaves a paused delay topic in which a delivered record lies between two waiting ones."""
    cluster.with_delays("t")
    cluster.post("t", {"value": "distant", "delay": "1h"}, {"value": "first", "delay": "1ms"})
    cluster.await_values("t", "first")
    cluster.command("delay", "pause", "t")
    cluster.post("t", {"value": "second", "delay": "1ms"})
