"""Validates every combination of the Compose files with `config`, which needs no engine.

Usage: files.py COMMAND…, where COMMAND is `docker compose` or `docker-compose`.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

FOLDER = Path(__file__).resolve().parents[3] / "deploy/compose"
COMPOSE = sys.argv[1:]
BROKERS = ["broker1", "broker2", "broker3"]


def config(overrides, *flags, **variables):
    names = ["docker-compose.yml", *(f"docker-compose.{name}.yml" for name in overrides)]
    files = [word for name in names for word in ("-f", FOLDER / name)]
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("MINIO_", "TIMBERLINE_"))}
    return subprocess.check_output([*COMPOSE, *files, "--profile", "grafana", "config", *flags], env=inherited | variables)


def services(*overrides, **variables):
    return json.loads(config(overrides, "--format", "json", **variables))["services"]


def credentials(merged):
    """Returns the distinct pairs of access key and secret among MinIO and the brokers."""
    store = merged["minio"]["environment"]
    brokers = [merged[name]["environment"] for name in BROKERS]
    pairs = {(broker["AWS_ACCESS_KEY_ID"], broker["AWS_SECRET_ACCESS_KEY"]) for broker in brokers}
    return pairs | {(store["MINIO_ROOT_USER"], store["MINIO_ROOT_PASSWORD"])}


for combination in ([], ["secure"], ["tier"], ["secure", "tier"], ["tier", "secure"]):
    config(combination, "-q")
print("ok: all combinations of the Compose files are valid")

if subprocess.check_output([*COMPOSE, "version", "--short"], text=True).startswith("1."):
    print("SKIPPED: tests/operations/compose: the merged settings: docker-compose 1 cannot print JSON")
    sys.exit()

for base in ([], ["secure"]):
    before, after = services(*base), services(*base, "tier")
    minio = after["minio"]
    assert {port["host_ip"] for port in minio["ports"]} == {"127.0.0.1"}, "MinIO must be published only on loopback"
    assert [(volume["type"], volume["target"]) for volume in minio["volumes"]] == [("volume", "/data")]
    for name in BROKERS:
        old, new = before[name], after[name]
        settings = new["environment"]
        bucket = settings["TIMBERLINE_TIER__URL"].removeprefix("s3://").split("/")[0]
        assert f"mkdir -p /data/{bucket} " in minio["command"][0], f"{name} uses a bucket that is not created"
        assert settings["TIMBERLINE_TIER__ENDPOINT"] == "http://minio:9000"
        assert new["networks"].keys() & minio["networks"].keys(), f"{name} cannot reach MinIO"
        assert old["environment"].items() <= settings.items(), f"the override changes other settings of {name}"
        assert new["depends_on"].keys() == {"minio", *old.get("depends_on", {})}
    assert credentials(after) == {("local-development", "local-development-only")}
assert credentials(services("tier", MINIO_ROOT_USER="ann", MINIO_ROOT_PASSWORD="from-the-test")) == {("ann", "from-the-test")}
print("ok: the brokers use MinIO's bucket and credentials, and the environment overrides the credentials")
