"""cluster.py make ADDRESS | fill ADDRESS MEGABYTES | compare THERE HERE: fills a Kafka cluster with edge cases, and verifies its copy."""

import random
import sys
import time
from collections.abc import Iterator

from confluent_kafka import (
    Consumer,
    KafkaError,
    KafkaException,
    Message,
    Producer,
    TopicPartition,
)
from confluent_kafka.admin import AdminClient, ConfigResource, NewTopic

# What is compacted there meanwhile would still be here.
LATER = {"min.compaction.lag.ms": "86400000"}
# Partitions and settings of each topic.
TOPICS: dict[str, tuple[int, dict[str, str]]] = {
    "plain": (3, {}),
    "__users-own.x": (1, {"retention.ms": "123456789"}),
    "compacted": (2, {"cleanup.policy": "compact"} | LATER),
    "both": (1, {"cleanup.policy": "compact,delete", "segment.bytes": "2000000"} | LATER),
    "stamped": (1, {"message.timestamp.type": "LogAppendTime"}),
    "large": (1, {"max.message.bytes": "9000000"}),
    "transactions": (2, {"flush.messages": "7"}),
    "trimmed": (1, {}),
    "a.b-c_D": (1, {"retention.bytes": "900000000"}),
    "empty": (4, {"preallocate": "true"}),
}
# Kafka 2 keeps messages in older formats where it is told to.
OLDER = {
    "format-0": {"message.format.version": "0.9.0"},
    "format-0-gzip": {"message.format.version": "0.9.0", "compression.type": "gzip"},
    "format-0-lz4": {"message.format.version": "0.9.0", "compression.type": "lz4"},
    "format-1": {"message.format.version": "0.10.2"},
    "format-1-snappy": {"message.format.version": "0.10.2", "compression.type": "snappy"},
}
# Where groups are: group, topic, offset.
GROUPS = [("readers", "plain", 100), ("mirror-maker", "both", 77), ("t x/ü", "transactions", 90), ("late", "trimmed", 700)]
# Settings that decide what a topic takes and keeps.
SETTINGS = ["cleanup.policy", "max.message.bytes", "retention.bytes", "retention.ms"]
TRIMMED_BEFORE = 500
LARGEST = 9_000_000


def make_topic(admin: AdminClient, name: str, partitions: int, settings: dict[str, str]) -> None:
    """Makes a topic, if the cluster can have one with these settings."""
    while True:
        try:
            admin.create_topics([NewTopic(name, partitions, 1, config=settings)])[name].result()
        except KafkaException as error:
            code = error.args[0].code()
            if code in (KafkaError.INVALID_CONFIG, KafkaError.INVALID_REQUEST):
                return
            if code != KafkaError.TOPIC_ALREADY_EXISTS:
                time.sleep(0.5)
                continue
        return


def make(address: str) -> None:
    """All topics, one of which has lost its first records."""
    admin = AdminClient({"bootstrap.servers": address})
    for name, settings in OLDER.items():
        make_topic(admin, name, 1, settings)
    for name, (partitions, settings) in TOPICS.items():
        make_topic(admin, name, partitions, settings)
    producer = Producer({"bootstrap.servers": address})
    for number in range(2 * TRIMMED_BEFORE):
        producer.produce("trimmed", b"%d" % number)
    producer.flush(60)
    place = TopicPartition("trimmed", 0, TRIMMED_BEFORE)
    admin.delete_records([place])[place].result()


def fill(address: str, megabytes: int) -> None:
    admin = AdminClient({"bootstrap.servers": address})
    known = admin.list_topics(timeout=60).topics
    older = [name for name in OLDER if name in known]
    failures: list[KafkaError] = []

    def told(error: KafkaError | None, _: Message) -> None:
        if error:
            failures.append(error)

    codecs = ["none", "gzip", "snappy", "lz4"] + ([] if older else ["zstd"])
    common = {"bootstrap.servers": address, "linger.ms": 20, "message.max.bytes": LARGEST}
    producers = [Producer(common | {"compression.type": codec}) for codec in codecs]
    choice = random.Random(7)
    noise = choice.randbytes(1 << 20)
    names = [name for name in TOPICS if name not in ("empty", "transactions")] + older
    number = size = 0
    while size < megabytes << 20:
        name = names[number % len(names)]
        producer = producers[number // 1000 % len(producers)]
        begin, length = choice.randrange(1 << 19), choice.choice([0, 10, 200, 2000])
        is_keyed = name in ("compacted", "both") or number % 3 > 0
        while True:
            try:
                producer.produce(
                    name,
                    None if number % 97 == 0 else b"%d " % number + noise[begin : begin + length],
                    b"k%d" % (number % 5000) if is_keyed else None,
                    partition=number % TOPICS.get(name, (1, {}))[0],
                    headers=[("h", b"1"), ("h", None)] if number % 5 == 0 and name not in older else [],
                    on_delivery=told,
                )
                break
            except BufferError:
                producer.poll(0.1)
        producer.poll(0)
        number += 1
        size += length + 20
    producers[0].produce("large", noise * 5, on_delivery=told)
    left = sum(producer.flush(120) for producer in producers)
    transactions = Producer({"bootstrap.servers": address, "transactional.id": "some"})
    transactions.init_transactions(60)
    for at in range(60):
        transactions.begin_transaction()
        for record in range(50):
            transactions.produce("transactions", b"%d.%d" % (at, record), partition=record % 2, on_delivery=told)
        transactions.flush(60)
        if at % 3 == 1:
            transactions.abort_transaction(60)
        else:
            transactions.commit_transaction(60)
    for group, topic, offset in GROUPS:
        consumer = Consumer({"bootstrap.servers": address, "group.id": group})
        consumer.commit(offsets=[TopicPartition(topic, 0, offset)], asynchronous=False)
        consumer.close()
    if failures or left:
        sys.exit(f"{len(failures)} records were refused, {left} have no answer: {failures[:1]}")
    print(f"{number} records in {len(names) + 2} topics")


def reader(address: str, group: str) -> Consumer:
    return Consumer(
        {
            "bootstrap.servers": address,
            "group.id": group,
            "enable.auto.commit": False,
            "enable.partition.eof": True,
            "isolation.level": "read_committed",
            "auto.offset.reset": "earliest",
            "fetch.message.max.bytes": 2 * LARGEST,
        }
    )


def records(consumer: Consumer, place: TopicPartition) -> Iterator[tuple[object, ...]]:
    """All from there on. A time that nobody has set is none."""
    consumer.assign([place])
    while True:
        message = consumer.poll(60)
        if message is None:
            sys.exit(f"{place.topic}/{place.partition}: no record and no end")
        if error := message.error():
            if error.code() == KafkaError._PARTITION_EOF:
                return
            sys.exit(f"{place.topic}/{place.partition}: {error}")
        kind, time_ms = message.timestamp()
        yield message.offset(), message.key(), message.value(), tuple(message.headers() or ()), time_ms if kind else None


def is_same(there: tuple[object, ...] | None, here: tuple[object, ...] | None) -> bool:
    if there is None or here is None:
        return there is here
    return there[:4] == here[:4] and there[4] in (None, here[4])


def settings(address: str, topic: str) -> dict[str, str]:
    resource = ConfigResource(ConfigResource.Type.TOPIC, topic)
    admin = AdminClient({"bootstrap.servers": address})
    found = admin.describe_configs([resource])[resource].result()
    return {key: found[key].value for key in SETTINGS}


def compare(there: str, here: str) -> None:
    both = [reader(address, "compare") for address in (there, here)]
    topics = both[0].list_topics(timeout=60).topics
    count, differences = 0, []
    for topic, known in topics.items():
        if topic in ("__consumer_offsets", "__transaction_state"):
            continue
        if settings(there, topic) != settings(here, topic):
            differences.append(f"{topic}: {settings(there, topic)} there, {settings(here, topic)} here")
        for partition in known.partitions:
            copy = records(both[1], TopicPartition(topic, partition, 0))
            for record in records(both[0], TopicPartition(topic, partition, 0)):
                count += 1
                if not is_same(record, next(copy, None)):
                    differences.append(f"{topic}/{partition}: record {count}")
                    break
            else:
                if next(copy, None) is not None:
                    differences.append(f"{topic}/{partition}: more records here")
    for group, topic, _ in GROUPS:
        at = [reader(address, group) for address in (there, here)]
        places = [consumer.committed([TopicPartition(topic, 0)], 60)[0] for consumer in at]
        first = [next(records(consumer, place), None) for consumer, place in zip(both, places, strict=True)]
        if not is_same(*first):
            differences.append(f"group {group}: {places}")
    if differences:
        sys.exit("\n".join(differences))
    print(f"{count} records, {len(topics)} topics and {len(GROUPS)} groups are the same")


if __name__ == "__main__":
    if sys.argv[1] == "make":
        make(sys.argv[2])
    elif sys.argv[1] == "fill":
        fill(sys.argv[2], int(sys.argv[3]))
    else:
        compare(*sys.argv[2:])
