"""A release of the chart in a namespace of its own."""

import json
import os
import secrets
import shlex
import subprocess
import time
from pathlib import Path

from tests.common.processes import ROOT, wait_for

# CHART overrides the chart under test.
CHART = Path(os.environ.get("CHART", ROOT / "deploy/kubernetes/timberline"))
NAME = "log-timberline"
CONFIG = {"storage.journal_bytes": "16MiB", "storage.pool_bytes": "0B", "cluster.election_timeout": "1s"}
VALUES = {"image": {"tag": "test"}, "minReadySeconds": 0, "storage": {"size": "1Gi"}, "resources": {"requests": {"cpu": "100m", "memory": "256Mi"}}}
ROLLOUT_TIMEOUT_S = 300


def is_ready(pod):
    conditions = {condition["type"]: condition["status"] for condition in pod["status"].get("conditions", [])}
    return conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]


class Release:
    def __init__(self):
        self.namespace = f"logs-{secrets.token_hex(2)}"
        self.bootstrap = f"{NAME}.{self.namespace}.svc.cluster.local:9092"
        self.kubectl("create", "namespace", self.namespace)
        self.kubectl("label", "namespace", self.namespace, "pod-security.kubernetes.io/enforce=restricted")

    def attempt(self, program, *words, stdin=""):
        command = [program, "--namespace", self.namespace, *map(str, words)]
        return subprocess.run(command, input=stdin, capture_output=True, text=True, check=False, timeout=ROLLOUT_TIMEOUT_S + 30)

    def run(self, program, *words, stdin=""):
        result = self.attempt(program, *words, stdin=stdin)
        assert result.returncode == 0, (words, result.stdout, result.stderr)
        return result.stdout

    def kubectl(self, *words, stdin=""):
        return self.run("kubectl", *words, stdin=stdin)

    def get(self, *words):
        return json.loads(self.kubectl("get", *words, "-o", "json"))

    def timberline(self, *words, pod=1):
        return self.kubectl("exec", f"{NAME}-{pod}", "--", "/timberline", *words)

    def apply(self, values, *flags, chart=CHART):
        """Installs or upgrades, and returns Helm's result."""
        merged = VALUES | values | {"config": CONFIG | values.get("config", {})}
        return self.attempt("helm", "upgrade", "--install", "log", chart, "-f", "-", f"--timeout={ROLLOUT_TIMEOUT_S}s", *flags, stdin=json.dumps(merged))

    def begin(self, values, *flags, chart=CHART):
        result = self.apply(values, *flags, chart=chart)
        assert result.returncode == 0, result.stderr

    def upgrade(self, values, chart=CHART):
        """Installs or upgrades. Helm must return only when the rollout is complete."""
        self.begin(values, "--wait", chart=chart)
        assert self.is_updated()
        self.wait()

    def follow_refusal(self, values):
        """Runs the commands in the error of an upgrade that must fail."""
        error = self.apply(values).stderr
        commands = [shlex.split(line) for line in error.splitlines() if line.startswith("  kubectl")]
        assert commands, error
        for words in commands:
            self.run(*words)

    def pods(self):
        """The brokers' pods by ID."""
        found = self.get("pods", "-l", "app.kubernetes.io/name=timberline")["items"]
        return {int(pod["metadata"]["name"].split("-")[-1]): pod for pod in found}

    def running(self):
        """The UIDs of the pods that are not being deleted."""
        return {number: pod["metadata"]["uid"] for number, pod in self.pods().items() if "deletionTimestamp" not in pod["metadata"]}

    def nodes(self):
        return {number: pod["spec"].get("nodeName") for number, pod in self.pods().items()}

    def ready(self):
        return {number for number, pod in self.pods().items() if is_ready(pod)}

    def is_updated(self):
        found = self.get("statefulset", NAME)
        revisions = [pod["metadata"]["labels"]["controller-revision-hash"] for pod in self.pods().values()]
        is_observed = found["status"].get("observedGeneration") == found["metadata"]["generation"]
        return is_observed and revisions == [found["status"]["updateRevision"]] * found["spec"]["replicas"]

    def wait(self):
        """Waits until all pods are up to date and ready."""
        wait_for("the rollout", lambda: self.is_updated() and all(map(is_ready, self.pods().values())), ROLLOUT_TIMEOUT_S, interval_s=1)

    def wait_for_log(self, text):
        """Waits until the rollout controller has logged this."""
        wait_for(repr(text), lambda: text in self.attempt("kubectl", "logs", f"deployment/{NAME}-rollout").stdout, interval_s=1)

    def stay(self, numbers, seconds):
        """Checks that these pods are not replaced for a while."""
        before, end = self.running(), time.monotonic() + seconds
        while time.monotonic() < end:
            time.sleep(1)
            assert [self.running().get(number) for number in numbers] == [before[number] for number in numbers]

    def evict(self, number):
        """Requests an eviction as a drain does, and returns whether the disruption budget has allowed it."""
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": f"{NAME}-{number}"}}
        path = f"/api/v1/namespaces/{self.namespace}/pods/{NAME}-{number}/eviction"
        result = self.attempt("kubectl", "create", "--raw", path, "-f", "-", stdin=json.dumps(eviction))
        assert result.returncode == 0 or "disruption budget" in result.stderr, result.stderr
        return result.returncode == 0

    def lose_volume(self, number):
        """Deletes a pod with its volume, and waits until it has a new claim."""
        claim = f"data-{NAME}-{number}"
        before = self.get("pvc", claim)["metadata"]["uid"]
        self.kubectl("delete", "pvc", claim, "--wait=false")
        self.kubectl("delete", "pod", f"{NAME}-{number}", "--now")

        def has_new_claim():
            # The StatefulSet controller does not watch claims.
            self.kubectl("annotate", "--overwrite", "statefulset", NAME, f"test/time={time.time()}")
            return self.kubectl("get", "pvc", claim, "--ignore-not-found", "-o", "jsonpath={.metadata.uid}") not in ("", before)

        wait_for("a new claim", has_new_claim, interval_s=1)

    def describe(self):
        print(self.kubectl("get", "pods", "-o", "wide"), self.kubectl("get", "events", "--sort-by=.lastTimestamp")[-3000:])
        print(self.attempt("kubectl", "logs", "-l", "app.kubernetes.io/instance=log", "--prefix", "--tail=15").stdout)

    def close(self):
        self.kubectl("uncordon", "-l", "kubernetes.io/hostname")
        self.kubectl("delete", "statefulsets,deployments,replicasets", "--all", "--cascade=orphan")
        self.kubectl("delete", "pods", "--all", "--now")
        self.kubectl("delete", "namespace", self.namespace, "--wait=false")
