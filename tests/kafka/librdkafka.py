"""librdkafka.py write BOOTSTRAP TOPIC FROM TO | read BOOTSTRAP TOPIC GROUP: produces or consumes numbers with librdkafka.

`read` uses the KIP-848 group protocol, and stops after five seconds without records.

librdkafka.py transact BOOTSTRAP TOPIC FROM TO: the same numbers in transactions, some of which are aborted first.

librdkafka.py lines BOOTSTRAP TOPIC: the client of scenarios/retries.py.

librdkafka.py feed BOOTSTRAP TOPIC | follow BOOTSTRAP TOPIC GROUP: the clients of scenarios/regions.py.

librdkafka.py load: the client of `timberline drill --client`.
"""

import os
import sys
import threading
import time
from collections.abc import Callable

from confluent_kafka import Consumer, KafkaError, KafkaException, Message, Producer

CODECS = ["none", "gzip", "snappy", "lz4", "zstd"]

# Records of a transaction.
TRANSACTION = 50

# Records of one producer in `load`: what may go wrong at its start is tried often.
RECORDS_EACH = 1000


def write(bootstrap: str, topic: str, first: int, last: int) -> None:
    failures: list[KafkaError] = []
    producers = [
        Producer({"bootstrap.servers": bootstrap, "enable.idempotence": True, "compression.type": codec})
        for codec in CODECS
    ]
    for number in range(first, last + 1):
        # A key has one producer: its records stay in order.
        producer = producers[number % 17 % len(producers)]
        producer.produce(
            topic,
            str(number),
            str(number % 17),
            headers=[("number", b"yes"), ("number", None)],
            on_delivery=lambda error, _: failures.append(error) if error else None,
        )
        producer.poll(0)
        if number % 100 == 0:
            time.sleep(0.2)
    left = sum(producer.flush(60) for producer in producers)
    if failures or left:
        sys.exit(f"{len(failures)} failed, {left} without an answer: {failures[:1]}")


def lines(bootstrap: str, topic: str) -> None:
    producer = Producer({"bootstrap.servers": bootstrap, "enable.idempotence": True})
    results: list[KafkaError | None] = []
    for line in sys.stdin:
        producer.produce(topic, line.rstrip("\n"), on_delivery=lambda error, _: results.append(error))
        producer.flush()
        if error := results.pop():
            sys.exit(str(error))


def feed(bootstrap: str, topic: str) -> None:
    producer = Producer({"bootstrap.servers": bootstrap, "enable.idempotence": True})

    def report(error: KafkaError | None, message: Message) -> None:
        print(error or f"done {message.value().decode()}", flush=True)

    # Input arrives steadily, so polling once per line is enough.
    for number in map(str.strip, sys.stdin):
        producer.produce(topic, number, number, on_delivery=report)
        producer.poll(0)
    producer.flush()


def follow(bootstrap: str, topic: str, group: str) -> None:
    consumer = Consumer({"bootstrap.servers": bootstrap, "group.id": group})
    consumer.subscribe([topic])
    while True:
        if (message := consumer.poll(1)) is not None:
            print(message.error() or f"done {message.partition()}/{message.offset()} {message.value().decode()}", flush=True)


def transact(bootstrap: str, topic: str, first: int, last: int) -> None:
    producer = Producer({"bootstrap.servers": bootstrap, "transactional.id": topic})
    until_done(lambda: producer.init_transactions(30))
    for count, begin in enumerate(range(first, last + 1, TRANSACTION)):
        numbers = range(begin, min(begin + TRANSACTION, last + 1))
        if count % 4 == 0:
            send(producer, topic, numbers)
            until_done(lambda: producer.abort_transaction(30))
        while not commit(producer, topic, numbers):
            pass
        time.sleep(0.1)


def until_done(call: Callable[[], None]) -> None:
    """Repeats what may be repeated."""
    while True:
        try:
            return call()
        except KafkaException as error:
            if not error.args[0].retriable():
                raise


def send(producer: Producer, topic: str, numbers: range) -> None:
    producer.begin_transaction()
    for number in numbers:
        producer.produce(topic, str(number), str(number % 17))


def commit(producer: Producer, topic: str, numbers: range) -> bool:
    try:
        send(producer, topic, numbers)
        until_done(lambda: producer.commit_transaction(30))
        return True
    except KafkaException as error:
        if not error.args[0].txn_requires_abort():
            raise
        until_done(lambda: producer.abort_transaction(30))
        return False


def load() -> None:
    config = {"bootstrap.servers": os.environ["KAFKA"], "enable.idempotence": True, "linger.ms": 0}
    producer = Producer(config)
    ended = threading.Event()

    def answer() -> None:
        while not ended.is_set():
            producer.poll(0.1)

    answering = threading.Thread(target=answer)
    answering.start()
    for count, line in enumerate(sys.stdin, 1):
        partition, number, value = line.split()

        def told(error: KafkaError | None, message: Message, number: str = number) -> None:
            # One write each: two threads tell.
            os.write(1, f"{message.partition()} {number} {error or message.offset()}\n".encode())

        producer.produce(os.environ["TOPIC"], bytes.fromhex(value), partition=int(partition), on_delivery=told)
        if count % RECORDS_EACH == 0:
            # All of them are answered first, so that records stay in order.
            producer.flush()
            producer = Producer(config)
    ended.set()
    answering.join()
    producer.flush()


def read(bootstrap: str, topic: str, group: str) -> None:
    consumer = Consumer(
        {
            "bootstrap.servers": bootstrap,
            "group.id": group,
            "group.protocol": "consumer",
            "auto.offset.reset": "earliest",
        }
    )
    consumer.subscribe([topic])
    patience = 15.0
    while (message := consumer.poll(patience)) is not None:
        if message.error():
            if not message.error().retriable():
                sys.exit(str(message.error()))
            continue
        print(message.value().decode(), flush=True)
        patience = 5.0
    consumer.close()


if __name__ == "__main__":
    if sys.argv[1] == "write":
        write(sys.argv[2], sys.argv[3], int(sys.argv[4]), int(sys.argv[5]))
    elif sys.argv[1] == "transact":
        transact(sys.argv[2], sys.argv[3], int(sys.argv[4]), int(sys.argv[5]))
    elif sys.argv[1] == "lines":
        lines(*sys.argv[2:4])
    elif sys.argv[1] == "feed":
        feed(*sys.argv[2:4])
    elif sys.argv[1] == "follow":
        follow(*sys.argv[2:5])
    elif sys.argv[1] == "load":
        load()
    else:
        read(*sys.argv[2:5])
