"""Log shippers, and clients that are generated from the OpenAPI file."""

import gzip
import json
import re
import shutil
import subprocess
import sys
from contextlib import closing
from http.client import HTTPConnection
from importlib import import_module
from pathlib import Path

import pytest

from tests.integrations.registry.servers import TOOLS


def post(cluster, body, **headers):
    with closing(HTTPConnection("127.0.0.1", cluster.api_port(), timeout=60)) as connection:
        connection.request("POST", "/topics/t", body, headers)
        response = connection.getresponse()
        return response.status, response.read()


def test_only_fluent_bit_gets_a_response_without_offsets(cluster):
    cluster.create_topic("t", 1, {})
    body = json.dumps({"records": [{"value": {"log": "line"}}] * 5000})
    status, response = post(cluster, body, **{"User-Agent": "Fluent-Bit"})
    assert status == 200
    assert len(response) < 3000
    assert [written["offset"] for written in json.loads(post(cluster, body)[1])["offsets"]] == list(range(5000, 10_000))


def test_a_gzip_body_has_the_usual_limit(cluster):
    cluster.create_topic("t", 1, {})
    plain = b'{"records": [{"value": "a"}]}'
    bodies = {gzip.compress(plain.ljust(8 << 20)): 200, gzip.compress(plain[:9]) + gzip.compress(plain[9:]): 200}
    bodies |= {gzip.compress(b" " * (1 << 20)) * 4000: 413, gzip.compress(plain)[:-4]: 400, plain: 400}
    assert [post(cluster, body, **{"Content-Encoding": "gzip"})[0] for body in bodies] == list(bodies.values())
    assert post(cluster, plain, **{"Content-Encoding": "br"})[0] == 415
    assert cluster.values("t") == ["a", "a"]


def test_a_queue_gets_the_settings_of_the_command(cluster):
    cluster.create_topic("t", 1, {})
    cluster.post("t", {"value": "old"})
    flags = "--topic t --topic u --from end --attempts 3 --backoff 1s,5m --lock 2m --order key --set share.isolation.level=read_uncommitted"
    cluster.command("queue", "create", "cli", *flags.split())
    options = {"topics": ["t", "u"], "from": "end", "attempts": 3, "backoff": ["1s", "5m"], "lock": "2m", "order": "key"}
    cluster.api("PUT /queues/http", options | {"set": {"share.isolation.level": "read_uncommitted"}})
    expected, found = (cluster.query("queue", "describe", name) for name in ("cli", "http"))
    for name, queue in ("cli", expected), ("http", found):
        assert queue["settings"].pop("errors.deadletterqueue.topic.name") == f"__dead-letters.{name}"
    assert (found["settings"], found["lag"], len(found["partitions"])) == (expected["settings"], 0, 2)
    for invalid in {"attempts": 0}, {"backoff": [1]}, {"lock": "5"}, {"order": "time"}, {"from": "soon"}, {"set": {"a": "b"}}:
        cluster.api("PUT /queues/invalid", invalid, 422)
    assert cluster.api("GET /topics") == ["t", "u"]


def test_rules_are_not_skipped_silently(cluster):
    cluster.create_topic("t", 1, {})
    avro = {"Content-Type": "application/vnd.kafka.avro.v2+json"}
    for kind, name, status in ("TRANSFORM", "ENCRYPT", 422), ("CONDITION", "CEL", 200):
        schema_id = cluster.register("t-value", "string", ruleSet={"domainRules": [{"name": "r", "kind": kind, "type": name, "mode": "WRITEREAD"}]})
        assert name in str(cluster.api("POST /topics/t", {"value_schema_id": schema_id, "records": [{"value": "a"}]}, status, **avro))
        assert name in cluster.run("produce", "t", "--encode", stdin='"a"').stderr
        assert len(cluster.values("t")) == (2 if status == 200 else 0)


def save_description(cluster, directory):
    """Returns the IDs of all operations."""
    text = json.dumps(cluster.api("GET /openapi.json"))
    (directory / "openapi.json").write_text(text)
    return set(re.findall(r'"operationId": "(\w+)"', text))


def test_a_generated_python_client_makes_every_call(cluster, tmp_path, monkeypatch):
    uncalled = save_description(cluster, tmp_path)
    (tmp_path / "config.yml").write_text("post_hooks: []")
    options = "generate --path openapi.json --config config.yml --meta none --output-path generated --fail-on-warning"
    subprocess.run([sys.executable, "-m", "openapi_python_client", *options.split()], cwd=tmp_path, check=True)
    monkeypatch.syspath_prepend(tmp_path)
    client, models = import_module("generated").Client(f"http://127.0.0.1:{cluster.api_port()}"), import_module("generated.models")

    def call(operation, *path, **options):
        uncalled.discard(operation)
        module = import_module("generated.api.default." + re.sub("(?=[A-Z])", "_", operation).lower())
        response = module.sync_detailed(*path, client=client, **options)
        assert response.status_code == 200, response.content
        return response.parsed

    def records(value, kind="", **fields):
        return getattr(models, f"New{kind}Records")(records=[models.NewRecord(value=value)], **fields)

    assert call("createQueue", "t", body=models.CreateQueueBody(attempts=1, backoff=["1s"])).topic == "t"
    assert call("enableDelays", "t").delay_topic == "t-delayed"
    assert call("listTopics") == ["t", "t-delayed"]
    assert call("describeTopic", "t").partitions == call("listPartitions", "t") == [call("describePartition", "t", 0)]
    assert call("produce", "t", body=records("later"), delay="1h").offsets[0].offset is None
    for body in records("a"), records("a", "Json"), records("YQ==", "Binary"), records("a", "Avro", value_schema='"string"'):
        call("produceToPartition", "t", 0, body=body)
    assert [record.value for record in call("read", "t", 0).records] == ["a", '"a"', "a", "\0\0\0\0\1\2a"]
    [job] = call("receive", "t", body=models.ReceiveBody(wait_ms=20_000)).records
    assert job.final_attempt
    assert call("acknowledge", "t", body=models.AcknowledgeBody([models.Acknowledgement(job.receipt)])).results[0].error is None
    cluster.await_waiting("t", 1)
    assert len(call("describeDelays", "t").records) == 1
    assert not uncalled


@pytest.mark.skipif(not shutil.which("npm"), reason="npm is not installed")
def test_a_generated_typescript_client_makes_every_call(cluster):
    home = shutil.copytree(Path(__file__).parent / "typescript", TOOLS.parent / "delays/typescript", dirs_exist_ok=True)
    operations = save_description(cluster, home)
    if subprocess.run(["npm", "install", "--ignore-scripts", "--no-audit", "--no-fund"], cwd=home, check=False).returncode:
        pytest.skip("the npm packages are unavailable")
    subprocess.run(["npm", "run", "build"], cwd=home, check=True)
    called = subprocess.check_output(["node", "calls.js", f"http://127.0.0.1:{cluster.api_port()}"], cwd=home, text=True)
    assert len(set(called.splitlines())) == len(operations)
