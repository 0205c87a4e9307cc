"""Brokers with a registry listener, and Apicurio Registry."""

import json
import os
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from tests.common.brokers import KAFKA, Cluster
from tests.common.processes import free_ports, http_get, spawn, wait_for

HERE = Path(__file__).parent
TOOLS = Path(os.environ.get("CARGO_TARGET_DIR", "target")).absolute() / "registry"
APICURIO = "io.apicurio:apicurio-registry-app:3.0.9:tar.gz:all"
APICURIO_PATH = "/apis/ccompat/v7"


def call(port: int, method: str, path: str, body: object = None, **headers: str) -> tuple[int, Any]:
    with closing(HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        connection.request(method, path, None if body is None else json.dumps(body), {"Content-Type": "application/json", **headers})
        response = connection.getresponse()
        return response.status, json.load(response)


def record(name: str, /, **fields: object) -> dict[str, object]:
    return {"type": "record", "name": name, "fields": [{"name": field, "type": kind} for field, kind in fields.items()]}


class RegistryCluster(Cluster):
    def __init__(self, directory: Path, size: int, settings: dict[str, object]) -> None:
        super().__init__(directory, size, Path(os.environ["TIMBERLINE"]), settings, {})

    def registry_port(self, broker: int = 1) -> int:
        return self.port(1, KAFKA) + broker

    def urls(self) -> str:
        return ",".join(f"http://127.0.0.1:{self.registry_port(broker)}" for broker in self.brokers)

    def launch(self, broker: int) -> None:
        self.settings["kafka.registry_listen"] = f"127.0.0.1:{self.registry_port(broker)}"
        super().launch(broker)

    def rest(self, method: str, path: str, body: object = None, broker: int = 1) -> Any:
        """Sends a request that must succeed."""
        status, response = call(self.registry_port(broker), method, path, body)
        assert status == 200, response
        return response

    def register(self, subject: str, schema: object, broker: int = 1, **fields: object) -> int:
        return int(self.rest("POST", f"/subjects/{subject}/versions", {"schema": json.dumps(schema), **fields}, broker)["id"])

    def leader(self) -> int:
        return int(wait_for("the registry's leader", lambda: self.partitions("_schemas")[0]["leader"]))


@contextmanager
def apicurio(cluster: Cluster) -> Iterator[int]:
    """Runs Apicurio with its state in the cluster, and returns its port. Needs Java and Maven."""
    home, port = TOOLS / "apicurio", free_ports()
    if not any(home.glob("*-runner.jar")):
        subprocess.run(["mvn", "-q", "-B", "dependency:copy", f"-Dartifact={APICURIO}", f"-DoutputDirectory={home}"], check=True)
        subprocess.run(["tar", "-xzf", next(home.glob("*.tar.gz")), "-C", home], check=True)
    variables = {
        "APICURIO_STORAGE_KIND": "kafkasql",
        "APICURIO_KAFKASQL_BOOTSTRAP_SERVERS": cluster.addresses(KAFKA),
        "QUARKUS_HTTP_HOST": "127.0.0.1",
        "QUARKUS_HTTP_PORT": str(port),
    }
    with spawn(["java", "-Xmx1g", "-jar", next(home.glob("*-runner.jar"))], cluster.directory / "apicurio.log", variables) as process:
        try:
            wait_for("Apicurio", lambda: http_get(port, APICURIO_PATH + "/subjects"), 180)
            yield port
        finally:
            process.kill()
