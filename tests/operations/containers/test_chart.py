"""The procedures of docs/operating/kubernetes.md, with running brokers."""

import base64
import os
import ssl
import subprocess

from tests.common.processes import ROOT, wait_for
from tests.operations.containers.clients import exchange_records
from tests.operations.containers.conftest import VALUES
from tests.operations.containers.pods import CORE

SECURED = {"security": {"enabled": True}}
BALANCERS = {"external": {"enabled": True, "host": "127.0.2.{id}"}}
ADDRESSES = [f"127.0.2.{number}:9094" for number in (1, 2, 3)]


def fill(release):
    release.timberline("topic", "create", "kept", "--partitions", "4")
    release.timberline("bench", "produce", "kept", "--records", "100", "--size", "10B")
    records = read(release)
    assert len(records) >= 100
    return records


def read(release):
    return sorted(release.timberline("consume", "kept", "--from", "beginning", "--until-end", "-o", "jsonl").splitlines())


def credentials(release, directory):
    for name, data in release.api(f"{CORE}/secrets/{release.name}-certificates")["data"].items():
        (directory / name).write_bytes(base64.b64decode(data))
    return tls_settings(directory)


def tls_settings(directory):
    files = {"ca": "ca.pem", "certificate": "admin.pem", "key": "admin.key"}
    return {"security.protocol": "SSL"} | {f"ssl.{kind}.location": str(directory / name) for kind, name in files.items()}


def test_a_released_chart_is_upgraded_and_rolled_back_with_its_data(release, tmp_path):
    archive = subprocess.check_output(["git", "archive", "2b2cf35e", "deploy/kubernetes", "deploy/prometheus"], cwd=ROOT)
    subprocess.run(["tar", "-x", "-C", tmp_path], input=archive, check=True)
    # That chart demands a newer Kubernetes than it needs.
    subprocess.run(["sed", "-i", "/^kubeVersion/d", tmp_path / "deploy/kubernetes/timberline/Chart.yaml"], check=True)
    for number in range(1, 5):
        release.api(f"api/v1/nodes/node-{number}", "PATCH", {"metadata": {"labels": {"shelf": str(number)}}})
    values = SECURED | {"rack": {"label": "apps.kubernetes.io/pod-index", "topologyKey": "shelf"}}
    release.upgrade(values, chart=tmp_path / "deploy/kubernetes/timberline")
    records = fill(release)
    release.upgrade(values)
    assert read(release) == records
    release.run("helm", "rollback", release.name, "1")
    release.wait()
    assert read(release) == records
    # That chart has not kept the key of its CA.
    release.follow(release.upgrade(values | BALANCERS, status=1))
    release.upgrade(values | BALANCERS)
    assert exchange_records(ADDRESSES[0], credentials(release, tmp_path)) == ADDRESSES
    assert read(release) == records


def test_load_balancers_are_added_under_the_same_ca(release, tmp_path):
    release.upgrade(SECURED)
    assert release.timberline("cluster", "brokers").count(" shared ") == 3
    settings = credentials(release, tmp_path)
    release.upgrade(SECURED | BALANCERS)
    assert exchange_records(ADDRESSES[0], settings) == ADDRESSES
    services = [item["spec"] for item in release.api(f"{CORE}/services")["items"]]
    assert {port["targetPort"] for service in services if service["type"] != "ClusterIP" for port in service["ports"]} == {9094}


def test_volumes_grow_and_brokers_are_added_and_removed(release):
    values = {"rack": {"label": "kubernetes.io/hostname"}, "external": {"enabled": True, "type": "NodePort", "insecure": True}}
    release.upgrade(values)
    records, pods = fill(release), release.pod_ids()
    values["storage"] = VALUES["storage"] | {"size": "2Gi"}
    release.follow(release.upgrade(values, status=1))
    release.upgrade(values)
    assert release.api(f"{CORE}/persistentvolumeclaims/data-{release.name}-3")["spec"]["resources"]["requests"] == {"storage": "2Gi"}

    volume = {"capacity": {"storage": "2Gi"}, "accessModes": ["ReadWriteOnce"], "storageClassName": "local", "hostPath": {"path": "/unused"}}
    release.api("api/v1/persistentvolumes", "POST", {"metadata": {"name": "larger"}, "spec": volume})
    release.upgrade(values | {"replicas": 4})
    addresses = sorted(f"127.0.1.{pod['spec']['nodeName'][-1]}:3009{pod['metadata']['name'][-1]}" for pod in release.runner.pods())
    assert exchange_records(addresses[0]) == addresses
    assert all(f" node-{number} " in release.timberline("cluster", "brokers") for number in range(1, 5))

    release.follow(release.upgrade(values, status=1))
    wait_for("the removed broker's exit", lambda: "terminated" in release.runner.pods()[-1]["status"]["containerStatuses"][0]["state"])
    release.upgrade(values)
    assert (read(release), release.pod_ids()) == (records, pods)


def test_secrets_in_the_format_of_cert_manager_are_renewed_without_a_restart(release, tmp_path):
    def issue(directory, method):
        hosts = f"*.{release.name}-brokers.default.svc.cluster.local,localhost,127.0.0.1,127.0.2.1,127.0.2.2,127.0.2.3"
        flags = ["--ca", tmp_path / "ca", "--output", directory, "--client", "admin", "--host", hosts]
        subprocess.run([os.environ["TIMBERLINE"], "generate", "certificates", *flags], check=True)
        for name in ("broker", "admin"):
            files = {"ca.crt": "ca.pem", "tls.crt": f"{name}.pem", "tls.key": f"{name}.key"}
            secret = {"metadata": {"name": name}, "type": "kubernetes.io/tls", "stringData": {key: (directory / file).read_text() for key, file in files.items()}}
            release.api(f"{CORE}/secrets" + (f"/{name}" if method == "PUT" else ""), method, secret)
        return (directory / "broker.pem").read_text()

    issue(tmp_path / "first", "POST")
    release.upgrade(BALANCERS | {"security": {"enabled": True, "certManager": {"brokerSecret": "broker", "adminSecret": "admin"}}})
    records, pods = fill(release), release.pod_ids()
    renewed = issue(tmp_path / "second", "PUT")

    def is_renewed():
        assert read(release) == records
        return all(ssl.get_server_certificate((f"127.0.2.{number}", 9094)) == renewed for number in (1, 2, 3))

    wait_for("the renewed certificate", is_renewed, interval_s=1)
    assert exchange_records(ADDRESSES[0], tls_settings(tmp_path / "first")) == ADDRESSES
    assert release.pod_ids() == pods
