"""The Rust client's typed records and Confluent's serializers read each other's values."""

import json
import os
import subprocess
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka.schema_registry import (
    Schema,
    SchemaReference,
    SchemaRegistryClient,
)
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.schema_registry.protobuf import (
    ProtobufDeserializer,
    ProtobufSerializer,
)
from confluent_kafka.serialization import SerializationContext
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

from tests.common.brokers import GRPC
from tests.integrations.registry.clients import CONTENT, framed, producer, read, send
from tests.integrations.registry.servers import RegistryCluster, record

PEER = Path(os.environ["TIMBERLINE"]).parent / "examples" / "typed_peer"
ORDERS = [{"id": -(2**63), "customer": "Zoë", "note": None}, {"id": 2**40, "customer": "ann", "note": "ring twice"}]
POISON = {"permanent": True}
CONTEXT = SerializationContext("orders", "value")

pytestmark = pytest.mark.skipif(not PEER.exists(), reason="run cargo build -p timberline-client --example typed_peer")


def rust(cluster: RegistryCluster, kind: str, action: str) -> list[Any]:
    command = [PEER, cluster.addresses(GRPC), kind, "orders", action]
    output = subprocess.run(command, input=json.dumps(ORDERS), stdout=subprocess.PIPE, text=True, timeout=60, check=True).stdout
    return [json.loads(line) for line in output.splitlines()]


def message_class(name: str, *, is_first: bool = False) -> Any:
    """A message of the peer's schema, or of one whose first message is the order."""
    fields = [
        {"name": "id", "number": 1, "type": "TYPE_INT64"},
        {"name": "customer", "number": 2, "type": "TYPE_STRING"},
        {"name": "note", "number": 3, "type": "TYPE_STRING", "proto3_optional": True, "oneof_index": 0},
    ]
    order = {"name": "Order", "field": fields, "oneof_decl": [{"name": "_note"}]}
    messages = [order] if is_first else [{"name": "First"}, {"name": "Events", "nested_type": [{"name": "Other"}, order]}]
    pool = descriptor_pool.DescriptorPool()
    pool.Add(descriptor_pb2.FileDescriptorProto(name="shop.proto", package="shop", syntax="proto3", message_type=messages))
    return message_factory.GetMessageClass(pool.FindMessageTypeByName(f"shop.{name}"))


@pytest.fixture
def registry(cluster: RegistryCluster) -> SchemaRegistryClient:
    cluster.command("registry", "enable")
    cluster.create_topic("orders", 1, CONTENT)
    return SchemaRegistryClient({"url": cluster.urls()})


def test_avro_crosses_languages_and_versions(cluster: RegistryCluster, registry: SchemaRegistryClient) -> None:
    older = AvroSerializer(registry, json.dumps(record("Order", id="int", client="string")))
    assert send(producer(cluster), "orders", older({"id": 7, "client": "bob"}, CONTEXT)) == [None]
    rust(cluster, "avro", "write")
    written = [message.value() for message in read(cluster, "orders")[1:]]
    assert [AvroDeserializer(registry)(value, CONTEXT) for value in written] == ORDERS
    same = AvroSerializer(registry, conf={"auto.register.schemas": False, "use.latest.version": True})
    assert [same(order, CONTEXT) for order in ORDERS] == written
    cluster.command("topic", "config", "orders", "--set", "schema.validation.value=none")
    assert send(producer(cluster), "orders", b"{}", framed(999, b"\0"), written[0][:-2], written[0] + b"\0", None) == [None] * 5
    assert rust(cluster, "avro", "read") == [{"id": 7, "customer": "bob", "note": None}, *ORDERS, *[POISON] * 5]


def test_avro_follows_references(cluster: RegistryCluster, registry: SchemaRegistryClient) -> None:
    cluster.register("address", record("Address", city="string"))
    text = json.dumps(record("Order", id="long", address="Address", customer="string"))
    serializer = AvroSerializer(registry, Schema(text, "AVRO", [SchemaReference("Address", "address", 1)]))
    assert send(producer(cluster), "orders", serializer({"id": 1, "address": {"city": "Oslo"}, "customer": "bob"}, CONTEXT)) == [None]
    assert rust(cluster, "avro", "read") == [{"id": 1, "customer": "bob", "note": None}]


def test_a_nested_protobuf_message_crosses_languages(cluster: RegistryCluster, registry: SchemaRegistryClient) -> None:
    kind, other = message_class("Events.Order"), message_class("Events.Other")
    rust(cluster, "protobuf", "write")
    received = [ProtobufDeserializer(kind, {}, registry)(message.value(), CONTEXT) for message in read(cluster, "orders")]
    assert received == [kind(**order) for order in ORDERS]
    values = [ProtobufSerializer(kind, registry)(kind(**order), CONTEXT) for order in ORDERS]
    assert send(producer(cluster), "orders", *values, ProtobufSerializer(other, registry)(other(), CONTEXT)) == [None] * 3
    assert rust(cluster, "protobuf", "read") == [*ORDERS, *ORDERS, POISON]


def test_the_latest_protobuf_schema_gives_the_same_bytes(cluster: RegistryCluster, registry: SchemaRegistryClient) -> None:
    kind = message_class("Order", is_first=True)
    values = [ProtobufSerializer(kind, registry)(kind(**order), CONTEXT) for order in ORDERS]
    rust(cluster, "first", "latest")
    assert [message.value() for message in read(cluster, "orders")] == values
    assert rust(cluster, "first", "read") == ORDERS
