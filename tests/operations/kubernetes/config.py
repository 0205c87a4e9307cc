"""Passes every key and every type of value through the chart's `config`, and compares a broker's result with that of a TOML file."""

import json
import os
import subprocess
import tempfile
import tomllib
import urllib.request
from pathlib import Path

import yaml

ROOT = Path(__file__).resolve().parents[3]
defaults = tomllib.loads((ROOT / "config/timberline.toml").read_text())
config = {f"{section}.{key}": value for section, keys in defaults.items() for key, value in keys.items()}
config |= {f"listen.{name}": "127.0.0.1:0" for name in ("grpc", "peer", "http", "kafka")}
# An ephemeral broker ignores these keys in a file.
config |= {f"kafka.{name}_listen": "127.0.0.1:0" for name in ("registry", "rest")}
config |= {"broker.shards": 2, "kafka.first_rebalance_delay": "0ms", "storage.journal_bytes": "4MiB", "storage.pool_bytes": "0B"}
config |= {
    "broker.id": 2147483647,
    "limits.partitions_max": 1000000,
    "telemetry.sample_ratio": 1e-7,
    "console.write": True,
    "access.super_users": ["ann", "bob"],
    "access.token_issuer": 'a: {"b"}, #c \\ & é',
}


def effective(*flags, env=None):
    with subprocess.Popen([os.environ["TIMBERLINE"], "server", "--ephemeral", "--log-filter=error", *flags], env=env, stdout=subprocess.PIPE) as broker:
        try:
            ready = json.loads(broker.stdout.readline())
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://{ready['http']}/debug/config") as page:
                return page.read().decode().replace(ready["data_dir"], "")
        finally:
            broker.terminate()


command = [os.environ["RENDER"], "log", ROOT / "deploy/kubernetes/timberline", "logs", "1.34.0", f"config={json.dumps(config)}"]
brokers = next(item for item in yaml.safe_load_all(subprocess.check_output(command)) if item and item["kind"] == "StatefulSet")
variables = brokers["spec"]["template"]["spec"]["containers"][0]["env"]
from_chart = effective(env={item["name"]: item.get("value", "") for item in variables})
with tempfile.NamedTemporaryFile("w") as file:
    file.writelines(f"{key} = {json.dumps(value)}\n" for key, value in config.items())
    file.flush()
    from_file = effective("--config", file.name, env={})
assert "2147483647" in from_chart
assert from_chart == from_file, set(from_chart.splitlines()) ^ set(from_file.splitlines())
print(f"ok: {len(config)} keys reach the broker unchanged")
