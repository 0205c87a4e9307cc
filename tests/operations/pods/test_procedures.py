"""The procedures of docs/operating/kubernetes.md."""

import base64
import json
import os
import ssl
import subprocess

from tests.common.processes import ROOT, wait_for
from tests.operations.containers.clients import exchange_records
from tests.operations.pods.load import Load
from tests.operations.pods.release import CHART, NAME
from tests.operations.pods.sandbox import PLATFORM_ID

SECURED = {"security": {"enabled": True}}
BALANCERS = {"external": {"enabled": True, "host": "192.0.2.{id}"}}
ADDRESSES = [f"192.0.2.{number}:9094" for number in (1, 2, 3)]


def fill(release):
    release.timberline("topic", "create", "kept", "--partitions", "4")
    release.timberline("bench", "produce", "kept", "--records", "100", "--size", "10B")
    records = read(release)
    assert len(records) >= 100
    return records


def read(release):
    return sorted(release.timberline("consume", "kept", "--from", "beginning", "--until-end", "-o", "jsonl").splitlines())


def fetch_secret(release, name, directory):
    directory.mkdir(exist_ok=True)
    for file, data in release.get("secret", name)["data"].items():
        (directory / file).write_bytes(base64.b64decode(data))
    return directory


def tls_settings(directory, user="admin"):
    files = {"ca": "ca.pem", "certificate": f"{user}.pem", "key": f"{user}.key"}
    return {"security.protocol": "SSL"} | {f"ssl.{kind}.location": str(directory / name) for kind, name in files.items()}


def generate_certificates(*flags):
    subprocess.run([os.environ["TIMBERLINE"], "generate", "certificates", *flags], check=True)


def upgrade_with_load_balancers(release, values):
    """Assigns their addresses as a cloud provider does. kube-proxy then forwards them."""
    release.begin(values | BALANCERS)
    for number in (1, 2, 3):
        status = {"status": {"loadBalancer": {"ingress": [{"ip": f"192.0.2.{number}"}]}}}
        release.kubectl("patch", "service", f"{NAME}-{number}-external", "--subresource=status", "-p", json.dumps(status))
    release.wait()


def test_a_released_chart_is_upgraded_and_rolled_back_with_its_data(release, tmp_path):
    archive = subprocess.check_output(["git", "archive", os.environ["PREVIOUS_RELEASE"], "deploy/kubernetes", "deploy/prometheus"], cwd=ROOT)
    subprocess.run(["tar", "-x", "-C", tmp_path], input=archive, check=True)
    values = SECURED | {"rack": {"label": "apps.kubernetes.io/pod-index", "topologyKey": "shelf"}}
    for number in (1, 2, 3):
        release.kubectl("label", "--overwrite", "node", f"node-{number}", f"shelf={number}")
    release.upgrade(values | {"image": {"tag": "previous"}}, chart=tmp_path / "deploy/kubernetes/timberline")
    with Load(release, tls_settings(fetch_secret(release, f"{NAME}-certificates", tmp_path))):
        release.upgrade(values | {"image": {"tag": "previous"}})
        release.run("helm", "upgrade", "log", CHART, "--reuse-values", "--set", "image.tag=test", "--wait")
        assert release.is_updated()
        release.run("helm", "rollback", "log", "1")
        release.wait()
    records = fill(release)
    upgrade_with_load_balancers(release, values)
    assert exchange_records(ADDRESSES[0], tls_settings(fetch_secret(release, f"{NAME}-certificates", tmp_path))) == ADDRESSES
    assert read(release) == records


def test_load_balancers_and_users_are_added_under_the_same_ca(release, tmp_path):
    values = SECURED | {"config": {"access.super_users": "admin,alice"}}
    release.upgrade(values)
    assert release.timberline("cluster", "brokers").count(" shared ") == 3
    ca = fetch_secret(release, f"{NAME}-certificates-ca", tmp_path / "ca")
    generate_certificates("--ca", ca, "--output", tmp_path / "alice", "--client", "alice")
    upgrade_with_load_balancers(release, values)
    assert exchange_records(ADDRESSES[0], tls_settings(tmp_path / "alice", "alice")) == ADDRESSES
    services = [item["spec"] for item in release.get("services")["items"]]
    assert {port["targetPort"] for service in services if service["type"] != "ClusterIP" for port in service["ports"]} == {9094}


def test_volumes_grow_and_brokers_are_added_and_removed(release):
    values = {"rack": {"label": "kubernetes.io/hostname"}, "external": {"enabled": True, "type": "NodePort", "insecure": True}}
    values["tolerations"] = [{"key": "node-role.kubernetes.io/control-plane", "operator": "Exists"}]
    release.upgrade(values)
    records, pods = fill(release), release.running()
    values["storage"] = {"size": "2Gi"}
    release.follow_refusal(values)
    release.upgrade(values)
    assert release.get("pvc", f"data-{NAME}-3")["spec"]["resources"]["requests"] == {"storage": "2Gi"}

    release.upgrade(values | {"replicas": 4})
    addresses = sorted(f"10.88.0.{node[-1]}:3009{number}" for number, node in release.nodes().items())
    assert exchange_records(addresses[0]) == addresses
    assert all(f" node-{number} " in release.timberline("cluster", "brokers") for number in range(1, 5))

    release.follow_refusal(values)
    wait_for("the removed broker's exit", lambda: release.apply(values).returncode == 0, interval_s=2)
    release.wait()
    assert (read(release), release.running()) == (records, pods)


def test_the_ca_of_cert_managers_secrets_is_replaced_without_a_restart(release, tmp_path):
    def replace(kind, name, **fields):
        release.kubectl("apply", "-f", "-", stdin=json.dumps({"apiVersion": "v1", "kind": kind, "metadata": {"name": name}} | fields))

    def trust(*directories):
        replace("ConfigMap", "cas", data={"ca.crt": "".join((directory / "ca.pem").read_text() for directory in directories)})

    def renew(name, directory):
        files = {"ca.crt": "ca.pem", "tls.crt": f"{name}.pem", "tls.key": f"{name}.key"}
        replace("Secret", name, type="kubernetes.io/tls", stringData={key: (directory / file).read_text() for key, file in files.items()})

    def wait_until_accepted(directory, is_accepted):
        def check(host):
            flags = ["--tls-ca", both / "ca.pem", "--tls-certificate", directory / "admin.pem", "--tls-key", directory / "admin.key"]
            command = [os.environ["TIMBERLINE"], "topic", "list", "--bootstrap", f"{host}:7071", *flags]
            return (subprocess.run(command, capture_output=True, check=False).returncode == 0) == is_accepted

        wait_for("the trusted CAs", lambda: all(map(check, hosts)), interval_s=1)

    domain = f"{NAME}-brokers.{release.namespace}.svc.cluster.local"
    hosts = [f"{NAME}-{number}.{domain}" for number in (1, 2, 3)]
    old, new, both = (tmp_path / name for name in ("old", "new", "both"))
    for directory in (old, new):
        generate_certificates("--output", directory, "--client", "admin", "--host", f"*.{domain},{release.bootstrap.split(':')[0]},127.0.0.1")
    both.mkdir()
    (both / "ca.pem").write_text((old / "ca.pem").read_text() + (new / "ca.pem").read_text())
    trust(old)
    for name in ("broker", "admin"):
        renew(name, old)
    security = {"enabled": True, "caConfigMap": "cas", "certManager": {"brokerSecret": "broker", "adminSecret": "admin"}}
    # The IDs that OpenShift gives a pod without any.
    release.upgrade({"security": security, "podSecurityContext": {"runAsUser": PLATFORM_ID, "runAsGroup": 0, "fsGroup": PLATFORM_ID}})
    records, pods = fill(release), release.running()

    trust(old, new)
    wait_until_accepted(new, True)
    with Load(release, tls_settings(new) | {"ssl.ca.location": str(both / "ca.pem")}):
        renew("broker", new)
        renewed = (new / "broker.pem").read_text()
        wait_for("the renewed certificate", lambda: all(ssl.get_server_certificate((host, 9092)) == renewed for host in hosts), interval_s=1)
        assert read(release) == records
        renew("admin", new)
        trust(new)
        wait_until_accepted(old, False)
    wait_for("the new administrator's certificate", lambda: release.attempt("kubectl", "exec", f"{NAME}-1", "--", "/timberline", "topic", "list").returncode == 0)
    assert (read(release), release.running()) == (records, pods)
