"""A share consumer that uses librdkafka. workers.py describes its arguments and commands."""

import sys

from confluent_kafka import AcknowledgeType, KafkaException, Message, ShareConsumer

POLL_S, COMMIT_S = 0.2, 30


def describe(record: Message) -> str:
    if record.error():
        raise KafkaException(record.error())
    content = [(data or b"").decode() for data in (record.key(), record.value(), record.headers()[0][1])]
    return ",".join(map(str, [record.partition(), record.offset(), record.delivery_count(), record.timestamp()[1], *content]))


def main() -> None:
    bootstrap, group, topic, mode, max_records, _ = sys.argv[1:]
    options = {"bootstrap.servers": bootstrap, "group.id": group, "share.acknowledgement.mode": mode, "max.poll.records": max_records}
    with ShareConsumer(options) as consumer:
        consumer.subscribe([topic])
        for line in sys.stdin:
            command, *acknowledgements = line.split()
            if command == "poll":
                print(*map(describe, consumer.poll(POLL_S)), flush=True)
                continue
            for acknowledgement in acknowledgements:
                partition, offset, kind = acknowledgement.split(",")
                consumer.acknowledge_offset(topic, int(partition), int(offset), AcknowledgeType[kind.upper()])
            print(next(filter(None, consumer.commit_sync(COMMIT_S).values()), "ok"), flush=True)


if __name__ == "__main__":
    main()
