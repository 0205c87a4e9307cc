"""A Kafka client outside the containers."""

import secrets

from confluent_kafka import Consumer, Producer
from confluent_kafka.admin import AdminClient, NewTopic


def exchange_records(bootstrap, settings=None):
    """Writes to and reads from three partitions of a new topic. Returns the advertised addresses."""
    config, topic = {"bootstrap.servers": bootstrap} | (settings or {}), secrets.token_hex(4)
    admin, producer = AdminClient(config), Producer(config | {"enable.idempotence": True})
    admin.create_topics([NewTopic(topic, 3)])[topic].result(60)
    for partition in range(3):
        producer.produce(topic, str(partition), partition=partition)
    assert producer.flush(60) == 0
    with Consumer(config | {"group.id": topic, "auto.offset.reset": "earliest"}) as consumer:
        consumer.subscribe([topic])
        assert sorted(record.value() for record in consumer.consume(3, 60)) == [b"0", b"1", b"2"]
    return sorted(f"{broker.host}:{broker.port}" for broker in admin.list_topics(timeout=60).brokers.values())
