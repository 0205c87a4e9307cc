"""Timberline or Apache Kafka on loopback, administered through the Kafka protocol. Also used by benches/queues."""

import os
import shutil
import subprocess
from abc import ABC, abstractmethod
from collections.abc import Mapping
from pathlib import Path

from confluent_kafka import KafkaException  # type: ignore[import-not-found]
from confluent_kafka.admin import (  # type: ignore[import-not-found]
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    NewTopic,
    ResourceType,
)

from tests.common import brokers
from tests.common.processes import ROOT, TIMEOUT_S, environment, free_ports, wait_for

LAUNCHER = ROOT / "tests/kafka/reference/kafka"


class Cluster(ABC):
    name: str

    def __init__(self, directory: Path, ports: Mapping[int, int]) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self.directory, self.brokers = directory, list(ports)
        self.bootstrap = ",".join(f"127.0.0.1:{port}" for port in ports.values())
        self.client_options = {"bootstrap.servers": self.bootstrap, "log_level": 0, "reconnect.backoff.max.ms": 500}
        self.admin = AdminClient(self.client_options)

    @abstractmethod
    def start(self) -> None:
        """Starts the brokers that are not running, and waits until the cluster is healthy."""

    @abstractmethod
    def kill(self, broker: int) -> None: ...

    @abstractmethod
    def close(self) -> None:
        """Kills the brokers and deletes their data. The logs remain."""

    def create_topic(self, topic: str, partitions: int = 1) -> None:
        self.admin.create_topics([NewTopic(topic, partitions, len(self.brokers))])[topic].result(TIMEOUT_S)
        self.leader(topic)

    def leader(self, topic: str) -> int:
        """Waits until partition 0 has a leader, and returns it."""

        def poll() -> int | None:
            try:
                partition = self.admin.list_topics(timeout=5).topics[topic].partitions[0]
            except (KafkaException, KeyError):
                return None
            return int(partition.leader) if partition.leader > 0 else None

        return wait_for(f"a leader of {topic}", poll, interval_s=0.05)

    def configure_group(self, group: str, settings: Mapping[str, object]) -> None:
        """Also makes the group start at the earliest offset."""
        values = {"share.auto.offset.reset": "earliest"} | {name: str(value) for name, value in settings.items()}
        entries = [ConfigEntry(name, value, incremental_operation=AlterConfigOpType.SET) for name, value in values.items()]
        resource = ConfigResource(ResourceType.GROUP, group, incremental_configs=entries)
        self.admin.incremental_alter_configs([resource])[resource].result(TIMEOUT_S)

        def is_applied() -> bool:
            described = self.admin.describe_configs([resource])[resource].result(TIMEOUT_S)
            return all(name in described and described[name].value == value for name, value in values.items())

        wait_for(f"{group} to report the settings {values}", is_applied, 30, 0.05)


class Timberline(Cluster):
    name = "Timberline"

    def __init__(self, directory: Path, size: int = 3, binary: Path | None = None) -> None:
        self.servers = brokers.Cluster(directory, size, (binary or Path(os.environ["TIMBERLINE"])).resolve(), {}, {})
        super().__init__(directory, {broker: self.servers.port(broker, brokers.KAFKA) for broker in self.servers.brokers})

    def start(self) -> None:
        self.servers.start()

    def kill(self, broker: int) -> None:
        self.servers.kill(broker)

    def close(self) -> None:
        self.servers.close()
        for broker in self.brokers:
            shutil.rmtree(self.servers.data_dir(broker), ignore_errors=True)


class Kafka(Cluster):
    name = "Kafka"

    def __init__(self, directory: Path, properties: Mapping[str, object], variables: Mapping[str, str]) -> None:
        """`variables` are those of the launcher."""
        port = free_ports()
        super().__init__(directory, {broker: port + broker - 1 for broker in (1, 2, 3)})
        joined = ";".join(f"{name}={value}" for name, value in properties.items())
        self.variables = {"KAFKA_HOME": str(directory), "KAFKA_PORT": str(port), "KAFKA_PROPS": joined, **variables}
        self.killed: list[int] = []

    def control(self, *arguments: object) -> None:
        subprocess.run(["bash", str(LAUNCHER), *map(str, arguments)], env=environment(self.variables), check=True)

    def start(self) -> None:
        if self.killed:
            self.control("start", *self.killed)
        else:
            self.control("up", len(self.brokers))
        self.killed.clear()
        wait_for("a healthy cluster", self.is_healthy)

    def is_healthy(self) -> bool:
        try:
            metadata = self.admin.list_topics(timeout=5)
        except KafkaException:
            return False
        partitions = [partition for topic in metadata.topics.values() for partition in topic.partitions.values()]
        return len(metadata.brokers) == len(self.brokers) and all(len(one.isrs) == len(one.replicas) for one in partitions)

    def kill(self, broker: int) -> None:
        self.control("kill", broker)
        self.killed.append(broker)

    def close(self) -> None:
        self.control("down")
