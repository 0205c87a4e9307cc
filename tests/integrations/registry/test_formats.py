"""Compares our Avro and Protobuf with the libraries of Apache, fastavro and Google."""

import base64
import importlib
import io
import itertools
import json
import pkgutil
from datetime import UTC, date, datetime
from decimal import Decimal

import avro.schema
import fastavro
import google.type
from avro.compatibility import ReaderWriterCompatibilityChecker, SchemaCompatibilityType
from google.protobuf import descriptor_pb2

from tests.integrations.registry.clients import (
    CONTENT,
    decoded,
    framed,
    producer,
    read,
    send,
)
from tests.integrations.registry.servers import record

ENUM = {"type": "enum", "name": "E", "symbols": ["A", "B"]}
TYPES = [
    *("null", "boolean", "int", "long", "float", "double", "bytes", "string"),
    *(["int"], ["null", "long"], ["int", "string"], ["null", record("R", a="int")]),
    *({"type": "array", "items": kind} for kind in ("int", "long")),
    *({"type": "fixed", "name": "F", "size": size} for size in (1, 2)),
    {"type": "map", "values": "int"},
    *(ENUM, ENUM | {"symbols": ["A"]}, ENUM | {"symbols": ["A"], "default": "A"}),
    *(record("R"), record("R", a="int"), record("x.R", a="long"), record("S", a="int") | {"aliases": ["R"]}, record("R", a=["int", "R"])),
    *(record("R") | {"fields": [{"name": "b", "type": "int", **more}]} for more in ({"default": 0}, {"aliases": ["a"]})),
]


def test_avro_compatibility_is_that_of_apache_avro(cluster):
    for index, writer in enumerate(TYPES):
        cluster.register(f"w{index}", writer)
    for reader, (index, writer) in itertools.product(TYPES, enumerate(TYPES)):
        result = ReaderWriterCompatibilityChecker().get_compatibility(*(avro.schema.parse(json.dumps(one)) for one in (reader, writer)))
        ours = cluster.rest("POST", f"/compatibility/subjects/w{index}/versions/1", {"schema": json.dumps(reader)})
        assert ours["is_compatible"] == (result.compatibility == SchemaCompatibilityType.compatible), (reader, writer)


def test_avro_payloads_are_those_of_fastavro(cluster):
    fields = {
        "a": ("long", 2**63 - 1, 2**63 - 1),
        "b": ("double", 0.1 + 0.2, 0.1 + 0.2),
        "c": (["null", "string"], "Müller\n", "Müller\n"),
        "d": (["int", "bytes"], b"\0\xff", {"bytes": "\0\xff"}),
        "e": ({"type": "map", "values": {"type": "array", "items": ENUM}}, {"x": ["B"], "": []}, {"x": ["B"], "": []}),
        "f": ({"type": "bytes", "logicalType": "decimal", "precision": 20, "scale": 3}, Decimal("-128.129"), "-128.129"),
        "g": ({"type": "int", "logicalType": "date"}, date(2024, 2, 29), "2024-02-29"),
        "h": ({"type": "long", "logicalType": "timestamp-micros"}, datetime(2026, 1, 2, 3, 4, 5, 6, UTC), "2026-01-02T03:04:05.000006Z"),
    }
    types, value, shown = ({name: field[part] for name, field in fields.items()} for part in range(3))
    schema, payload = record("All", **types), io.BytesIO()
    fastavro.schemaless_writer(payload, schema, value)
    data = framed(cluster.register("t-value", schema), payload.getvalue())
    cluster.create_topic("t", 1, CONTENT)
    assert send(producer(cluster), "t", data) == [None]
    assert decoded(cluster, "t") == [shown]
    copy = cluster.command("consume", "t", "-e", "--decode", "-o", "jsonl")
    assert "--encode" in cluster.run("produce", "t", "--format=json", stdin=copy).stderr
    assert cluster.run("produce", "t", "--format=json", "--encode", stdin=copy).returncode == 0
    assert [message.value() for message in read(cluster, "t")] == [data, data]


def comparable(messages):
    for message in messages:
        message.field.sort(key=lambda field: field.number)
        for field in message.field:
            field.ClearField("json_name")
        comparable(message.nested_type)
    return list(messages)


def test_descriptors_from_protoc_keep_their_declarations(cluster):
    names = [f"google.type.{module.name}" for module in pkgutil.iter_modules(google.type.__path__)]
    for name in [*names, "google.rpc.error_details_pb2", "google.protobuf.struct_pb2", "google.protobuf.type_pb2"]:
        original = importlib.import_module(name).DESCRIPTOR.serialized_pb
        body = {"schemaType": "PROTOBUF", "schema": base64.b64encode(original).decode()}
        schema_id = cluster.rest("POST", f"/subjects/{name}/versions", body)["id"]
        returned = base64.b64decode(cluster.rest("GET", f"/schemas/ids/{schema_id}?format=serialized")["schema"])
        before, after = map(descriptor_pb2.FileDescriptorProto.FromString, (original, returned))
        assert comparable(after.message_type) == comparable(before.message_type), name
        assert (after.enum_type, after.options) == (before.enum_type, before.options), name
