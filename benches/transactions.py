"""transactions.py latency BOOTSTRAP: measures the time from a commit request to its response, and to delivery at a read_committed
consumer. One acknowledged write is measured for comparison.

transactions.py throughput BOOTSTRAP: four producers that commit every 100 ms, and the same without transactions.

Uses librdkafka, and requires the topic `written` with 10 partitions. Called by benches/kafka_transactions.
"""

import sys
import threading
import time
from statistics import quantiles

from confluent_kafka import Consumer, Message, Producer, TopicPartition  # type: ignore[import-not-found]

TOPIC = "written"
PARTITIONS = 10
PATIENCE_S = 30.0

WARM_UP = 50
TRANSACTIONS = 500

PRODUCERS = 4
OPEN_S = 0.1
RUN_S = 8.0
PAUSE_S = 3.0
VALUE = bytes(1024)


class Reader(threading.Thread):
    """Reads committed records: the numbers of transactions."""

    def __init__(self, bootstrap: str) -> None:
        super().__init__(daemon=True)
        options = {"bootstrap.servers": bootstrap, "group.id": "reader", "isolation.level": "read_committed"}
        self.consumer = Consumer({**options, "enable.auto.commit": False})
        self.consumer.assign([TopicPartition(TOPIC, partition, 0) for partition in range(PARTITIONS)])
        self.counts: dict[int, int] = {}
        self.whole = threading.Condition()
        self.whole_at: dict[int, float] = {}

    def run(self) -> None:
        while True:
            message = self.consumer.poll(1)
            if message is not None and not message.error():
                self.take(message)

    def take(self, message: Message) -> None:
        number = int(message.value() or b"")
        self.counts[number] = self.counts.get(number, 0) + 1
        if self.counts[number] == PARTITIONS:
            with self.whole:
                self.whole_at[number] = time.perf_counter()
                self.whole.notify()

    def when(self, number: int) -> float:
        """When all records of a transaction were there."""
        with self.whole:
            if not self.whole.wait_for(lambda: number in self.whole_at, PATIENCE_S):
                sys.exit(f"transaction {number} is committed, and can't be read")
            return self.whole_at[number]


def latency(bootstrap: str) -> None:
    reader = Reader(bootstrap)
    reader.start()
    producer = Producer({"bootstrap.servers": bootstrap, "transactional.id": "writer", "linger.ms": 0})
    producer.init_transactions(PATIENCE_S)
    plain = Producer({"bootstrap.servers": bootstrap, "enable.idempotence": True, "linger.ms": 0})
    answered, readable, written = [], [], []
    for number in range(WARM_UP + TRANSACTIONS):
        producer.begin_transaction()
        for partition in range(PARTITIONS):
            producer.produce(TOPIC, str(number), partition=partition)
        producer.flush(PATIENCE_S)
        began = time.perf_counter()
        producer.commit_transaction(PATIENCE_S)
        ended = time.perf_counter()
        seen = reader.when(number)
        writes = time.perf_counter()
        plain.produce(TOPIC, "-1", partition=number % PARTITIONS)
        plain.flush(PATIENCE_S)
        if number >= WARM_UP:
            answered.append(1000 * (ended - began))
            readable.append(1000 * (seen - began))
            written.append(1000 * (time.perf_counter() - writes))
    for name, times in (("commit answered", answered), ("commit readable", readable), ("one write", written)):
        percentiles = quantiles(times, n=100)
        print(f"  {name}: p50 {percentiles[49]:.1f}, p99 {percentiles[98]:.1f} ms")


def write(bootstrap: str, transactional_id: str | None, until: float, written: list[int]) -> None:
    # Few may wait: a transaction is not to go on for long after its time.
    options: dict[str, str | int] = {"bootstrap.servers": bootstrap, "queue.buffering.max.messages": 2000}
    if transactional_id is None:
        producer = Producer({**options, "enable.idempotence": True})
    else:
        producer = Producer({**options, "transactional.id": transactional_id})
        producer.init_transactions(PATIENCE_S)
    count = 0
    while time.perf_counter() < until:
        if transactional_id is not None:
            producer.begin_transaction()
        ends = time.perf_counter() + OPEN_S
        while time.perf_counter() < ends:
            try:
                producer.produce(TOPIC, VALUE)
                count += 1
            except BufferError:
                producer.poll(0.001)
        if transactional_id is not None:
            producer.commit_transaction(PATIENCE_S)
    if producer.flush(PATIENCE_S):
        sys.exit("records without an answer")
    written.append(count)


def rate(bootstrap: str, *, in_transactions: bool) -> float:
    """Acknowledged MB a second."""
    written: list[int] = []
    began = time.perf_counter()
    threads = []
    for number in range(PRODUCERS):
        name = f"writer-{number}" if in_transactions else None
        threads.append(threading.Thread(target=write, args=(bootstrap, name, began + RUN_S, written)))
        threads[-1].start()
        # Their transactions end at different times.
        time.sleep(OPEN_S / PRODUCERS)
    for thread in threads:
        thread.join()
    if len(written) < PRODUCERS:
        sys.exit("not all producers got through")
    return sum(written) * len(VALUE) / (time.perf_counter() - began) / 1e6


def throughput(bootstrap: str) -> None:
    rates: dict[bool, list[float]] = {False: [], True: []}
    for in_transactions in (False, True, True, False):
        time.sleep(PAUSE_S)
        rates[in_transactions].append(rate(bootstrap, in_transactions=in_transactions))
    without, within = (sum(rates[which]) / 2 for which in (False, True))
    print(f"  four producers: {within:.0f} MB/s in transactions of 100 ms, {without:.0f} without: {within / without:.2f}")


if __name__ == "__main__":
    {"latency": latency, "throughput": throughput}[sys.argv[1]](sys.argv[2])
