"""steps.py BOOTSTRAP: librdkafka runs the steps that client.py describes."""

import sys
import threading

from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition

TIMEOUT_S = 180


class Steps:
    def __init__(self, bootstrap: str) -> None:
        self.options = {"bootstrap.servers": bootstrap}

    def init(self, name: str, timeout_ms: str) -> None:
        options = {"transactional.id": name, "transaction.timeout.ms": timeout_ms, "debug": "eos,msg"}
        self.producer = Producer({**self.options, **options})
        self.producer.init_transactions(TIMEOUT_S)

    def begin(self) -> None:
        self.producer.begin_transaction()

    def send(self, topic: str, partitions: str, value: str) -> None:
        results = []
        if int(partitions) > 1:
            # librdkafka rejects partitions that are not in its metadata.
            self.producer.list_topics(topic, TIMEOUT_S)
        for partition in range(int(partitions)):
            self.producer.produce(topic, value, partition=partition, on_delivery=lambda error, _: results.append(error))
        self.producer.flush()
        if error := next(filter(None, results), None):
            raise KafkaException(error)

    def consumer(self, topic: str, instance: str | None = None) -> Consumer:
        options = {"group.id": topic, "group.instance.id": instance, "enable.auto.commit": False}
        consumer = Consumer({**self.options, **options})
        joined = threading.Event()
        consumer.subscribe([topic], on_assign=lambda *_: joined.set())
        while not joined.is_set():
            consumer.poll(0.05)
        self.member = consumer.consumer_group_metadata()
        return consumer

    def visit(self, topic: str, instance: str | None = None) -> None:
        self.consumer(topic, instance).close()

    def join(self, topic: str) -> None:
        consumer = self.consumer(topic)

        def stay() -> None:
            while True:
                consumer.poll(1)

        threading.Thread(target=stay, daemon=True).start()

    def offsets(self, topic: str) -> None:
        self.producer.send_offsets_to_transaction([TopicPartition(topic, 0, 1)], self.member, TIMEOUT_S)

    def commit(self) -> None:
        self.producer.commit_transaction(TIMEOUT_S)

    def abort(self) -> None:
        self.producer.abort_transaction(TIMEOUT_S)


if __name__ == "__main__":
    steps = Steps(sys.argv[1])
    for line in sys.stdin:
        step, *arguments = line.split()
        try:
            getattr(steps, step)(*arguments)
            print("ok", flush=True)
        except (KafkaException, SystemError) as error:
            # A fatal error during a flush comes wrapped.
            cause = error
            while cause.__cause__:
                cause = cause.__cause__
            print(f"{cause.args[0].name()}: {cause.args[0].str()}", flush=True)
