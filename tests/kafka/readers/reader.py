"""librdkafka, aiokafka, kafka-python or `timberline consume` in the reader matrix; the argument selects one.

clients.py describes the commands and the output.
"""

import asyncio
import os
import subprocess
import sys
import threading
from contextlib import closing
from typing import Any

import aiokafka
import confluent_kafka
import kafka

MAX_WAIT_MS = 1000
POLL_MS = 500
OUTPUT_LOCK = threading.Lock()


class Read:
    def __init__(self, name: str, address: str, topic: str, isolation: str, limit: str, offsets: str) -> None:
        self.name, self.address, self.topic, self.isolation, self.limit = name, address, topic, isolation, int(limit)
        self.offsets = dict(enumerate(map(int, offsets.split(","))))
        self.positions: dict[int, int] = {}
        self.stopped = threading.Event()

    def report(self, *words: object) -> None:
        with OUTPUT_LOCK:
            print(self.name, *words, flush=True)

    def record(self, partition: int, offset: int, timestamp: int, key: bytes | None, value: bytes | None) -> None:
        self.report("record", partition, offset, timestamp, *("-" if data is None else data.hex() for data in (key, value)))

    def position(self, partition: int, offset: int) -> None:
        if self.positions.get(partition) != offset:
            self.positions[partition] = offset
            self.report("position", partition, offset)

    def options(self) -> dict[str, Any]:
        """Returns the options of kafka-python and aiokafka, which use the same names."""
        limits = {"fetch_max_bytes": self.limit, "max_partition_fetch_bytes": self.limit} if self.limit else {}
        return limits | {
            "bootstrap_servers": self.address,
            "client_id": self.name,
            "isolation_level": self.isolation,
            "auto_offset_reset": "none",
            "fetch_max_wait_ms": MAX_WAIT_MS,
        }


def with_librdkafka(read: Read) -> None:
    config = {
        "bootstrap.servers": read.address,
        "client.id": read.name,
        "group.id": read.name,
        "enable.auto.commit": False,
        "isolation.level": read.isolation,
        "auto.offset.reset": "error",
        "fetch.wait.max.ms": MAX_WAIT_MS,
    }
    if read.limit:
        # librdkafka requires fetch.max.bytes >= message.max.bytes >= 1000.
        config |= {"max.partition.fetch.bytes": read.limit, "fetch.max.bytes": max(read.limit, 1000), "message.max.bytes": 1000}
    with closing(confluent_kafka.Consumer(config)) as consumer:
        partitions = [confluent_kafka.TopicPartition(read.topic, *start) for start in read.offsets.items()]
        consumer.assign(partitions)
        while not read.stopped.is_set():
            if (message := consumer.poll(POLL_MS / 1000)) is not None:
                if message.error():
                    raise confluent_kafka.KafkaException(message.error())
                read.record(message.partition(), message.offset(), message.timestamp()[1], message.key(), message.value())
            for current in consumer.position(partitions):
                # The position is undefined until the first record or marker.
                read.position(current.partition, current.offset if current.offset >= 0 else read.offsets[current.partition])


def with_kafka_python(read: Read) -> None:
    with closing(kafka.KafkaConsumer(**read.options(), metrics_enabled=False)) as consumer:
        partitions = [kafka.TopicPartition(read.topic, index) for index in read.offsets]
        consumer.assign(partitions)
        for partition in partitions:
            consumer.seek(partition, read.offsets[partition.partition])
        while not read.stopped.is_set():
            for records in consumer.poll(POLL_MS).values():
                for record in records:
                    read.record(record.partition, record.offset, record.timestamp, record.key, record.value)
            for partition in partitions:
                read.position(partition.partition, consumer.position(partition))


async def with_aiokafka(read: Read) -> None:
    async with aiokafka.AIOKafkaConsumer(**read.options()) as consumer:
        partitions = [aiokafka.TopicPartition(read.topic, index) for index in read.offsets]
        consumer.assign(partitions)
        for partition in partitions:
            consumer.seek(partition, read.offsets[partition.partition])
        while not read.stopped.is_set():
            for records in (await consumer.getmany(timeout_ms=POLL_MS)).values():
                for record in records:
                    read.record(record.partition, record.offset, record.timestamp, record.key, record.value)
            for partition in partitions:
                read.position(partition.partition, await consumer.position(partition))


def with_cli(read: Read) -> None:
    """Reads with --until-end, so the command must detect the end of the log. Records are reported after it exits."""
    for partition, start in read.offsets.items():
        command = [os.environ["TIMBERLINE"], "consume", read.topic, "--bootstrap", read.address, "--until-end"]
        command += ["--partitions", str(partition), "--from", str(start), "--format", r"%o %T %k %V %v\n"]
        command += [] if read.isolation == "read_committed" else ["--uncommitted"]
        result = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, check=False)
        if result.returncode:
            raise RuntimeError(result.stderr.decode())
        for line in result.stdout.splitlines():
            offset, timestamp, key, length, value = line.split(b" ")
            read.record(partition, int(offset), int(timestamp), key, None if int(length) < 0 else value)
    read.report("done")


CLIENTS = {
    "librdkafka": with_librdkafka,
    "kafka-python": with_kafka_python,
    "aiokafka": lambda read: asyncio.run(with_aiokafka(read)),
    "cli": with_cli,
}


def run(read: Read) -> None:
    try:
        CLIENTS[sys.argv[1]](read)
    except Exception as error:
        read.report("error", repr(error))
        raise


def main() -> None:
    reads: dict[str, Read] = {}
    for line in sys.stdin:
        name, command, *arguments = line.split()
        if command == "stop":
            reads.pop(name).stopped.set()
        else:
            reads[name] = Read(name, *arguments)
            threading.Thread(target=run, args=(reads[name],), daemon=True).start()


if __name__ == "__main__":
    main()
