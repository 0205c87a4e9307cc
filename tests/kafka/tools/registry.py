"""registry.py write BOOTSTRAP REGISTRY FROM TO | read BOOTSTRAP REGISTRY: numbers as Avro records in the topic `avro`.

The schema gains a field every 200 records. `read` stops after five seconds without records.
"""

import json
import sys
import time

from confluent_kafka import Consumer, KafkaError, Producer
from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.serialization import MessageField, SerializationContext

PLACE = SerializationContext("avro", MessageField.VALUE)


def schema(version: int) -> str:
    fields = [{"name": "number", "type": "long"}]
    fields += [{"name": f"field{one}", "type": ["null", "long"], "default": None} for one in range(version)]
    return json.dumps({"type": "record", "name": "Number", "fields": fields})


def write(bootstrap: str, registry: SchemaRegistryClient, first: int, last: int) -> None:
    failures: list[KafkaError] = []
    producer = Producer({"bootstrap.servers": bootstrap, "enable.idempotence": True})
    for number in range(first, last + 1):
        if (number - first) % 200 == 0:
            serialize = AvroSerializer(registry, schema((number - first) // 200))
            time.sleep(0.2)
        producer.produce(
            PLACE.topic,
            serialize({"number": number}, PLACE),
            on_delivery=lambda error, _: failures.append(error) if error else None,
        )
        producer.poll(0)
    if producer.flush(60) or failures:
        sys.exit(f"not written: {failures[:1]}")


def read(bootstrap: str, registry: SchemaRegistryClient) -> None:
    deserialize = AvroDeserializer(registry)
    consumer = Consumer({"bootstrap.servers": bootstrap, "group.id": "avro", "auto.offset.reset": "earliest"})
    consumer.subscribe([PLACE.topic])
    patience = 15.0
    while (message := consumer.poll(patience)) is not None:
        if message.error():
            sys.exit(str(message.error()))
        print(deserialize(message.value(), PLACE)["number"], flush=True)
        patience = 5.0
    consumer.close()


if __name__ == "__main__":
    client = SchemaRegistryClient({"url": sys.argv[3]})
    if sys.argv[1] == "write":
        write(sys.argv[2], client, int(sys.argv[4]), int(sys.argv[5]))
    else:
        read(sys.argv[2], client)
