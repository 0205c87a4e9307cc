"""Unchanged clients write and read validated topics while the registry's leader is killed."""

import json
import shutil
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from threading import Event

import pytest
from confluent_kafka.schema_registry import (
    SchemaRegistryClient,
    header_schema_id_serializer,
)
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONDeserializer, JSONSerializer
from confluent_kafka.schema_registry.protobuf import (
    ProtobufDeserializer,
    ProtobufSerializer,
)
from confluent_kafka.serialization import SerializationContext
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

from tests.common.brokers import KAFKA
from tests.integrations.registry.clients import CONTENT, decoded, producer, read, send
from tests.integrations.registry.servers import HERE, TOOLS, record

FORMATS = ("avro", "json", "protobuf")
Field = descriptor_pb2.FieldDescriptorProto


def message_class(version):
    """The second message of a file that imports another."""
    pool = descriptor_pool.DescriptorPool()
    pool.Add(descriptor_pb2.FileDescriptorProto(name="shop/base.proto", syntax="proto3", message_type=[{"name": "Base"}]))
    fields = [Field(name="n", number=1, type="TYPE_INT32"), Field(name=f"v{version}", number=2, type="TYPE_MESSAGE", type_name=".Base")]
    messages = [{"name": "First"}, {"name": "Event", "field": fields}]
    pool.Add(descriptor_pb2.FileDescriptorProto(name="event.proto", syntax="proto3", dependency=["shop/base.proto"], message_type=messages))
    return message_factory.GetMessageClass(pool.FindMessageTypeByName("Event"))


def serialize(registry, context, number):
    """Each number has its own schema version. Odd ones have a GUID in a header."""
    conf = {"schema.id.serializer": header_schema_id_serializer} if number % 2 else {}
    if context.topic == "avro":
        # The deserializer rejects payloads below six bytes, even if their ID is in a header.
        return AvroSerializer(registry, json.dumps(record("Event", n="double") | {"doc": str(number)}), conf=conf)({"n": number}, context)
    if context.topic == "json":
        schema = {"title": "Event", "type": "object", "properties": {"n": {"type": "integer", "maximum": number}}}
        return JSONSerializer(json.dumps(schema), registry, conf=conf)({"n": number}, context)
    kind = message_class(number)
    data = ProtobufSerializer(kind, registry, conf)(kind(n=number), context)
    assert ProtobufDeserializer(kind, {}, registry)(data, context).n == number
    return data


def deserialize(registry, message):
    context = SerializationContext(message.topic(), "value", message.headers())
    if context.topic == "protobuf":
        return ProtobufDeserializer(message_class(0), schema_registry_client=registry)(message.value(), context).n
    reader = AvroDeserializer(registry) if context.topic == "avro" else JSONDeserializer(None, schema_registry_client=registry)
    return reader(message.value(), context)["n"]


def kill_leaders(cluster, times):
    for _ in range(times):
        time.sleep(1)
        cluster.kill(cluster.leader())
        time.sleep(1.5)
        cluster.start()


def test_python_serializers_work_while_brokers_are_killed(start):
    cluster, stop = start(3), Event()
    cluster.command("registry", "enable")

    def write(topic):
        registry, client, count = SchemaRegistryClient({"url": cluster.urls()}), producer(cluster), 0
        while not stop.wait(0.2) or count < 2:
            context = SerializationContext(topic, "value", [])
            assert send(client, topic, serialize(registry, context, count), headers=context.headers) == [None]
            count += 1
        return count

    for topic in FORMATS:
        cluster.create_topic(topic, 1, CONTENT)
    with ThreadPoolExecutor() as pool:
        counts = pool.map(write, FORMATS)
        try:
            kill_leaders(cluster, 2)
        finally:
            stop.set()
    registry = SchemaRegistryClient({"url": cluster.urls()})
    for topic, count in zip(FORMATS, counts, strict=True):
        flags = ["--message=Event"] if topic == "protobuf" else []
        assert cluster.run("produce", topic, "--encode", *flags, stdin='{"n": -5}').returncode == 0
        expected = [*range(count), -5]
        assert [deserialize(registry, message) for message in read(cluster, topic)] == expected
        assert decoded(cluster, topic) == [{"n": number} for number in expected]
        assert len(registry.get_versions(f"{topic}-value")) == count


@pytest.mark.parametrize("language", ["go", "node"])
def test_other_languages_work_while_brokers_are_killed(start, language):
    if not shutil.which(language):
        pytest.skip(f"{language} is not installed")
    home = shutil.copytree(HERE / language, TOOLS / language, dirs_exist_ok=True)
    build, command = {
        "go": (["go", "build", "-o", "client"], [home / "client"]),
        "node": (["npm", "install", "--ignore-scripts", "--no-audit"], ["node", home / "client.mjs"]),
    }[language]
    subprocess.run(build, cwd=home, check=True)
    cluster = start(3)
    cluster.command("registry", "enable")
    cluster.create_topic("events", 1, CONTENT)
    with subprocess.Popen([*command, cluster.addresses(KAFKA), cluster.urls()], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as client:
        try:
            kill_leaders(cluster, 3)
            count = int(client.communicate(timeout=90)[0])
        finally:
            client.kill()
    assert count > 3
    # kafkajs repeats a record whose acknowledgement was lost.
    assert {value["n"] for value in decoded(cluster, "events")} == set(range(count))
    assert len(cluster.rest("GET", "/subjects/events-value/versions")) == count


@pytest.mark.parametrize("normalize", [False, True])
def test_nested_messages_keep_their_type_between_maps(cluster, normalize):
    def numbers(*names):
        return [Field(name=name, number=number, type="TYPE_INT32", label="LABEL_OPTIONAL") for number, name in enumerate(names, 1)]

    names, pool, order = ["Paid", "Refunded", "Closed"], descriptor_pool.DescriptorPool(), descriptor_pb2.DescriptorProto(name="Order")
    for number, name in enumerate(names, 1):
        order.field.add(name=name.lower(), number=number, label="LABEL_REPEATED", type="TYPE_MESSAGE", type_name=f".Order.{name}Entry")
        order.nested_type.add(name=f"{name}Entry", field=numbers("key", "value"), options={"map_entry": True})
        order.nested_type.add(name=name, field=numbers(name))
    pool.Add(descriptor_pb2.FileDescriptorProto(name="order.proto", syntax="proto3", message_type=[order]))
    cluster.create_topic("t", 1, CONTENT)
    for name in names:
        kind = message_factory.GetMessageClass(pool.FindMessageTypeByName(f"Order.{name}"))
        serializer = ProtobufSerializer(kind, SchemaRegistryClient({"url": cluster.urls()}), {"normalize.schemas": normalize})
        assert send(producer(cluster), "t", serializer(kind(**{name: 70}), SerializationContext("t", "value"))) == [None]
    assert decoded(cluster, "t") == [{name: 70} for name in names]
