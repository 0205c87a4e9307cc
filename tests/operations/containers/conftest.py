"""A control plane with four nodes that have no zones, and releases of the chart on it."""

import json
import secrets
import shlex
import subprocess
from contextlib import ExitStack, closing

import pytest

from tests.common.processes import ROOT, spawn, wait_for
from tests.operations.containers.pods import Api, PodRunner
from tests.operations.helm.conftest import TOOLS, api_server

PROGRAMS = TOOLS / "kubernetes/bin"
CONTROLLERS = "statefulset,garbagecollector,serviceaccount,persistentvolume-binder,pvc-protection"
VALUES = {
    "image": {"tag": "test"},
    "minReadySeconds": 0,
    "storage": {"size": "1Gi", "storageClass": "local"},
    "config": {"storage.journal_bytes": "16MiB", "storage.pool_bytes": "0B"},
}


@pytest.fixture(scope="session")
def kubernetes(tmp_path_factory):
    home = tmp_path_factory.mktemp("kubernetes")
    with api_server(home, PROGRAMS) as variables, ExitStack() as stack:
        for name, flags in {"kube-scheduler": [], "kube-controller-manager": [f"--controllers={CONTROLLERS}"]}.items():
            command = [PROGRAMS / name, "--kubeconfig", variables["KUBECONFIG"], "--secure-port=0", "--leader-elect=false", *flags]
            stack.callback(stack.enter_context(spawn(command, home / f"{name}.log", {})).kill)
        api = Api(variables)
        for name in (f"node-{number}" for number in range(1, 5)):
            metadata = {"name": name, "labels": {"kubernetes.io/hostname": name}}
            api("api/v1/nodes", "POST", {"metadata": metadata, "status": {"capacity": {"cpu": "64", "memory": "256Gi", "pods": "64"}}})
            api(f"api/v1/nodes/{name}", "PATCH", {"spec": {"taints": None}})
        storage_class = {"metadata": {"name": "local"}, "provisioner": "kubernetes.io/no-provisioner", "allowVolumeExpansion": True}
        api("apis/storage.k8s.io/v1/storageclasses", "POST", storage_class)
        volume = {"capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], "storageClassName": "local", "hostPath": {"path": "/unused"}}
        for number in range(20):
            api("api/v1/persistentvolumes", "POST", {"metadata": {"name": f"volume-{number}"}, "spec": volume})
        yield variables


class Release:
    def __init__(self, variables, home):
        self.variables, self.name, self.api = variables, f"timberline-{secrets.token_hex(2)}", Api(variables)
        self.runner = PodRunner(self.api, home, self.name)

    def run(self, program, *words, stdin="", status=0):
        result = subprocess.run([PROGRAMS / program, *words], env=self.variables, input=stdin, capture_output=True, text=True, check=False, timeout=120)
        assert result.returncode == status, result.stderr
        return result.stderr

    def upgrade(self, values, chart=ROOT / "deploy/kubernetes/timberline", status=0):
        """Installs or upgrades, and returns Helm's error message."""
        error = self.run("helm", "upgrade", "--install", self.name, chart, "-f", "-", stdin=json.dumps(VALUES | values), status=status)
        self.wait()
        return error

    def wait(self):
        def is_current():
            self.runner.check()
            found = self.api(f"apis/apps/v1/namespaces/default/statefulsets/{self.name}")
            expected = dict.fromkeys(("replicas", "readyReplicas", "updatedReplicas"), found["spec"]["replicas"])
            return found["status"].items() >= (expected | {"observedGeneration": found["metadata"]["generation"]}).items()

        wait_for("the rollout", is_current, timeout_s=240, interval_s=1)

    def timberline(self, *words):
        status, (output, error) = self.runner.engine.containers.get(f"{self.name}-1").exec_run(["/timberline", *words], demux=True)
        assert status == 0, (output, error)
        return (output or b"").decode()

    def follow(self, remedy):
        """Runs the commands in an error message."""
        commands = [shlex.split(line) for line in remedy.splitlines() if line.startswith("  kubectl")]
        assert commands, remedy
        for words in commands:
            if "exec" in words:
                self.timberline(*words[words.index("/timberline") + 1 :])
            else:
                self.run(*words)

    def pod_ids(self):
        return {pod["metadata"]["uid"] for pod in self.runner.pods()}


@pytest.fixture
def release(kubernetes, tmp_path):
    created = Release(kubernetes, tmp_path)
    with closing(created.runner):
        yield created
