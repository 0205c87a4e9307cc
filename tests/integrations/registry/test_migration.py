"""Schemas that come from Confluent's registry, or from generators."""

import json
import random
import re
import subprocess
import sys

from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.protobuf import ProtobufSerializer
from confluent_kafka.serialization import SerializationContext

from tests.integrations.registry.clients import decoded


def test_a_producer_with_custom_options_finds_the_version_without_them(cluster, tmp_path, monkeypatch):
    marks = 'syntax = "proto3"; import "google/protobuf/descriptor.proto"; extend google.protobuf.FieldOptions { bool personal = 50001; }'
    plain = 'syntax = "proto3"; import "marks.proto"; message Member { string email = 1; }'
    marked = plain.replace("= 1", "= 1 [(personal) = true]")
    (tmp_path / "marks.proto").write_text(marks)
    (tmp_path / "member.proto").write_text(marked)
    subprocess.run([sys.executable, "-m", "grpc_tools.protoc", "-I.", "--python_out=.", "marks.proto", "member.proto"], cwd=tmp_path, check=True)
    monkeypatch.syspath_prepend(tmp_path)
    member = __import__("member_pb2").Member

    def register(subject, text, *imports):
        references = [{"name": name, "subject": name, "version": 1} for name in imports]
        return cluster.rest("POST", f"/subjects/{subject}/versions", {"schemaType": "PROTOBUF", "schema": text, "references": references})["id"]

    register("marks.proto", marks)
    for text, expected in (plain, 2), (marked, 3):
        assert register("t-value", text, "marks.proto") == expected
        for registers in False, True:
            serialize = ProtobufSerializer(member, SchemaRegistryClient({"url": cluster.urls()}), {"auto.register.schemas": registers})
            assert serialize(member(email="a"), SerializationContext("t", "value"))[4] == expected


def pattern(rng, depth):
    if depth == 0:
        return rng.choice(["a", "b", "ä", ".", "[^a]", "^", "$", r"\b", "(?<=a)", "(?<!.b)"])
    form = rng.choice(["AB", "AB", "(A|B)", "(?=A)B", "(?!A)B", "A(?!B)", "(?:A)*", "(?:A)+?", "(A){2,3}"])
    return re.sub("[AB]", lambda _: pattern(rng, depth - 1), form)


def test_lookaround_agrees_with_pythons_engine(cluster):
    rng, checks, texts = random.Random(1), [], []
    for _ in range(400):
        source, samples = pattern(rng, 3), ["".join(rng.choices("abä", k=rng.randint(1, 6))) for _ in range(8)]
        matching = [text for text in samples if re.search(source, text, re.ASCII)]
        checks.append({"items": {"if": {"pattern": source}, "then": {"enum": [0, *matching]}, "else": {"not": {"enum": [0, *matching]}}}})
        texts.append(samples)
    cluster.register("t-value", {"items": checks}, schemaType="JSON")
    cluster.create_topic("t", 1, {})
    result = cluster.run("produce", "t", "--encode", stdin=json.dumps(texts))
    assert decoded(cluster, "t") == [texts], result.stderr


def test_a_registration_warns_of_what_cannot_be_evaluated(cluster):
    result = cluster.run("schema", "register", "s", "-", "--type", "json", stdin=json.dumps({"pattern": r"(a)\1"}))
    assert result.returncode == 0
    assert "backreferences" in result.stderr
