"""Testcontainers' Kafka modules start the Kafka image."""

import os
import subprocess
from pathlib import Path

import docker
import pytest
from testcontainers.community.kafka import KafkaContainer

from tests.operations.containers.clients import exchange_records

HERE = Path(__file__).parent
TOOLS = Path(os.environ["TOOLS"])
IMAGE = "timberline:kafka-test"
# Some modules choose KRaft by the version in the tag.
VERSIONED = "timberline-kafka:8.0.0"
JAVA = ["java", "-cp", TOOLS / "java/*", HERE / "Start.java", IMAGE]
PROGRAMS = {
    "java-apache": [*JAVA, "apache/kafka"],
    "java-confluent": [*JAVA, "confluentinc/cp-kafka"],
    "go": [TOOLS / "start", VERSIONED],
    "node": ["node", HERE / "start.mjs", VERSIONED],
}


@pytest.fixture(autouse=True)
def versioned_tag():
    docker.from_env().images.get(IMAGE).tag(VERSIONED)


@pytest.mark.parametrize("kraft", [False, True])
def test_python(kraft):
    with KafkaContainer(VERSIONED).with_kraft() if kraft else KafkaContainer(IMAGE) as kafka:
        assert exchange_records(kafka.get_bootstrap_server()) == [kafka.get_bootstrap_server()]


@pytest.mark.parametrize("name", PROGRAMS)
def test_other_languages(name):
    with subprocess.Popen(PROGRAMS[name], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as program:
        address = program.stdout.readline().strip()
        assert address
        assert exchange_records(address) == [address]
    assert program.returncode == 0
