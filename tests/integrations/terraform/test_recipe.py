"""The documented example creates, changes, repairs and destroys its resources."""

import os
import secrets
import subprocess
from contextlib import closing
from pathlib import Path

import pytest
from confluent_kafka import Producer

from tests.common.brokers import KAFKA, STABLE_LEADERS, Cluster
from tests.common.processes import ROOT, wait_for


@pytest.fixture
def cluster(tmp_path):
    binary, keys = Path(os.environ["TIMBERLINE"]), tmp_path / "certificates"
    subprocess.run([binary, "generate", "certificates", "--output", keys, "--client", "admin", "--host", "127.0.0.1"], check=True)
    settings = {"tls.ca_file": keys / "ca.pem", "tls.certificate_file": keys / "broker.pem", "tls.key_file": keys / "broker.key"}
    settings |= {f"tls.{name}": "required" for name in ("grpc", "kafka", "peer")} | {"tls.http": "optional", "tls.client_certificates": "false"} | STABLE_LEADERS
    settings |= {"access.mode": "enforce", "access.super_users": "admin", "storage.journal_bytes": "16MiB", "storage.pool_bytes": "0B"}
    variables = {f"TIMBERLINE_TLS_{name}": str(keys / file) for name, file in {"CA": "ca.pem", "CERTIFICATE": "admin.pem", "KEY": "admin.key"}.items()}
    with closing(Cluster(tmp_path, 3, binary, settings, variables)) as started:
        started.start()
        yield started


def test_the_example(cluster, tmp_path):
    example, password = (ROOT / "docs/operating/terraform.md").read_text().split("```hcl")[1].split("```")[0], secrets.token_hex()
    bootstrap = f"127.0.0.1:{cluster.port(1, KAFKA)}"
    # With this override, nothing is downloaded.
    (tmp_path / ".tofurc").write_text(f'provider_installation {{\n dev_overrides {{ "Mongey/kafka" = "{os.environ["PROVIDER"]}" }}\n}}\n')

    def tofu(*words):
        variables = {"HOME": str(tmp_path), "TF_VAR_bootstrap": bootstrap, "TF_VAR_password": password}
        subprocess.run([f"{os.environ['TOOLS']}/tofu/bin/tofu", *words, "-no-color"], cwd=tmp_path, env=variables, check=True, timeout=300)

    def apply(text):
        (tmp_path / "main.tf").write_text(text)
        tofu("apply", "-auto-approve")
        tofu("plan", "-detailed-exitcode")

    apply(example)
    login = {"security.protocol": "SASL_SSL", "sasl.mechanism": "SCRAM-SHA-512", "sasl.username": "billing", "sasl.password": password}
    producer = Producer(login | {"bootstrap.servers": bootstrap, "ssl.ca.location": str(tmp_path / "certificates/ca.pem")})
    producer.produce("orders", "first")
    producer.flush(60)

    cluster.command("user", "delete", "billing")
    apply(example.replace("partitions         = 3", "partitions = 4").replace("86400000", "172800000"))
    assert len(cluster.partitions("orders")) == 4
    assert "172800000" in cluster.command("topic", "describe", "orders", "-o", "json")
    assert "billing" in cluster.command("user", "list")
    assert cluster.command("consume", "orders", "--from", "beginning", "--until-end") == "first\n"

    tofu("destroy", "-auto-approve")
    for kind, name in {"topic": "orders", "user": "billing", "acl": "billing"}.items():
        wait_for(f"the deletion of the {kind}", lambda kind=kind, name=name: name not in cluster.command(kind, "list"))
