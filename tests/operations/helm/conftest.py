"""An API server on loopback, without a kubelet."""

import json
import os
import secrets
import subprocess
from pathlib import Path

import pytest

from tests.common.processes import environment, free_ports, spawn, wait_for

TOOLS = Path(os.environ["TOOLS"])


@pytest.fixture(scope="session")
def kubernetes(tmp_path_factory):
    """Returns the environment for kubectl and Helm."""
    home, programs = tmp_path_factory.mktemp("kubernetes"), TOOLS / "kubernetes/bin"
    port, token = free_ports(), secrets.token_hex()
    subprocess.run(["openssl", "genrsa", "-out", home / "accounts.key", "2048"], check=True)
    (home / "tokens").write_text(f"{token},admin,1,system:masters\n")
    config = {
        "current-context": "test",
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
        "users": [{"name": "admin", "user": {"token": token}}],
        "clusters": [{"name": "test", "cluster": {"server": f"https://127.0.0.1:{port}", "certificate-authority": f"{home}/apiserver.crt"}}],
    }
    (home / "config").touch(0o600)
    (home / "config").write_text(json.dumps(config))
    store = f"http://127.0.0.1:{port + 1}"
    servers = {
        "etcd": {"data-dir": home / "etcd", "listen-client-urls": store, "advertise-client-urls": store, "listen-peer-urls": f"http://127.0.0.1:{port + 2}"},
        "kube-apiserver": {
            "etcd-servers": store,
            "cert-dir": home,
            "bind-address": "127.0.0.1",
            "advertise-address": "127.0.0.1",
            "secure-port": port,
            "endpoint-reconciler-type": "none",
            "service-account-key-file": home / "accounts.key",
            "service-account-signing-key-file": home / "accounts.key",
            "service-account-issuer": "https://localhost",
            "token-auth-file": home / "tokens",
            "authorization-mode": "RBAC",
            "service-cluster-ip-range": "10.96.0.0/24",
        },
    }
    # Variables such as HELM_KUBEAPISERVER would select another cluster.
    variables = {name: value for name, value in environment({}).items() if not name.startswith(("HELM_", "KUBE"))}
    variables |= {"HOME": str(home), "KUBECONFIG": str(home / "config")}
    processes = []
    try:
        for name, flags in servers.items():
            processes.append(spawn([programs / name, *(f"--{flag}={value}" for flag, value in flags.items())], home / f"{name}.log", {}))
        probe = [programs / "kubectl", "get", "namespace", "default"]
        wait_for("the API server", lambda: subprocess.run(probe, env=variables, capture_output=True, check=False).returncode == 0, interval_s=1)
        yield variables
    finally:
        for process in processes:
            process.kill()
            process.wait()
