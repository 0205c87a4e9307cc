"""queues.py BINARY SOURCE TARGET: migrates a share group from Kafka. SOURCE and TARGET are Kafka listeners.

TIMBERLINE_BOOTSTRAP names the target's gRPC listener.
"""

import json
import subprocess
import sys
import time
from typing import Any

from cluster import make_topic
from confluent_kafka import AcknowledgeType, Producer, ShareConsumer, TopicPartition
from confluent_kafka.admin import (
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
)

TOPIC, GROUP = "jobs", "workers"
PARTITIONS = 2
# None of these is a default in either cluster.
SETTINGS = {
    "share.auto.offset.reset": "earliest",
    "share.delivery.count.limit": "9",
    "share.isolation.level": "read_committed",
    "share.record.lock.duration.ms": "45000",
}
TIMEOUT_S = 60
# The exit code of `mirror --verify` if the clusters differ.
DIFFERENT = 3


def expect(what: str, actual: object, expected: object) -> None:
    if actual != expected:
        sys.exit(f"FAILED: {what}: {actual!r} instead of {expected!r}")
    print(f"ok: {what}")


def prepare(address: str) -> None:
    admin = AdminClient({"bootstrap.servers": address})
    make_topic(admin, TOPIC, PARTITIONS, {})
    entries = [ConfigEntry(key, value, incremental_operation=AlterConfigOpType.SET) for key, value in SETTINGS.items()]
    group = ConfigResource(ConfigResource.Type.GROUP, GROUP, incremental_configs=entries)
    admin.incremental_alter_configs([group])[group].result()


def between(starts: list[int], ends: list[int]) -> list[tuple[int, int]]:
    """The partitions and offsets from each partition's start to its end."""
    return [(partition, offset) for partition in range(PARTITIONS) for offset in range(starts[partition], ends[partition])]


def produce(address: str, records: list[tuple[int, int]]) -> None:
    producer = Producer({"bootstrap.servers": address})
    for partition, offset in records:
        producer.produce(TOPIC, b"%d/%d" % (partition, offset), partition=partition)
    if producer.flush(TIMEOUT_S):
        sys.exit("FAILED: records were not acknowledged")


def join(address: str) -> ShareConsumer:
    consumer = ShareConsumer({"bootstrap.servers": address, "group.id": GROUP, "share.acknowledgement.mode": "explicit"})
    consumer.subscribe([TOPIC])
    return consumer


def accept(consumer: ShareConsumer, wanted: list[tuple[int, int]]) -> list[tuple[int, int]]:
    """Accepts every delivery until the wanted records have arrived. Returns all deliveries, sorted."""
    accepted: list[tuple[int, int]] = []
    deadline = time.monotonic() + TIMEOUT_S
    while not set(wanted) <= set(accepted) and time.monotonic() < deadline:
        for record in consumer.poll(0.2):
            partition, offset = record.partition(), record.offset()
            if record.error() or record.value() != b"%d/%d" % (partition, offset):
                sys.exit(f"FAILED: {TOPIC}/{partition} offset {offset}: {record.error() or record.value()}")
            consumer.acknowledge(record, AcknowledgeType.ACCEPT)
            accepted.append((partition, offset))
        if errors := [error for error in consumer.commit_sync(TIMEOUT_S).values() if error]:
            sys.exit(f"FAILED: acknowledgements were refused: {errors}")
    return sorted(accepted)


def advance(address: str, unread: list[int], ends: list[int], starts: list[int]) -> None:
    """Produces and accepts records until Kafka reports the start offsets `starts`.

    `unread` are the group's first unread offsets, and `ends` are the topic's end offsets. Kafka reports the start offset from before
    the latest acknowledgement, so one more record per partition is accepted separately.
    """
    last = between(starts, following(starts))
    with join(address) as consumer:
        for added, records in [(between(ends, starts), between(unread, starts)), (last, last)]:
            produce(address, added)
            if (accepted := accept(consumer, records)) != records:
                sys.exit(f"FAILED: Kafka delivered {accepted} instead of {records}")


def following(offsets: list[int]) -> list[int]:
    return [offset + 1 for offset in offsets]


def main(binary: str, source: str, target: str) -> None:
    def run(*arguments: str, status: int = 0) -> Any:
        """Runs a command, and returns the last JSON document that it prints."""
        done = subprocess.run([binary, *arguments, "-o", "jsonl"], capture_output=True, text=True, timeout=2 * TIMEOUT_S, check=False)
        if done.returncode != status:
            sys.exit(f"FAILED: {' '.join(arguments)}: exit code {done.returncode} instead of {status}\n{done.stdout}{done.stderr}")
        return json.loads(done.stdout.splitlines()[-1])

    def mirror(option: str, status: int = 0) -> Any:
        return run("mirror", "--from", source, "--topic", TOPIC, option, status=status)

    def start_offsets() -> list[int]:
        return [partition["start"] for partition in run("queue", "describe", GROUP)["partitions"]]

    # The group's start offsets after each of three stages.
    first, second, end = [20, 7], [30, 12], [50, 50]
    produced = [25, 10]
    prepare(source)
    advance(source, [0, 0], [0, 0], first)
    produce(source, between(following(first), produced))
    plan = mirror("--dry-run")
    expect("--dry-run counts the group", (plan["groups"], [line for line in plan["differences"] if GROUP in line]), (1, []))
    expect("the mirror counts the group", mirror("--until-end")["groups"], 1)
    expect("the start offsets are copied", start_offsets(), first)
    settings = run("queue", "configure", GROUP)
    expect("the settings are copied", {key: settings[key] for key in SETTINGS}, SETTINGS)
    verified = mirror("--verify")
    expect("--verify compares the group", (verified["groups"], verified["differences"]), (1, []))

    advance(source, following(first), produced, second)
    differences = mirror("--verify", DIFFERENT)["differences"]
    expect("--verify reports the outdated start offset", ["offset 20" in line for line in differences if GROUP in line], [True])
    produce(source, between(following(second), end))
    mirror("--until-end")
    expect("the next run copies the new start offsets", start_offsets(), second)

    remaining = between(second, end)
    with join(target) as consumer:
        expect("the group continues at its start offsets in Timberline", accept(consumer, remaining), remaining)
    mirror("--until-end")
    expect("the mirror does not rewind a group that has migrated", start_offsets(), end)

    admin = AdminClient({"bootstrap.servers": source})
    for deleted in admin.delete_records([TopicPartition(TOPIC, number, offset) for number, offset in enumerate(end)]).values():
        deleted.result()
    run("topic", "trim", TOPIC, "--all", "--yes")
    expect("--verify accepts a start offset that the log has passed", mirror("--verify")["differences"], [])


if __name__ == "__main__":
    main(*sys.argv[1:])
