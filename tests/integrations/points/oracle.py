"""Compares a restored cluster with what the clients were told."""

import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any

from clients import QUIET, state_of
from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, TopicPartition

from tests.common.processes import check

SHORT_SEGMENTS = {"segment.ms": 2500}
# The partition count and the settings of each topic.
TOPICS: dict[str, tuple[int, dict[str, object]]] = {
    "in": (3, {**SHORT_SEGMENTS}),
    "plain": (2, {"segment.bytes": 1 << 20}),
    "out": (3, {}),
    "purged": (1, {**SHORT_SEGMENTS}),
    "cold": (2, {**SHORT_SEGMENTS, "remote.storage.enable": "true", "local.retention.bytes": 0}),
    "state": (2, {**SHORT_SEGMENTS, "cleanup.policy": "compact", "min.cleanable.dirty.ratio": 0.01, "delete.retention.ms": 3000}),
}
# The tolerated difference between this host's clock and cluster time.
SLACK_MS = 20
READ_TIMEOUT_S = 120

# By topic, and then by partition and offset: the key, the value and the timestamp.
Records = dict[str, dict[tuple[int, int], tuple[Any, Any, int]]]


@dataclass
class Content:
    records: Records
    # By topic and partition: where reading ended, and the high watermark.
    ends: dict[tuple[str, int], int]
    high_watermarks: dict[tuple[str, int], int]
    # By group and topic, and then by partition.
    offsets: dict[tuple[str, str], dict[int, int]]


@dataclass
class History:
    """What happened in one cluster between two restores."""

    ledger: list[tuple[Any, ...]]
    final: Records
    # What the cluster was restored with.
    inherited: Records


def committed(servers: str, group: str, topic: str) -> dict[int, int]:
    consumer = Consumer({"bootstrap.servers": servers, "group.id": group, **QUIET})
    partitions = consumer.committed([TopicPartition(topic, number) for number in range(TOPICS[topic][0])], 30)
    consumer.close()
    return {partition.partition: max(partition.offset, 0) for partition in partitions}


def read(servers: str, isolation: str = "read_committed") -> Content:
    common = {"bootstrap.servers": servers, "group.id": "check", "enable.auto.commit": False, "fetch.wait.max.ms": 20, **QUIET}
    consumer = Consumer({**common, "check.crcs": True, "enable.partition.eof": True, "isolation.level": isolation})
    partitions = [TopicPartition(topic, number, OFFSET_BEGINNING) for topic, (count, _) in TOPICS.items() for number in range(count)]
    consumer.assign(partitions)
    records: Records = defaultdict(dict)
    ends, deadline = {}, time.monotonic() + READ_TIMEOUT_S
    while len(ends) < len(partitions):
        check(time.monotonic() < deadline, f"only {sorted(ends)} could be read to their end")
        for record in consumer.consume(5000, 0.05):
            if not record.error():
                key, value = record.key() and record.key().decode(), record.value() and record.value().decode().rstrip("x")
                records[record.topic()][record.partition(), record.offset()] = (key, value, record.timestamp()[1])
            elif record.error().code() == KafkaError._PARTITION_EOF:
                ends[record.topic(), record.partition()] = record.offset()
    consumer.close()
    consumer = Consumer({**common, "isolation.level": "read_uncommitted"})
    high_watermarks = {(at.topic, at.partition): consumer.get_watermark_offsets(at, 30)[1] for at in partitions}
    consumer.close()
    groups = [("pipeline", "in"), ("reader", "plain"), ("reader", "purged")]
    return Content(records, ends, high_watermarks, {at: committed(servers, *at) for at in groups})


def check_acknowledgements(content: Content, history: History, point_ms: int) -> Iterator[str]:
    """Everything that was acknowledged before the point is present, whole and once, and nothing that was sent after it is."""
    found, sent = content.records, {entry[1:3] for entry in history.ledger if entry[0] <= point_ms + SLACK_MS}
    pieces = defaultdict(list)
    for at, (_, value, _) in found["in"].items():
        name, index, size = value.split("/")
        pieces[name, int(size)].append(int(index))
        if at not in history.inherited["in"] and ("committing", name) not in sent:
            yield f"transaction {name} is visible, but no commit was sent before the point"
    yield from (f"transaction {name} is torn: {got} of {size}" for (name, size), got in pieces.items() if sorted(got) != list(range(size)))
    yield from (f"{value} is duplicated" for value, times in Counter(at[1] for at in found["plain"].values()).items() if times > 1)
    for at, (_, value, _) in found["plain"].items():
        if at not in history.inherited["plain"] and ("sent", value[:-1]) not in sent:
            yield f"{value} was sent after the point"
    present = {name for name, _ in pieces}
    positions = {"offset": content.offsets["reader", "plain"], "processed": content.offsets["pipeline", "in"]}
    for _, kind, *rest in (entry for entry in history.ledger if entry[0] < point_ms - SLACK_MS):
        if kind == "committed" and rest[0] not in present:
            yield f"acknowledged transaction {rest[0]} is missing"
        if kind == "acked" and found["plain"].get((rest[1], rest[2]), (0, 0))[1] != rest[0] + "/":
            yield f"acknowledged record {rest} is missing"
        if kind in positions and positions[kind][rest[0]] < rest[1]:
            yield f"acknowledged commit {kind} {rest} is missing"


def check_positions(content: Content) -> Iterator[str]:
    """No transaction is open, and the outputs have exactly the inputs below the pipeline's offsets."""
    found, highs, done = content.records, content.high_watermarks, content.offsets["pipeline", "in"]
    yield from (f"{at} has an open transaction: {content.ends[at]} < {high}" for at, high in highs.items() if content.ends[at] < high)
    for (_, topic), offsets in content.offsets.items():
        yield from (f"offset {at} of {topic}/{number} is past the end" for number, at in offsets.items() if at > highs[topic, number])
    unread = range(content.offsets["reader", "purged"][0], highs["purged", 0])
    yield from (f"unread record {offset} of purged is missing" for offset in unread if (0, offset) not in found["purged"])
    inputs = sorted(at for at in found["in"] if at[1] < done[at[0]])
    for topic in ("out", "cold"):
        got, wanted = Counter(at[1] for at in found[topic].values()), Counter(f"{partition}/{offset}" for partition, offset in inputs)
        if got != wanted:
            yield f"{topic} does not match offsets {done}: extra {list(got - wanted)[:3]}, missing {list(wanted - got)[:3]}"

    def live(pairs: Iterable[tuple[Any, Any]]) -> set[tuple[Any, Any]]:
        return {(key, value) for key, value in dict(pairs).items() if value is not None}

    if difference := live(record[:2] for _, record in sorted(found["state"].items())) ^ live(state_of(*at) for at in inputs):
        yield f"state does not match offsets {done}: {sorted(difference)[:4]}"


def faults(content: Content, history: History, point_ms: int) -> list[str]:
    found = [*check_acknowledgements(content, history, point_ms), *check_positions(content)]
    for topic in ("in", "plain", "out", "cold"):
        records = content.records[topic]
        found += [f"{topic} {at} differs from the source" for at, record in records.items() if history.final[topic].get(at) != record]
        found += [f"{topic} {at} of the earlier restore is missing" for at in history.inherited[topic] if at not in records]
    return found
