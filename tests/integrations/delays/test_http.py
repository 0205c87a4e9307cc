"""The HTTP API. EXAMPLES sets the number of generated requests for each operation."""

import base64
import json
import os
import re
import resource
import socket
import ssl
import subprocess
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path
from selectors import EVENT_READ, DefaultSelector

import pytest

from tests.common.brokers import HTTP
from tests.common.processes import ROOT, environment, http_get, wait_for
from tests.integrations.delays.support import DELIVER_AT, now_ms
from tests.integrations.registry.clients import decoded, producer, read, send
from tests.integrations.registry.servers import call, record


def v2(kind):
    return {"Content-Type": f"application/vnd.kafka.{kind}.v2+json"}


def test_the_manuals_example_works(cluster):
    script = re.search(r"```sh\n(.*?)```", (ROOT / "docs/using/http-api.md").read_text(), re.DOTALL)[1].replace("7076", str(cluster.api_port()))
    began = now_ms()
    *_, job, acknowledged = map(json.loads, subprocess.check_output(["sh", "-ec", script], env=environment({})).splitlines())
    assert job["records"][0]["value"] == "hello"
    assert job["records"][0]["timestamp_ms"] >= began + 10_000
    assert acknowledged["results"][0]["error"] is None
    assert cluster.query("queue", "describe", "jobs")["lag"] == 0


def test_each_format_reaches_a_kafka_client(cluster):
    cluster.create_topic("t", 1, {})
    cluster.post("t", {"key": {"a b": ["ü", 1]}, "value": "ü\n", "headers": [{"key": "h", "value": "1"}]}, {"value_base64": "/w=="})
    cluster.api("POST /topics/t", {"records": [{"key": "k", "value": 2**70}]}, **v2("json"))
    written = cluster.api("POST /topics/t/partitions/0", {"records": [{"key": "AA==", "value": None}]}, **v2("binary"))
    assert written["offsets"] == [{"partition": 0, "offset": 3, "error_code": None, "error": None}]
    expected = [('{"a b":["ü",1]}'.encode(), "ü\n".encode()), (None, b"\xff"), (b'"k"', str(2**70).encode()), (b"\0", None)]
    records = cluster.api("GET /topics/t/partitions/0/records")["records"]
    assert records == [json.loads(line) for line in cluster.command("consume", "t", "-e", "-o", "jsonl").splitlines()]
    cluster.post("t", *records)
    assert [(message.key(), message.value()) for message in read(cluster, "t")] == 2 * expected


def test_records_are_encoded_with_schemas(cluster):
    for kind, schema in [
        ("avro", json.dumps(record("R", n="int"))),
        ("protobuf", 'syntax = "proto3"; message R { int32 n = 1; }'),
        ("jsonschema", '{"properties": {"n": {"type": "integer"}}}'),
    ]:
        cluster.create_topic(kind, 1, {})
        request, valid = f"POST /topics/{kind}", {"value": {"n": 1}}
        known = {"value_schema_id": cluster.api(request, {"value_schema": schema, "records": [valid]}, **v2(kind))["value_schema_id"]}
        cluster.api(request, known | {"records": [valid]}, **v2(kind))
        assert "record 1" in cluster.api(request, known | {"records": [valid, {"value": {"n": "x"}}]}, 422, **v2(kind))["message"]
        assert cluster.api(request, {"records": [valid]}, 422, **v2(kind))["error_code"] == 42202
        assert decoded(cluster, kind) == [{"n": 1}] * 2
    assert "type" in cluster.api(request, known | {"records": [valid]}, 422, **v2("avro"))["message"]


def test_a_key_with_a_json_schema_loses_its_whitespace(cluster):
    cluster.create_topic("t", 1, {})
    cluster.api("POST /topics/t", {"key_schema": "{}", "records": [{"key": {"a": ["ü", 1]}}]}, **v2("jsonschema"))
    assert read(cluster, "t")[0].key()[5:] == '{"a":["ü",1]}'.encode()


def test_a_request_is_not_refused_for_its_own_memory(cluster):
    cluster.create_topic("t", 1, {})
    records = [{"value": 1, "headers": [{"key": ""}] * 3}] * 100_000
    assert len(cluster.api("POST /topics/t", {"value_schema": '"int"', "records": records}, **v2("avro"))["offsets"]) == len(records)


def test_only_browsers_are_held_to_the_consoles_host_names(cluster):
    for agent, status in [
        ("Mozilla/5.0 (X11; Linux x86_64; rv:128.0) Gecko/20100101 Firefox/128.0", 403),
        ("Mozilla/5.0 (Windows NT 10.0; Microsoft Windows 10.0.19045; en-US) PowerShell/7.4.0", 200),
    ]:
        cluster.api("GET /topics", None, status, Host="balancer.invalid", **{"User-Agent": agent})


def test_the_description_gives_times_and_offsets_64_bits(cluster):
    def integers(name, value):
        if isinstance(value, dict) and "integer" in value.get("type", ""):
            yield name, value.get("format")
        if isinstance(value, dict | list):
            for key, child in value.items() if isinstance(value, dict) else enumerate(value):
                yield from integers(str(key), child)

    found = list(integers("", cluster.api("GET /openapi.json")["components"]["schemas"]))
    assert ("timestamp_ms", "int64") in found
    for name, width in found:
        assert width == "int64" or width == "int32" and not name.endswith(("_ms", "_at", "offset")), name


def test_one_invalid_record_fails_the_request(cluster):
    cluster.with_delays("t")
    for flawed in [{"delay": 10}, {"delay": "10M"}, {"dealy": "1s"}, {"deliver_at": now_ms() // 1000}, {"deliver_at": "2099-01-01T00:00:00"}, []]:
        cluster.post("t", {"value": "valid"}, flawed, status=422)
    cluster.post("t", {"value": "valid"}, {"partition": 1}, status=404)
    cluster.post("t", {"value": "valid"}, {"value": "x" * (2 << 20)}, status=413)
    cluster.api("POST /topics/t", {"records": [{}]}, 403, Origin="http://localhost")
    assert "/queues/" in cluster.api("POST /consumers/g", {}, 404)["message"]
    assert "1577872800000" in cluster.post("t?deliver_at=2020-01-01T12:00:00+02:00", {}, status=422)["message"]
    own = now_ms() + 3_600_000
    assert cluster.post("t?delay=1ms", {"headers": [{"key": DELIVER_AT, "value": str(own)}]})["offsets"][0]["deliver_at"] == own
    cluster.api("PUT /queues/q", {"dead_letters": "a b"}, 422)
    assert cluster.api("GET /topics") == ["t", "t-delayed"]
    cluster.api("PUT /queues/t-delayed", {"delays": True}, 422)
    assert "must read its target" in cluster.run("queue", "create", "t-delayed", "--delays").stderr
    assert cluster.values("t") == []


def test_any_broker_serves_a_job(start):
    cluster = start(3)
    assert [cluster.api("PUT /queues/q", {"dead_letters": "dead"}, broker=broker)["topic"] for broker in (2, 3)] == ["q", "q"]
    cluster.post("q", {"value": "job"})
    for broker, outcome in enumerate([{"action": "release", "delay": "10ms"}] * 2 + [{"action": "reject", "reason": "no"}], 1):
        [job] = cluster.api("POST /queues/q/receive", {"wait_ms": 20_000}, broker=broker)["records"]
        assert job["attempt"] == broker
        for fields in ({"action": "renew"}, outcome):
            cluster.api("POST /queues/q/acknowledge", {"records": [{"receipt": job["receipt"], **fields}]}, broker=broker % 3 + 1)
        cluster.api("POST /topics/dead", {"records": [{"value": "x" * 900_000}] * 6}, broker=broker)
    cluster.api("POST /queues/q/acknowledge", {"records": [{"receipt": job["receipt"]}]}, 409)
    cluster.create_topic("single", 3, {}, 1)
    cluster.api("PUT /queues/single")
    cluster.kill(3)
    assert "may have jobs" in cluster.api("POST /queues/single/receive", {"wait_ms": 2000}, 503)["message"]
    cluster.kill(2)
    assert cluster.post("q", {}, status=503)["offsets"][0]["error"]


def test_partitions_with_a_backlog_take_turns(cluster):
    cluster.create_topic("jobs", 8, {})
    cluster.api("PUT /queues/jobs")
    cluster.post("jobs", *[{"partition": partition} for partition in range(8)] * 400)
    served = Counter()
    for _ in range(400):
        [job] = cluster.api("POST /queues/jobs/receive", {"wait_ms": 20_000})["records"]
        cluster.api("POST /queues/jobs/acknowledge", {"records": [{"receipt": job["receipt"]}]})
        served[job["partition"]] += 1
    # Each expects 50, with a standard deviation below 7.
    assert all(served[partition] >= 10 for partition in range(8)), served


def test_a_queue_gets_its_deleted_topic_back(cluster):
    cluster.api("PUT /queues/q", {"delays": True})
    cluster.command("topic", "add-partitions", "q", "--total", 3)
    cluster.command("topic", "delete", "q", "--yes")
    cluster.command("queue", "create", "q")
    assert len(cluster.api("GET /topics/q/partitions")) == 3
    cluster.command("topic", "delete", "q", "--yes")
    cluster.api("PUT /queues/q", {"delays": True})
    assert cluster.values("q") == []


def test_an_existing_queue_gets_delays_for_its_own_topic(cluster):
    cluster.api("PUT /queues/q", {"topic": "t"})
    cluster.command("queue", "create", "q", "--delays")
    assert cluster.api("GET /topics") == ["t", "t-delayed"]
    cluster.api("PUT /queues/t-delayed", {"delays": True}, 422)
    assert "must read its target" in cluster.run("queue", "create", "t-delayed", "--delays").stderr


def test_a_queue_whose_delays_cannot_work_is_refused(cluster):
    cluster.api("PUT /queues/q", {"delays": True, "dead_letters": "q-delayed"}, 422)
    cluster.with_delays("q", 3)
    cluster.command("topic", "delete", "q", "--yes")
    cluster.create_topic("q", 1, {})
    assert "needs 3" in cluster.api("PUT /queues/q", {"delays": True}, 422)["message"]


def test_logins_and_acls_apply(cluster, tmp_path):
    cluster.with_delays("t")
    for user, topics in {"both": ["t", "t-delayed"], "target": ["t"], "source": ["t-delayed"]}.items():
        cluster.run("user", "create", user, "--prepare", "--password-stdin", stdin="pencil")
        cluster.command("acl", "add", user, "--prepare", "write", *(f"topic:{name}" for name in topics))
    certificate = cluster.enforce_acls(tmp_path)
    cluster.post("t", {}, status=401)
    for user, status in (("both", 200), ("target", 403), ("source", 403)):
        login = {"Authorization": "Basic " + base64.b64encode(f"{user}:pencil".encode()).decode()}
        expected = {f"POST /topics/{topic}?delay=1s": status for topic in ("t", "t-delayed")}
        expected |= dict.fromkeys(["GET /topics/t/partitions/0/records", "PUT /queues/t", "POST /queues/t/receive"], 403)
        for request, code in expected.items():
            with closing(HTTPSConnection("127.0.0.1", cluster.api_port(), context=ssl.create_default_context(cafile=certificate))) as client:
                client.request(*request.split(), '{"records": [{}]}' if "delay=" in request else None, login)
                assert client.getresponse().status == code, (user, request)
        sasl = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "SCRAM-SHA-256", "sasl.username": user, "sasl.password": "pencil"}
        if user != "target":
            assert (send(producer(cluster, **sasl), "t-delayed", "a")[0] is None) == (status == 200)


def test_creating_a_queue_reveals_no_hidden_topic(cluster, tmp_path):
    cluster.create_topic("present", 1, {})
    cluster.run("user", "create", "worker", "--prepare", "--password-stdin", stdin="pencil")
    cluster.command("acl", "add", "worker", "--prepare", "read", "topic:jobs", "group:jobs")
    context, messages = ssl.create_default_context(cafile=cluster.enforce_acls(tmp_path)), set()
    login = {"Authorization": "Basic " + base64.b64encode(b"worker:pencil").decode()}
    for name in ("present", "absent"):
        with closing(HTTPSConnection("127.0.0.1", cluster.api_port(), context=context)) as client:
            client.request("PUT", "/queues/jobs", json.dumps({"dead_letters": name}), login)
            messages.add(json.load(client.getresponse())["message"].replace(name, "NAME"))
    assert messages == {"no ACL allows worker to describe topic NAME"}


def test_headers_count_with_their_memory(cluster):
    cluster.create_topic("t", 1, {})
    cluster.post("t", *[{"headers": [{"key": ""}] * 4000}] * 10)
    assert cluster.api("GET /topics/t/partitions/0/records")["next_offset"] == 4


def test_many_records_keep_their_order_across_calls(cluster):
    cluster.create_topic("t", 1, {})
    offsets = cluster.post("t", *[{"value": str(number)} for number in range(20_000)])["offsets"]
    assert [result["offset"] for result in offsets] == list(range(20_000))
    assert cluster.command("consume", "t", "--until-end").split() == [str(number) for number in range(20_000)]


def test_large_bodies_and_many_polls_are_refused(cluster):
    cluster.create_topic("t", 1, {})
    _, limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
    with ExitStack() as stack, DefaultSelector() as polls:

        def begin(request, length=0):
            connection = stack.enter_context(socket.create_connection(("127.0.0.1", cluster.api_port()), 60))
            connection.sendall(f"{request} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {length}\r\n\r\n".encode())
            return connection

        slow = begin("POST /topics/t", 10)
        assert b" 413 " in begin("POST /topics/t", 1 << 40).recv(100)
        for _ in range(1100):
            polls.register(begin("GET /topics/t/partitions/0/records?offset=0&wait_ms=20000"), EVENT_READ)
        assert b" 429 " in polls.select(60)[0][0].fileobj.recv(100)
        assert http_get(cluster.port(1, HTTP), "/livez") == "ok\n"
        cluster.post("t", {})
        assert b" 408 " in slow.recv(100)


def test_a_queue_starts_in_all_partitions(start):
    cluster = start(3)
    cluster.api("PUT /queues/first")
    cluster.create_topic("t", 3, {}, replicas=1)
    cluster.stop(3)
    cluster.api("PUT /queues/t", status=503)
    assert cluster.run("queue", "create", "by-command", "--topic", "t").returncode != 0
    cluster.api("POST /queues/partial/receive", {"topic": "t"}, 503)
    cluster.start()
    cluster.api("PUT /queues/t")
    cluster.command("queue", "create", "partial", "--topic", "t")
    cluster.command("queue", "create", "by-command", "--topic", "t")
    cluster.post("t", *({"partition": number} for number in range(3)))
    assert cluster.api("POST /queues/by-worker/receive", {"topic": "t", "wait_ms": 20_000})["records"]
    for queue in ("t", "by-command", "partial", "by-worker"):
        # This would skip the job of a partition without a start, as a Kafka client does.
        cluster.command("queue", "configure", queue, "--set", "share.auto.offset.reset=latest")
        for _ in range(2 if queue == "by-worker" else 3):
            assert cluster.api(f"POST /queues/{queue}/receive", {"wait_ms": 10_000})["records"], queue


def test_the_brokers_retries_use_no_quota(start):
    cluster = start(3)
    cluster.create_topic("t", 3, {}, replicas=1)
    led = {partition["leader"]: partition["partition"] for partition in cluster.api("GET /topics/t/partitions")}
    cluster.command("quota", "set", "--of-user", "ANONYMOUS", "--produce", "100KiB")
    cluster.stop(3)
    cluster.post("t", {"value": "x" * 80_000, "partition": led[3]}, status=503)
    with closing(HTTPConnection("127.0.0.1", cluster.api_port(), 20)) as client:
        client.request("POST", f"/topics/t/partitions/{led[1]}", '{"records": [{}]}')
        assert client.getresponse().status == 200


def test_a_throttled_read_is_refused_in_the_end(cluster):
    cluster.create_topic("t", 1, {})
    cluster.command("quota", "set", "--of-user", "ANONYMOUS", "--consume", "1KiB")
    cluster.post("t", {"value": "x" * 500_000})
    cluster.values("t")
    with closing(HTTPConnection("127.0.0.1", cluster.api_port(), 60)) as client:
        client.request("GET", "/topics/t/partitions/0/records")
        assert client.getresponse().status == 429


def test_a_throttled_request_occupies_no_memory(cluster):
    cluster.api("PUT /queues/t")
    cluster.command("quota", "set", "--of-user", "ANONYMOUS", "--produce", "10KiB")
    cluster.post("t", {"value": "x" * 500_000})
    with ThreadPoolExecutor() as pool:
        for _ in range(2):
            pool.submit(cluster.post, "t", *[{}] * 100_000)
        time.sleep(5)
        assert len(cluster.api("POST /queues/t/receive", {"max_records": 10, "wait_ms": 5000})["records"]) == 1
        cluster.stop(1)


def test_the_request_quota_applies(cluster):
    cluster.create_topic("t", 1, {})
    cluster.command("quota", "set", "--of-user", "ANONYMOUS", "--requests", "1ms")
    cluster.post("t", *[{}] * 100_000)
    with closing(HTTPConnection("127.0.0.1", cluster.api_port(), 2)) as client:
        client.request("GET", "/topics")
        with pytest.raises(TimeoutError):
            client.getresponse()
    wait_for("the metric", lambda: '_count{api="Http",code="CANCELLED"} 1' in http_get(cluster.port(1, HTTP), "/metrics"))


def test_refusals_reach_the_client_and_the_metrics(cluster):
    cluster.api("PUT /queues/t")
    cluster.post("t", {"value": "x" * (20 << 20)}, status=413)
    cluster.post("t", {"delay": f"{2**64 - 1}s 1000ms"}, status=422)
    cluster.command("topic", "delete", "t", "--yes")
    cluster.api("POST /queues/t/receive", status=404)
    wait_for("the metric", lambda: '_count{api="Http",code="INVALID_ARGUMENT"} 2' in http_get(cluster.port(1, HTTP), "/metrics"))


def test_unreadable_jobs_are_not_an_empty_queue(start, tmp_path):
    store = tmp_path / "store"
    store.mkdir()
    cluster = start(1, {"tier.url": store, "log.housekeeping_interval": "1s"})
    cluster.create_topic("t", 1, {"remote.storage.enable": "true", "segment.bytes": 1 << 20, "local.retention.bytes": 0})
    cluster.post("t", *[{"value": "x" * 600_000}] * 8)
    cluster.await_uploads("t")
    store.rename(tmp_path / "unmounted")
    cluster.api("PUT /queues/t")
    wait_for("the error", lambda: call(cluster.api_port(), "POST", "/queues/t/receive", {"wait_ms": 1000})[0] == 503, 60)


def test_a_shutdown_answers_waiting_polls(start):
    cluster = start(3)
    cluster.create_topic("t", 3, {})
    cluster.api("PUT /queues/t")
    requests = [("GET", f"/topics/t/partitions/{number}/records?wait_ms=20000") for number in range(3)]
    requests.append(("POST", "/queues/t/receive", '{"wait_ms": 20000}'))
    with ExitStack() as stack:
        polls = [stack.enter_context(closing(HTTPConnection("127.0.0.1", cluster.api_port(), 60))) for _ in requests]
        for poll, request in zip(polls, requests, strict=True):
            poll.request(*request)
        assert cluster.values("t") == []
        cluster.stop(1)
        assert {poll.getresponse().status for poll in polls} <= {200, 503}


@pytest.mark.parametrize("flags", [[], ["--brokers", "3"]])
def test_the_test_broker_serves_the_api(flags):
    with subprocess.Popen([os.environ["TIMBERLINE"], "server", "--ephemeral", *flags], stdout=subprocess.PIPE) as server:
        try:
            port = int(json.loads(server.stdout.readline())["rest_url"].removeprefix("http://127.0.0.1:"))
            assert call(port, "GET", "/topics", None) == (200, [])
        finally:
            server.terminate()


def test_the_server_matches_its_description(cluster, tmp_path):
    cluster.api("PUT /queues/jobs", {"delays": True})
    cluster.post("jobs", {"value": "a"}, {"value_base64": "/w=="}, {"delay": "1h"})
    description = cluster.api("GET /openapi.json")
    # Generated polls would take most of the time.
    (tmp_path / "openapi.json").write_text(json.dumps(description).replace('"maximum": 20000', '"maximum": 20'))
    (tmp_path / "schemathesis.toml").write_text('[parameters]\n"path.topic" = "jobs"\n"path.queue" = "jobs"\n')
    examples = int(os.environ.get("EXAMPLES", "100"))
    checks = "not_a_server_error,status_code_conformance,content_type_conformance,response_schema_conformance,unsupported_method"
    options = {"url": f"http://127.0.0.1:{cluster.api_port()}", "checks": checks, "max-examples": examples, "seed": 1, "request-timeout": 30}
    options |= {"phases": "examples,coverage,fuzzing"} if examples > 10 else {"phases": "fuzzing", "mode": "positive"}
    command = [Path(sys.executable).with_name("schemathesis"), "run", "openapi.json", "--suppress-health-check=all"]
    subprocess.run([*command, *(f"--{name}={value}" for name, value in options.items())], cwd=tmp_path, env=environment({}), check=True)
