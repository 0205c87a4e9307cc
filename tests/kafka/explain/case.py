"""A topic, a group and a user of the same name, with real producers and consumers."""

import json
import os
import select
import subprocess
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from confluent_kafka import Consumer, KafkaException, Producer

TIMBERLINE = os.environ["TIMBERLINE"]
TIMEOUT_S = 120
# Large enough that the pipe of `timberline consume` holds only a few records.
VALUE = b"x" * 16_000


def timberline(*args: str, stdin: str = "", env: dict[str, str] | None = None) -> str:
    done = subprocess.run([TIMBERLINE, *args], input=stdin, env=env, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    assert done.returncode == 0, f"{args}: {done.stderr}"
    return done.stdout


def wait(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.5)


class Case:
    """`client` is `grpc`, `franz`, librdkafka's group protocol (`classic` or `consumer`), or that protocol after `java-`."""

    def __init__(self, scenario: str, client: str) -> None:
        self.name = name = f"{scenario}-{client}"
        self.client = client
        self.protocol = "consumer" if client.endswith("consumer") else "classic"
        self.done = threading.Event()
        self.received = 0
        self.processes: list[subprocess.Popen[bytes]] = []
        self.threads: list[threading.Thread] = []
        password = os.urandom(12).hex()
        timberline("topic", "create", name, "--partitions", "2", "--replication-factor", "1" if scenario == "no_leader" else "3")
        timberline("user", "create", name, "--password-stdin", stdin=password)
        timberline("acl", "add", name, "read", f"topic:{name}", f"group:{name}")
        self.env = {**os.environ, "TIMBERLINE_USER": name, "TIMBERLINE_PASSWORD": password}
        certificate, key = self.env.pop("TIMBERLINE_TLS_CERTIFICATE"), self.env.pop("TIMBERLINE_TLS_KEY")
        common = {"bootstrap.servers": os.environ["KAFKA"], "ssl.ca.location": os.environ["TIMBERLINE_TLS_CA"], "log_level": 0}
        self.as_admin = {**common, "security.protocol": "ssl", "ssl.certificate.location": certificate, "ssl.key.location": key}
        self.as_user = {**common, "security.protocol": "sasl_ssl", "sasl.mechanism": "PLAIN", "sasl.username": name, "sasl.password": password}
        self.producer = Producer({**self.as_admin, "batch.num.messages": 2, "compression.type": "none" if scenario == "quota" else "lz4"})

    def close(self) -> None:
        self.done.set()
        for process in self.processes:
            process.kill()
        for thread in self.threads:
            thread.join()

    def repeat(self, action: Callable[[], object], pause: float = 0.5) -> None:
        def loop() -> None:
            while not self.done.wait(pause):
                action()

        self.threads.append(threading.Thread(target=loop))
        self.threads[-1].start()

    def produce(self, *counts: int) -> None:
        """Writes this many records to each partition."""
        for partition, count in enumerate(counts):
            for _ in range(count):
                self.producer.produce(self.name, VALUE, partition=partition)
        assert self.producer.flush(TIMEOUT_S) == 0

    def start(self, **options: Any) -> None:
        """Runs a member in the background, and restarts it when it exits."""
        self.repeat(lambda: self.member(**options))

    def member(
        self, *, pause: float = 0, crashes: bool = False, lifetime: float = 3600, start: str = "beginning", committed: bool = True,
        settings: dict[str, str] | None = None,
    ) -> None:
        """Consumes with a pause after each record, or fails on the first record."""
        if self.client == "grpc":
            self.grpc_member(pause, crashes, lifetime, ["--from", start, "--committed" if committed else "--uncommitted"])
            return
        settings = {
            "group.id": self.name, "group.protocol": self.protocol, "auto.offset.reset": "latest" if start == "end" else "earliest",
            "isolation.level": "read_committed" if committed else "read_uncommitted", **(settings or {}),
        }
        if self.client != self.protocol:
            self.outside_member(pause, crashes, lifetime, settings)
            return
        consumer = Consumer({**self.as_user, **settings, "enable.auto.offset.store": False})
        consumer.subscribe([self.name])
        deadline = time.monotonic() + lifetime
        while not self.done.is_set() and time.monotonic() < deadline:
            record = consumer.poll(0.2)
            if record is not None and (error := record.error()) and error.fatal():
                break
            if record is None or record.error():
                continue
            if crashes or self.done.wait(pause):
                break
            self.received += 1
            try:
                consumer.store_offsets(record)
            except KafkaException:
                continue  # The partition was revoked.
        consumer.close()

    def outside_member(self, pause: float, crashes: bool, lifetime: float, settings: dict[str, str]) -> None:
        """Runs Member.java or franz/member.go."""
        homes, user, password = os.environ["CLIENT_HOMES"], self.name, self.env["TIMBERLINE_PASSWORD"]
        java = ["java", "-Xmx96m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", f"{homes}/java/lib/*:{homes}/java/classes", "Member"]
        settings = {
            **settings, "bootstrap.servers": os.environ["KAFKA"], "security.protocol": "SASL_SSL", "sasl.mechanism": "PLAIN",
            "ssl.truststore.type": "PEM", "ssl.truststore.location": os.environ["TIMBERLINE_TLS_CA"],
            "sasl.jaas.config": f'org.apache.kafka.common.security.plain.PlainLoginModule required username="{user}" password="{password}";',
        }
        command = [*([f"{homes}/franz", "member"] if self.client == "franz" else java), *(f"{key}={value}" for key, value in settings.items())]
        pipe = subprocess.PIPE
        # A JVM can take longer to start than the lifetime, so its lifetime begins when it has joined.
        deadline = time.monotonic() + lifetime + (0 if self.client == "franz" else TIMEOUT_S)
        with suppress(BrokenPipeError), subprocess.Popen(command, env=self.env, stdin=pipe, stdout=pipe, stderr=subprocess.DEVNULL, bufsize=0) as process:
            self.processes.append(process)
            assert process.stdin and process.stdout
            while not self.done.is_set() and time.monotonic() < deadline:
                if not select.select([process.stdout], [], [], 0.2)[0]:
                    continue
                if (line := process.stdout.readline()) == b"joined\n":
                    deadline = time.monotonic() + lifetime
                    continue
                if not line or crashes or self.done.wait(pause):
                    break
                self.received += 1
                process.stdin.write(b"\n")
            process.stdin.close()
            process.wait(TIMEOUT_S)

    def grpc_member(self, pause: float, crashes: bool, lifetime: float, flags: list[str]) -> None:
        command = [TIMBERLINE, "consume", self.name, "--group", self.name, "--timeout", f"{lifetime}s", *flags]
        with subprocess.Popen(command, env=self.env, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as process:
            self.processes.append(process)
            if self.done.is_set():
                process.kill()
            # Leaving this block closes the pipe, so that the consumer cannot print its next record.
            while not crashes and process.stdout and process.stdout.readline() and not self.done.wait(pause):
                self.received += 1

    def seek(self, *flags: str) -> None:
        timberline("group", "seek", self.name, "--topic", self.name, "--yes", *flags)

    def explain(self, env: dict[str, str] | None = None) -> dict[str, Any]:
        try:
            return json.loads(timberline("group", "explain", self.name, "-o", "json", env=env))
        except AssertionError as error:
            return {"status": str(error), "findings": []}

    def expect(self, cause: str, *parts: str) -> dict[str, Any]:
        """Waits until this is the only finding and mentions all parts, then runs the command that it suggests."""
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            explanation = self.explain()
            findings = explanation["findings"]
            if [finding["cause"] for finding in findings] == [cause] and all(part in str(findings) for part in parts):
                break
            assert time.monotonic() < deadline, f"expected {cause} with {parts}, got {explanation}"
            time.sleep(2)
        command = findings[0]["command"].removeprefix("timberline").replace(" --watch", "")
        done = subprocess.run(["bash", "-o", "pipefail", "-c", '"$TIMBERLINE"' + command], capture_output=True, timeout=TIMEOUT_S, check=False)
        assert done.returncode in (0, 3), f"{command}: {done.stderr!r}"
        print(f"ok: {self.name}: {findings[0]['summary']}\n", end="", flush=True)
        return findings[0]

    def expect_healthy(self, seconds: int = 20) -> None:
        """Waits until the group is healthy, and checks that it stays so."""
        wait("a healthy group", lambda: self.explain()["status"] == "healthy")
        for _ in range(seconds // 2):
            time.sleep(2)
            explanation = self.explain()
            assert explanation["status"] == "healthy", explanation
        print(f"ok: {self.name}: healthy\n", end="", flush=True)
