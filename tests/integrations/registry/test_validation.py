"""Validation by topic, decoding, and bad input."""

import re
import socket

import pytest
from confluent_kafka import KafkaError, KafkaException

from tests.common.brokers import HTTP
from tests.common.processes import wait_for
from tests.integrations.registry.clients import CONTENT, decoded, framed, producer, send
from tests.integrations.registry.servers import call, record


def test_a_valid_id_with_invalid_content_is_rejected(cluster):
    client = producer(cluster, linger_ms=1000)
    for level in ("id", "content"):
        cluster.create_topic(level, 1, {"schema.validation.value": level})
        own = cluster.register(f"{level}-value", record("R", name="string"))
    good, bad, foreign = framed(own, b"\2a"), framed(own, b"\4a"), framed(cluster.register("other", "string"), b"\2a")
    assert send(client, "id", good, bad, None) == [None] * 3
    assert send(client, "id", foreign)[0].code() == KafkaError.INVALID_RECORD
    errors = send(client, "content", good, bad)
    assert [error.name() for error in errors] == ["INVALID_RECORD"] * 2
    wait_for("the reason", lambda: re.search("record 1 of the batch.*/name", cluster.log(1).read_text()))
    assert "zero byte" in cluster.run("produce", "content", stdin="plain").stderr
    assert decoded(cluster, "content") == []
    assert cluster.metric(1, "timberline_registry_rejected_batches_total") == 3

    rows = decoded(cluster, "id", "-o", "jsonl", "--registry-url", cluster.urls())
    assert rows[0]["value_json"] == {"name": "a"}
    assert rows[1]["value"] == bad.decode() and "/name" in rows[1]["value_error"]
    _, found = call(cluster.port(1, HTTP), "GET", "/console/api/topics/id/records?value=%22name%22")
    assert [row["value"]["decoded"]["json"] for row in found["records"]] == ['{"name":"a"}']


def test_an_idempotent_producer_continues_after_an_invalid_record(cluster):
    cluster.create_topic("t", 1, CONTENT)
    schema_id, invalid = cluster.register("t-value", "int"), {0, 7, 8, 20}
    values = [b"bad" if number in invalid else framed(schema_id, bytes([2 * number])) for number in range(30)]
    errors = send(producer(cluster, batch_num_messages=1), "t", *values)
    assert {number for number, error in enumerate(errors) if error} == invalid
    assert decoded(cluster, "t") == [number for number in range(30) if number not in invalid]


def test_an_invalid_key_aborts_its_transaction(cluster):
    cluster.create_topic("t", 1, {"schema.validation.key": "id", "schema.subject.strategy": "topic-record"})
    good, bad = (framed(cluster.register(subject, record(name)), b"") for subject, name in [("t-a.K", "a.K"), ("t-key", "a.L")])
    client = producer(cluster, transactional_id="x")
    client.init_transactions(30)
    client.begin_transaction()
    assert send(client, "t", "1", key=good) == [None]
    assert send(client, "t", "2", key=bad)[0].code() == KafkaError.INVALID_RECORD
    with pytest.raises(KafkaException):
        client.commit_transaction(30)
    client.abort_transaction(30)
    client.begin_transaction()
    # librdkafka skips the rejected sequence, and bumps its epoch only when that has failed too.
    if send(client, "t", "3", key=good)[0] is not None:
        client.abort_transaction(30)
        client.begin_transaction()
        assert send(client, "t", "3", key=good) == [None]
    client.commit_transaction(30)
    assert decoded(cluster, "t", "--committed") == [3]


def test_a_remote_ref_never_contacts_the_test_listener(cluster):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}/a.json"
        status, error = call(cluster.registry_port(), "POST", "/subjects/a/versions", {"schemaType": "JSON", "schema": f'{{"$ref": "{url}"}}'})
        assert (status, error["error_code"]) == (422, 42201)
        cluster.register("a", {"$schema": url}, schemaType="JSON")
        listener.setblocking(False)
        with pytest.raises(BlockingIOError):
            listener.accept()


def test_a_web_page_cannot_use_the_registry(cluster):
    port = cluster.registry_port()
    assert call(port, "POST", "/subjects/a/versions", {"schema": '"int"'}, Origin="http://page.invalid")[0] == 403
    assert call(port, "GET", "/subjects", Host="page.invalid", **{"User-Agent": "Mozilla/5.0"})[0] == 403
    assert call(port, "GET", "/subjects", Host="balancer.invalid") == (200, [])
    assert cluster.query("topic", "list") == []


def test_a_redrive_does_not_republish_an_invalid_record(cluster):
    cluster.register("jobs-value", "int")
    cluster.command("queue", "create", "jobs", "--attempts", 1, "--dead-letters", "dead")
    send(producer(cluster), "jobs", framed(1, b"\2"), b"invalid")
    cluster.run("queue", "work", "jobs", "-n", 2, "--", "false")
    wait_for("the dead letters", lambda: cluster.query("queue", "describe", "jobs")["dead_lettered"] == 2)
    cluster.command("topic", "trim", "jobs", "--all", "--yes")
    cluster.command("topic", "config", "jobs", "--set", "schema.validation.value=content")
    assert "does not accept the copy" in cluster.run("queue", "redrive", "jobs", "--republish").stderr
    assert decoded(cluster, "jobs") == [1]


def test_a_printed_schema_equals_the_registered_one(cluster):
    schema = r'{"maximum":9999999999999999.99,"const":"\u0096"}'
    cluster.rest("POST", "/subjects/a/versions", {"schemaType": "JSON", "schema": schema})
    assert cluster.command("schema", "get", "a").strip() == schema


def test_decoding_and_encoding_keep_the_protobuf_message(cluster):
    schema = 'syntax = "proto3"; package p; message Created { int32 id = 1; } message Cancelled { int32 id = 1; }'
    cluster.rest("POST", "/subjects/t-value/versions", {"schemaType": "PROTOBUF", "schema": schema})
    cluster.create_topic("t", 1, {})
    cancelled = framed(1, b"\2\2\x08\1")
    send(producer(cluster), "t", cancelled)
    exported = cluster.command("consume", "t", "-e", "--decode", "-o", "jsonl")
    cluster.run("produce", "t", "--format", "json", "--encode", stdin=exported).check_returncode()
    assert cluster.command("consume", "t", "-e", "--raw").encode() == 2 * cancelled


def test_a_search_by_field_reports_what_it_cannot_decode(cluster):
    cluster.register("t-value", record("R", n="int"))
    cluster.create_topic("t", 1, {})
    send(producer(cluster), "t", framed(1, b"\2"), framed(1, b"\4"), framed(9, b"\4"))
    _, found = call(cluster.port(1, HTTP), "GET", "/console/api/topics/t/records?where=n%3D2")
    assert [one["offset"] for one in found["records"]] == [1]
    assert found["decoding_error"].startswith("schema 9")
