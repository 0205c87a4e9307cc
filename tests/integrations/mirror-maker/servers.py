"""A secured Timberline cluster, an Apache Kafka broker, and MirrorMaker 2 as the manual configures it."""

import os
import re
import shlex
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path

from tests.common.brokers import KAFKA, STABLE_LEADERS, Cluster
from tests.common.ports import is_free
from tests.common.processes import (
    ROOT,
    TIMEOUT_S,
    check,
    environment,
    free_ports,
    wait_for,
)

PAGE = ROOT / "docs/migrating/back-to-kafka.md"
PASSWORD = "pencil"
JVM_OPTIONS = ["-Xmx400m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn"]

ClientConfig = dict[str, object]


def code_block(language: str) -> str:
    """Returns the page's first code block in a language."""
    return re.findall(rf"^```{language}\n(.*?)^```", PAGE.read_text(), re.DOTALL | re.MULTILINE)[0]


def java(*arguments: object) -> list[str]:
    return ["java", *JVM_OPTIONS, "-cp", f"{os.environ['KAFKA_JARS']}/*", *map(str, arguments)]


@contextmanager
def java_process(log: Path, *arguments: object) -> Iterator[subprocess.Popen[bytes]]:
    """Runs a class in the directory of its log, because the page's properties name the CA by a relative path."""
    with log.open("ab") as output:
        process = subprocess.Popen(java(*arguments), cwd=log.parent, env=environment({}), stdin=subprocess.DEVNULL, stdout=output, stderr=output)
    try:
        yield process
    finally:
        process.kill()
        process.wait()


@contextmanager
def timberline(directory: Path) -> Iterator[tuple[Cluster, ClientConfig]]:
    """Runs three brokers with TLS, ACLs and the page's user. Also returns a superuser's settings for a Kafka client."""
    binary = Path(os.environ["TIMBERLINE"])
    command = [str(binary), "generate", "certificates", "--output", str(directory), "--client", "admin"]
    subprocess.run(command, env=environment({}), stdout=subprocess.DEVNULL, timeout=TIMEOUT_S, check=True)
    ca, certificate, key = (str(directory / name) for name in ("ca.pem", "admin.pem", "admin.key"))
    settings = {
        "tls.ca_file": ca,
        "tls.certificate_file": directory / "broker.pem",
        "tls.key_file": directory / "broker.key",
        "tls.client_certificates": "false",
        "tls.grpc": "required",
        "tls.kafka": "required",
        "tls.peer": "required",
        "tls.http": "optional",
        "access.mode": "enforce",
        "access.super_users": "admin",
        "log.retention_time": "none",
        "log.housekeeping_interval": "1s",
    }
    variables = {"TIMBERLINE_TLS_CA": ca, "TIMBERLINE_TLS_CERTIFICATE": certificate, "TIMBERLINE_TLS_KEY": key}
    # The health report after a failure uses this process's environment.
    os.environ.update(variables)
    with closing(Cluster(directory / "timberline", 3, binary, settings | STABLE_LEADERS, variables)) as cluster:
        cluster.start()
        for line in code_block("sh").splitlines():
            result = cluster.run(*shlex.split(line.removesuffix("< password"))[1:], stdin=PASSWORD)
            check(result.returncode == 0, f"{line}: {result.stderr}")
        tls = {"security.protocol": "SSL", "ssl.ca.location": ca, "ssl.certificate.location": certificate, "ssl.key.location": key}
        yield cluster, {"bootstrap.servers": cluster.addresses(KAFKA), **tls}


@contextmanager
def kafka(directory: Path) -> Iterator[ClientConfig]:
    """Runs one broker that accepts future timestamps, as the page advises, and returns the settings for a client."""
    port, properties = free_ports(), directory / "kafka.properties"
    settings = {
        "process.roles": "broker,controller",
        "node.id": 1,
        "controller.quorum.voters": f"1@127.0.0.1:{port + 1}",
        "controller.listener.names": "CONTROLLER",
        "listeners": f"PLAINTEXT://127.0.0.1:{port},CONTROLLER://127.0.0.1:{port + 1}",
        "log.dirs": directory / "kafka",
        "offsets.topic.replication.factor": 1,
        "offsets.topic.num.partitions": 1,
        "group.initial.rebalance.delay.ms": 0,
        "log.message.timestamp.after.max.ms": 2**63 - 1,
    }
    properties.write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
    log = directory / "kafka.log"
    with java_process(log, "kafka.tools.StorageTool", "format", "-t", "tests-mirror-maker-000", "-c", properties) as formatter:
        check(formatter.wait(TIMEOUT_S) == 0, f"cannot format Kafka's storage: {log.read_text()[-500:]}")
    with java_process(log, "kafka.Kafka", properties) as broker:
        wait_for("Kafka's listener", lambda: broker.poll() is not None or not is_free(port))
        check(broker.poll() is None, f"Kafka exited: {log.read_text()[-500:]}")
        yield {"bootstrap.servers": f"127.0.0.1:{port}"}


@contextmanager
def mirror_maker(directory: Path, source: ClientConfig, target: ClientConfig, overrides: Sequence[str]) -> Iterator[subprocess.Popen[bytes]]:
    text = code_block("properties")
    for alias, client in (("timberline", source), ("kafka", target)):
        text, count = re.subn(rf"(?m)^({alias}\.bootstrap\.servers=).*", rf"\g<1>{client['bootstrap.servers']}", text)
        check(count == 1, f"the page must set {alias}.bootstrap.servers once")
    (directory / "mm2.properties").write_text("\n".join([text, *overrides, ""]))
    with java_process(directory / "mirror-maker.log", "org.apache.kafka.connect.mirror.MirrorMaker", "mm2.properties") as process:
        yield process
