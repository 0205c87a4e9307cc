"""Share group behavior that Timberline and Kafka have in common. Each scenario runs with several clients."""

import time

from tests.common.processes import check
from tests.kafka.queues.workers import Acknowledgement, Delivery, Queue, release

CODECS = ("none", "gzip", "snappy", "lz4", "zstd")
BATCH_RECORDS = 300
DELIVERY_LIMIT = 5
LOCK_MS = 3000


def implicit(queue: Queue) -> None:
    """The next poll accepts the records of the previous one."""
    queue.create()
    queue.produce(range(200))
    worker = queue.worker(implicit=True)
    deliveries: list[Delivery] = []
    while len(deliveries) < 200:
        deliveries += worker.receive()
    queue.expect(deliveries, [(offset, 1) for offset in range(200)])
    worker.expect_nothing()
    worker.commit([])
    worker.close()
    queue.expect_finished()


def explicit(queue: Queue) -> None:
    """Of the accepted, released and rejected records of one batch, only the released ones return."""
    kinds: list[Acknowledgement] = ["accept", "release", "reject"]
    queue.create()
    queue.produce(range(90))
    worker = queue.worker()
    deliveries = worker.consume(120, lambda one: kinds[one.offset % 3] if one.attempt == 1 else "accept")
    queue.expect(deliveries, [(offset, 1) for offset in range(90)] + [(offset, 2) for offset in range(1, 90, 3)])
    worker.close()
    queue.expect_finished()


def lower_offsets(queue: Queue) -> None:
    """A member receives released records below the offsets that it has already consumed."""
    queue.create()
    queue.produce(range(10))
    holder = queue.worker("librdkafka")
    held = holder.receive()
    queue.produce(range(10))
    worker = queue.worker()
    queue.expect(worker.consume(20 - len(held)), [(offset, 1) for offset in range(len(held), 20)])
    holder.commit(held, release)
    queue.expect(worker.consume(len(held)), [(one.offset, 2) for one in held])


def codecs(queue: Queue, max_records: int, record_limit: bool = False) -> None:
    """Consumes a batch in each codec. Most of its records are then redelivered, and finally a few.

    Timberline sends the stored batch if at least half of it is acquired, and otherwise rebuilds it.
    """

    def attempts(offset: int) -> int:
        return 3 if offset % 50 == 7 else 2 if offset % BATCH_RECORDS < BATCH_RECORDS * 2 // 3 else 1

    queue.create()
    for codec in CODECS:
        queue.produce(range(BATCH_RECORDS), codec)
    expected = [(offset, attempt + 1) for offset in range(len(queue.records)) for attempt in range(attempts(offset))]
    worker = queue.worker(max_records=max_records, record_limit=record_limit)
    deliveries: list[Delivery] = []
    while len(deliveries) < len(expected):
        polled = worker.consume(1, lambda one: "release" if one.attempt < attempts(one.offset) else "accept")
        check(not record_limit or len(polled) <= max_records, f"a poll returned {len(polled)} records; the limit is {max_records}")
        deliveries += polled
    queue.expect(deliveries, expected)
    worker.close()
    queue.expect_finished()


def small_fetches(queue: Queue) -> None:
    codecs(queue, BATCH_RECORDS // 20)


def large_fetches(queue: Queue) -> None:
    codecs(queue, BATCH_RECORDS * 2 // 3)


def record_limit(queue: Queue) -> None:
    codecs(queue, BATCH_RECORDS // 20, record_limit=True)


def delivery_limit(queue: Queue) -> None:
    """A record that is always released is finished after its last attempt."""
    queue.create()
    queue.produce(["poison"])
    worker = queue.worker()
    queue.expect(worker.consume(DELIVERY_LIMIT, release), [(0, attempt + 1) for attempt in range(DELIVERY_LIMIT)])
    worker.close()
    queue.expect_finished()


def close_releases(queue: Queue) -> None:
    """Closing a consumer releases its records long before their locks expire."""
    queue.create({"share.record.lock.duration.ms": 60_000})
    queue.produce(["held"])
    holder = queue.worker()
    holder.receive()
    holder.close()
    closed = time.monotonic()
    queue.expect(queue.worker("librdkafka").consume(1), [(0, 2)])
    check(time.monotonic() - closed < 30, "the record was redelivered only when its lock expired")


def lock_expiry(queue: Queue) -> None:
    """Another member receives a record whose lock has expired, and the first member can no longer accept it."""
    queue.create({"share.record.lock.duration.ms": LOCK_MS})
    queue.produce(["slow"])
    # With a record limit, franz-go does not prefetch the redelivery.
    holder = queue.worker(record_limit=True)
    held = holder.receive()
    rival = queue.worker("librdkafka")
    redelivered = rival.receive()
    queue.expect(redelivered, [(0, 2)])
    # The record must still be unfinished: Kafka confirms any acknowledgement below the start offset.
    check(holder.try_commit(held) != "ok", "an acceptance was confirmed after its lock had expired")
    rival.commit(redelivered)


def renew(queue: Queue) -> None:
    """A member that renews a lock keeps the record for twice the lock duration."""
    queue.create({"share.record.lock.duration.ms": LOCK_MS})
    queue.produce(["slow"])
    holder = queue.worker(record_limit=True)
    held = holder.receive()
    rival = queue.worker("librdkafka")
    deadline = time.monotonic() + 2 * LOCK_MS / 1000
    while time.monotonic() < deadline:
        holder.commit(held, lambda _: "renew")
        rival.expect_nothing(0.3)
    holder.commit(held)
    rival.expect_nothing()


ALL_CLIENTS = [implicit, explicit, lower_offsets, small_fetches, large_fetches, delivery_limit, close_releases, lock_expiry]
# These need version 2 of ShareFetch, which librdkafka does not support.
VERSION_2 = [record_limit, renew]
