"""Kafka clients for the tests."""

import json

from confluent_kafka import Consumer, KafkaError, Producer, TopicPartition

from tests.common.brokers import KAFKA

CONTENT = {"schema.validation.value": "content"}


def framed(schema_id, payload):
    return b"\0" + schema_id.to_bytes(4, "big") + payload


def producer(cluster, **settings):
    settings = {name.replace("_", "."): value for name, value in settings.items()}
    return Producer({"bootstrap.servers": cluster.addresses(KAFKA), "enable.idempotence": True, "log_level": 0, **settings})


def send(client, topic, *values, **options):
    """Returns the error of each value."""
    errors = {}
    client.list_topics(topic, 30)
    for index, value in enumerate(values):
        client.produce(topic, value, partition=0, on_delivery=lambda error, _, index=index: errors.update({index: error}), **options)
    assert client.flush(60) == 0
    return [errors[index] for index in range(len(values))]


def read(cluster, topic):
    settings = {"bootstrap.servers": cluster.addresses(KAFKA), "group.id": "test", "enable.partition.eof": True, "enable.auto.commit": False}
    consumer, messages = Consumer(settings | {"fetch.wait.max.ms": 10}), []
    consumer.assign([TopicPartition(topic, 0, 0)])
    while not (message := consumer.poll(60)).error():
        messages.append(message)
    consumer.close()
    assert message.error().code() == KafkaError._PARTITION_EOF
    return messages


def decoded(cluster, topic, *flags):
    return [json.loads(line) for line in cluster.command("consume", topic, "-e", "--decode", *flags).split("\n")[:-1]]
