"""Timberline's extensions of share groups. They are group settings, so each scenario runs with every client."""

import time
from collections import defaultdict
from contextlib import closing

from confluent_kafka import OFFSET_BEGINNING, Consumer, Message, TopicPartition

from tests.common.processes import check
from tests.kafka.queues.workers import (
    HEADER,
    QUIET_S,
    TIMEOUT_S,
    Acknowledgement,
    Delivery,
    Queue,
    release,
)

JITTER = 1.1
# Retry times use cluster time, which may differ slightly from this process's clock.
EARLY_S = 0.05
# Allows for the commit, a fetch that is already waiting, and a busy machine.
LATE_S = 2
ONE_HOUR_MS = 3_600_000


def backoff(queue: Queue) -> None:
    """Successive failures wait for successive values of the list, and the last value repeats."""
    queue.create({"share.retry.backoff.ms": "700,3000"})
    queue.produce(["failing"])
    worker = queue.worker()
    deliveries = worker.receive()
    for attempt, wait_s in enumerate((0.7, 3, 3), start=2):
        before_release = time.monotonic()
        worker.commit(deliveries, release)
        after_release = time.monotonic()
        deliveries = worker.receive()
        now = time.monotonic()
        queue.expect(deliveries, [(0, attempt)])
        is_on_time = before_release + wait_s - EARLY_S <= now <= after_release + wait_s * JITTER + LATE_S
        check(is_on_time, f"delivery {attempt} came after {now - before_release:.2f} s instead of {wait_s} s")
    worker.commit(deliveries)


def backoff_holds_no_locks(queue: Queue) -> None:
    """More records than the lock limit can wait, while later records are delivered."""
    queue.create({"share.retry.backoff.ms": ONE_HOUR_MS, "share.partition.max.record.locks": 100})
    queue.produce(range(300))
    worker = queue.worker()
    queue.expect(worker.consume(300, release), [(offset, 1) for offset in range(300)])
    worker.close()
    queue.expect_finished()


def clean_close_costs_no_job(queue: Queue) -> None:
    """A client that closes with records that it has prefetched or not acknowledged neither delays nor drops them."""
    queue.create({"share.retry.backoff.ms": ONE_HOUR_MS, "share.delivery.count.limit": 1})
    for _ in range(3):
        queue.produce(range(10))
    worker = queue.worker(max_records=10)
    worker.receive()
    time.sleep(QUIET_S)
    worker.close()
    queue.expect(queue.worker().consume(30), [(offset, 1) for offset in range(30)])


def read_dead_letters(queue: Queue, topic: str, count: int) -> list[Message]:
    """Checks that the topic receives exactly `count` records."""
    with closing(Consumer(queue.cluster.client_options | {"group.id": topic, "enable.auto.commit": False})) as consumer:
        consumer.assign([TopicPartition(topic, 0, OFFSET_BEGINNING)])
        letters: list[Message] = consumer.consume(count, TIMEOUT_S) + consumer.consume(1, QUIET_S)
    check(not any(letter.error() for letter in letters), f"cannot read {topic}: {[letter.error() for letter in letters]}")
    check(len(letters) == count, f"{len(letters)} dead letters instead of {count}")
    return letters


def dead_letters(queue: Queue, copies_content: bool = True) -> None:
    """A rejected and an exhausted record are each copied once; the other records of their batch are not."""
    rejected, exhausted, limit = 3, 6, 3
    kinds: dict[int, Acknowledgement] = {rejected: "reject", exhausted: "release"}
    target = f"{queue.name}-dead"
    queue.cluster.create_topic(target)
    settings = {"errors.deadletterqueue.topic.name": target, "share.delivery.count.limit": limit}
    queue.create(settings if copies_content else settings | {"errors.deadletterqueue.copy.record.enable": "false"})
    queue.produce(range(10), "zstd")
    worker = queue.worker()
    expected = [(offset, 1) for offset in range(10)] + [(exhausted, attempt) for attempt in range(2, limit + 1)]
    queue.expect(worker.consume(len(expected), lambda one: kinds.get(one.offset, "accept")), expected)

    attempts = {rejected: 1, exhausted: limit}
    for letter in read_dead_letters(queue, target, len(attempts)):
        headers = dict(letter.headers() or [])
        offset = int(headers.get("__dlq.errors.offset", -1))
        check(offset in attempts, f"an unexpected or repeated dead letter has the headers {headers}")
        source = {"topic": queue.name, "partition": 0, "group": queue.name, "delivery.count": attempts.pop(offset)}
        for name, value in source.items():
            check(headers.get(f"__dlq.errors.{name}") == str(value).encode(), f"__dlq.errors.{name} is not {value}: {headers}")
        check(headers.get("__dlq.errors.message"), f"__dlq.errors.message is missing: {headers}")
        original, content = queue.records[offset], (letter.key(), letter.value(), headers.get(HEADER))
        copy = (original.key.encode(), original.value.encode(), original.header.encode()) if copies_content else (None, None, None)
        check(content == copy, f"the dead letter of offset {offset} contains {content} instead of {copy}")
        check(letter.timestamp()[1] > original.timestamp, "the dead letter has no new timestamp")
    worker.close()
    queue.expect_finished()


def dead_letters_without_content(queue: Queue) -> None:
    dead_letters(queue, copies_content=False)


def key_order(queue: Queue) -> None:
    """Only the oldest unfinished record of a key is delivered, also after a release, and long polls do not throttle the key."""
    keys, records_per_key = 5, 60
    queue.create({"share.ordering": "key"})
    for codec in ("none", "lz4"):
        queue.produce((index % keys for index in range(keys * records_per_key // 2)), codec)
    unfinished: dict[str, list[int]] = defaultdict(list)
    for offset, record in enumerate(queue.records):
        unfinished[record.key].append(offset)

    def policy(one: Delivery) -> Acknowledgement:
        return "release" if one.offset % 37 == 0 and one.attempt == 1 else "accept"

    worker = queue.worker()
    deliveries: list[Delivery] = []
    started = 0.0
    while any(unfinished.values()):
        polled = worker.receive()
        started = started or time.monotonic()
        for one in polled:
            oldest = unfinished[one.content.key][:1]
            check(oldest == [one.offset], f"received {one}, but the oldest unfinished offset of its key is {oldest}")
        worker.commit(polled, policy)
        for one in polled:
            if policy(one) == "accept":
                unfinished[one.content.key].pop(0)
        deliveries += polled
    # A key that waited for a fetch of 500 ms after every record would advance by two records a second.
    rate = records_per_key / (time.monotonic() - started)
    check(rate > 4, f"each key advanced by only {rate:.1f} records a second")
    offsets = range(len(queue.records))
    queue.expect(deliveries, [(offset, 1) for offset in offsets] + [(offset, 2) for offset in offsets[::37]])


def key_blocks_other_members(queue: Queue) -> None:
    """A locked record blocks its key for every member, until it is accepted or rejected."""
    queue.create({"share.ordering": "key"})
    queue.produce(["a", "b"])
    holder = queue.worker("librdkafka")
    held = holder.receive()
    queue.expect(held, [(0, 1), (1, 1)])
    queue.produce(["a", "b", "c"])
    worker = queue.worker()
    queue.expect(worker.consume(1), [(4, 1)])
    worker.expect_nothing()
    holder.commit(held, lambda one: "reject" if one.offset else "accept")
    queue.expect(worker.consume(2), [(2, 1), (3, 1)])


def backoff_blocks_one_key(queue: Queue) -> None:
    """A waiting record blocks neither other keys nor, if its key is null, other null keys."""
    queue.create({"share.ordering": "key", "share.retry.backoff.ms": ONE_HOUR_MS})
    queue.produce(["a", None, "b"] * 3)
    worker = queue.worker()
    deliveries = worker.consume(7, lambda one: "release" if one.offset < 2 else "accept")
    queue.expect(deliveries, [(offset, 1) for offset in (0, 1, 2, 4, 5, 7, 8)])
    worker.expect_nothing()


ALL_CLIENTS = [
    backoff,
    backoff_holds_no_locks,
    clean_close_costs_no_job,
    dead_letters,
    dead_letters_without_content,
    key_order,
    key_blocks_other_members,
    backoff_blocks_one_key,
]
