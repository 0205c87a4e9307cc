"""No upgrade or rollback leaves a secured release open. CHART overrides the chart under test."""

import base64
import json
import os
import secrets
import shutil
import subprocess
from contextlib import closing
from pathlib import Path

import pytest

from tests.common.brokers import HTTP, Cluster
from tests.common.processes import ROOT, http_get, wait_for
from tests.operations.helm.conftest import TOOLS

CHART_PATH = "deploy/kubernetes/timberline"
CHART = Path(os.environ.get("CHART", ROOT / CHART_PATH))
# The commits of chart 0.1.0, which writes an overridden variable twice, and of the last release.
FIRST, PREVIOUS = "2b2cf35e", os.environ["PREVIOUS_RELEASE"]
LOG, ENFORCE = {"access.mode": "log"}, {"access.mode": "enforce"}


class Release:
    def __init__(self, variables, helm, directory):
        self.variables, self.directory, self.name = variables, directory, f"timberline-{secrets.token_hex(4)}"
        self.version, *self.flags = helm.split()

    def run(self, *command, stdin=""):
        return subprocess.run(command, env=self.variables, input=stdin, stdout=subprocess.PIPE, text=True, check=True, timeout=120).stdout

    def apply(self, config, secured=True, commit=None):
        """Installs or upgrades. The first chart needs Helm 3, because Helm 4 rejects its duplicate variables."""
        chart, version, flags = CHART, self.version, self.flags
        if commit:
            archive = subprocess.check_output(["git", "archive", commit, CHART_PATH, "deploy/prometheus"], cwd=ROOT)
            shutil.rmtree(self.directory / CHART_PATH, ignore_errors=True)
            subprocess.run(["tar", "-x", "-C", self.directory], input=archive, check=True)
            chart = self.directory / CHART_PATH
        if commit == FIRST:
            version, flags = "3", []
        values = {"rack": {"anyVersion": True}, "security": {"enabled": secured}, "config": config}
        self.run(TOOLS / version / "bin/helm", "upgrade", "--install", self.name, chart, "-f", "-", *flags, stdin=json.dumps(values))

    def roll_back(self, revision):
        self.run(TOOLS / self.version / "bin/helm", "rollback", self.name, str(revision), *self.flags)

    def get(self, kind, suffix=""):
        return json.loads(self.run(TOOLS / "kubernetes/bin/kubectl", "get", kind, self.name + suffix, "-o", "json"))

    def container_variables(self):
        (container,) = self.get("statefulset")["spec"]["template"]["spec"]["containers"]
        return {item["name"]: item.get("value", "") for item in container["env"]}

    def settings(self):
        return {name.removeprefix("TIMBERLINE_").replace("__", ".").lower(): value for name, value in self.container_variables().items()}

    def is_open(self):
        """Whether a broker with the pod's security settings lets a client without credentials create a topic."""
        home = self.directory / secrets.token_hex(4)
        home.mkdir()
        for name, data in self.get("secret", "-certificates")["data"].items():
            (home / name).touch(0o600)
            (home / name).write_bytes(base64.b64decode(data))
        prefixes = ("TIMBERLINE_TLS__", "TIMBERLINE_ACCESS__")
        variables = {name: value.replace("/certificates", str(home)) for name, value in self.container_variables().items() if name.startswith(prefixes)}
        flags = {"storage.journal_bytes": "16MiB", "storage.pool_bytes": "0B"}
        with closing(Cluster(home, 1, Path(os.environ["TIMBERLINE"]), flags, variables)) as cluster:
            cluster.launch(1)
            wait_for("the broker", lambda: cluster.check_running() or http_get(cluster.port(1, HTTP), "/readyz"))
            result = cluster.run("topic", "create", "salaries", "--tls-ca", home / "ca.pem")
            assert result.returncode == 0 or "authenticat" in result.stderr.lower(), result.stderr
            # The check that CHANGELOG.md recommends.
            url = f"https://localhost:{cluster.port(1, HTTP)}/debug/config"
            assert self.run("curl", "-so/dev/null", "-w%{http_code}", "--cacert", home / "ca.pem", url) == ("401" if result.returncode else "200")
            return result.returncode == 0


@pytest.fixture(params=["3", "4", "4 --server-side=false"])
def release(request, kubernetes, tmp_path):
    return Release(kubernetes, request.param, tmp_path)


@pytest.mark.parametrize(
    ("history", "config"),
    [
        ([(PREVIOUS, LOG)], {}),
        ([(PREVIOUS, LOG)], ENFORCE),
        # The second revision deletes the variable, and sets the mode only by a flag.
        ([(FIRST, LOG), (PREVIOUS, {})], {}),
        ([(FIRST, LOG), (PREVIOUS, ENFORCE)], ENFORCE),
        ([(FIRST, LOG | {"tls.kafka": "optional", "logging.format": "human"}), (PREVIOUS, {"logging.format": "human"})], {"logging.format": "human"}),
    ],
)
def test_an_upgrade_from_the_released_chart_enforces_access_control(release, history, config):
    for commit, earlier in history:
        release.apply(earlier, commit=commit)
    release.apply(config)
    assert not release.is_open()
    assert release.settings().items() >= (config | {"tls.kafka": "required"}).items()


def test_the_first_chart_is_upgraded_only_without_its_statefulset(release, capfd):
    release.apply(LOG, commit=FIRST)
    with pytest.raises(subprocess.CalledProcessError):
        release.apply({})
    assert f"delete statefulset {release.name}" in capfd.readouterr().err
    # No garbage collector runs, so a deletion in the foreground would not end.
    release.run(TOOLS / "kubernetes/bin/kubectl", "delete", "statefulset", release.name)
    release.apply({})
    assert not release.is_open()


def test_the_version_suffix_of_flux_changes_no_pod(release, tmp_path):
    release.apply({})
    template = release.get("statefulset")["spec"]["template"]
    helm = TOOLS / release.version / "bin/helm"
    release.run(helm, "package", CHART, "--version", template["metadata"]["labels"]["helm.sh/chart"].split("-")[1] + "+0123456789ab", "--destination", tmp_path)
    release.run(helm, "upgrade", release.name, *tmp_path.glob("*.tgz"), "--reuse-values", *release.flags)
    assert release.get("statefulset")["spec"]["template"] == template


def test_each_revision_has_its_own_mode_after_a_rollback(release):
    release.apply(LOG)
    release.apply({})
    assert not release.is_open()
    release.roll_back(1)
    assert release.is_open()
    release.roll_back(2)
    assert not release.is_open()
    release.apply({"access.mode": ""})
    assert not release.is_open()


def test_a_running_release_is_secured_in_the_documented_steps(release):
    release.apply({}, secured=False)
    config = {"access.mode": "off", "access.super_users": "admin,ann"} | {f"tls.{name}": "optional" for name in ("peer", "grpc", "kafka", "http")}
    for step in ({}, {"tls.peer": "preferred"}, {"tls.peer": "required"} | LOG):
        config |= step
        release.apply(config)
        assert release.settings().items() >= config.items()
    release.apply({"access.super_users": ["admin", "ann"]})
    assert not release.is_open()
