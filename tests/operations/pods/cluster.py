"""Starts a Kubernetes cluster in a sandbox, runs the command in its network, and stops it. Run this in a private mount namespace.

The nodes node-1 to node-3 have no zones, and node-4 is tainted like a control plane. They share one network namespace and one kube-proxy.
Volumes are directories that every node can mount. The images are timberline:test, and timberline:previous with the last release.
"""

import hashlib
import json
import os
import platform
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.common.processes import Failure, environment, wait_for
from tests.operations.pods.sandbox import OWNER, Sandbox

NODES = range(1, 5)
VOLUMES = 100
# The address of the API server and of DNS. Node N has 10.88.0.N, and its pods 10.88.N.*.
GATEWAY = "10.88.0.254"
NETWORK = f"""
link set lo up
link add pods address 02:00:00:00:00:01 type bridge
link set pods up promisc on
address add {GATEWAY}/16 dev pods
route add default dev pods
"""
NODE = """
cd "$1"
hostname "$1"
mkdir lib log
mount -t tmpfs none /run
mount --bind lib /var/lib
mount --bind log /var/log
mount --make-rshared /
containerd --config containerd.toml >containerd.log 2>&1 &
for image in ../*.tar; do
    until ctr version >/dev/null 2>&1; do sleep 0.2; done
    ctr --namespace k8s.io images import "$image"
done
exec kubelet --config kubelet.json --kubeconfig "$KUBECONFIG" --node-ip "$2"
"""
CONTAINERD = """
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs", "io.containerd.snapshotter.v1.btrfs"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "pause:test"
disable_apparmor = true
restrict_oom_score_adj = true
cni = {{bin_dir = "/usr/lib/cni", conf_dir = "{directory}"}}
"""
KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
    "authorization": {"mode": "AlwaysAllow"},
    "healthzPort": 0,
    "clusterDNS": [GATEWAY],
    "clusterDomain": "cluster.local",
    "featureGates": {"KubeletInUserNamespace": True},
    "cgroupsPerQOS": False,
    "enforceNodeAllocatable": [],
    "failSwapOn": False,
    "evictionHard": {"nodefs.available": "100Mi"},
    "imageGCHighThresholdPercent": 100,
    "volumePluginDir": "/var/lib/plugins",
    # Changed Secrets reach the pods after this time.
    "syncFrequency": "5s",
}


def write_image(home, name, binary, config):
    """Writes an image archive with one program, at /NAME, and its libraries."""
    program = name.split(":")[0]
    with tempfile.TemporaryDirectory(dir=home) as scratch:
        root, archive = Path(scratch, "root"), Path(scratch, "archive")
        for directory in (root / "data", archive):
            directory.mkdir(parents=True)
        subprocess.run(["strip", "-o", root / Path(config["Entrypoint"][0]).name, binary], check=True)
        subprocess.run(["bash", Path(__file__).parents[2] / "common/copy-libraries", binary, root], check=True)
        subprocess.run(["tar", "-C", root, "-cf", archive / "layer.tar", "."], check=True)
        digest = hashlib.sha256((archive / "layer.tar").read_bytes()).hexdigest()
        architecture = {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()]
        layers = {"type": "layers", "diff_ids": [f"sha256:{digest}"]}
        (archive / "config.json").write_text(json.dumps({"architecture": architecture, "os": "linux", "config": config, "rootfs": layers}))
        (archive / "manifest.json").write_text(json.dumps([{"Config": "config.json", "RepoTags": [name], "Layers": ["layer.tar"]}]))
        subprocess.run(["tar", "-C", archive, "-cf", home / f"{program}-{digest[:8]}.tar", *os.listdir(archive)], check=True)


def write_files(home):
    write_image(home, "pause:test", shutil.which("busybox"), {"User": "65535:65535", "Entrypoint": ["/busybox", "sleep", "2147483647"]})
    # As in deploy/docker/Dockerfile.binary.
    variables = ["TIMBERLINE_STORAGE__DATA_DIR=/data", "TIMBERLINE_KAFKA_ENVIRONMENT=true", "TMPDIR=/data"]
    for tag, binary in {"test": os.environ["TIMBERLINE"], "previous": os.environ["RELEASE"]}.items():
        write_image(home, f"timberline:{tag}", binary, {"User": "65532:65532", "Entrypoint": ["/timberline"], "Env": variables})

    token = secrets.token_hex()
    server = {"server": f"https://{GATEWAY}:6443", "certificate-authority": f"{home}/api/apiserver.crt"}
    files = {
        "tokens": f"{token},admin,1,system:masters\n",
        "kubeconfig": {
            "current-context": "test",
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
            "users": [{"name": "admin", "user": {"token": token}}],
            "clusters": [{"name": "test", "cluster": server}],
        },
        "accounts.key": subprocess.check_output(["openssl", "genrsa", "2048"], text=True),
        "Corefile": f". {{\nbind {GATEWAY}\nkubernetes cluster.local {{\nkubeconfig {home}/kubeconfig test\n}}\n}}\n",
        "resolv.conf": f"nameserver {GATEWAY}\n",
    }
    for number in NODES:
        pods = {"subnet": "10.88.0.0/16", "rangeStart": f"10.88.{number}.1", "rangeEnd": f"10.88.{number}.250", "gateway": GATEWAY}
        bridge = {"type": "bridge", "bridge": "pods", "ipam": {"type": "host-local", "ranges": [[pods]], "routes": [{"dst": "0.0.0.0/0"}]}}
        files[f"node-{number}/cni/pods.conflist"] = {"cniVersion": "0.4.0", "name": "pods", "plugins": [bridge]}
        files[f"node-{number}/containerd.toml"] = CONTAINERD.format(directory=home / f"node-{number}/cni")
        files[f"node-{number}/kubelet.json"] = KUBELET | {"address": f"10.88.0.{number}"}
    for name, content in files.items():
        (home / name).parent.mkdir(parents=True, exist_ok=True)
        (home / name).write_text(content if isinstance(content, str) else json.dumps(content))
        (home / name).chmod(0o600)
    for number in range(VOLUMES):
        (home / f"volumes/{number}").mkdir(parents=True)
    subprocess.run(["chown", "-R", f"{OWNER}:{OWNER}", home], check=True)


def storage(home):
    default = {"storageclass.kubernetes.io/is-default-class": "true"}
    options = {"provisioner": "kubernetes.io/no-provisioner", "volumeBindingMode": "WaitForFirstConsumer", "allowVolumeExpansion": True}
    yield {"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "local", "annotations": default}} | options
    anywhere = {"required": {"nodeSelectorTerms": [{"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}]}}
    volume = {"capacity": {"storage": "1Ti"}, "accessModes": ["ReadWriteOnce"], "storageClassName": "local", "nodeAffinity": anywhere}
    for number in range(VOLUMES):
        spec = volume | {"local": {"path": f"{home}/volumes/{number}"}}
        yield {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": f"volume-{number}"}, "spec": spec}


def start(sandbox):
    sandbox.start()
    sandbox.run("ip", "-batch", "-", stdin=NETWORK + "".join(f"address add 10.88.0.{number}/16 dev pods\n" for number in NODES))
    sandbox.run("sh", "-c", "echo 1 >/proc/sys/net/ipv4/ip_forward")
    sandbox.spawn("etcd", "etcd", "--data-dir=etcd", "--unsafe-no-fsync")
    api = {
        "etcd-servers": "http://127.0.0.1:2379",
        "cert-dir": "api",
        "advertise-address": GATEWAY,
        "service-account-key-file": "accounts.key",
        "service-account-signing-key-file": "accounts.key",
        "service-account-issuer": "https://kubernetes.default.svc",
        "token-auth-file": "tokens",
        "authorization-mode": "RBAC",
        "service-cluster-ip-range": "10.96.0.0/16",
        "kubelet-preferred-address-types": "InternalIP",
    }
    sandbox.spawn("api", "kube-apiserver", *(f"--{flag}={value}" for flag, value in api.items()))
    wait_for("the API server", lambda: sandbox.run("kubectl", "get", "service", "kubernetes"), interval_s=1)
    alone = ["--kubeconfig=kubeconfig", "--secure-port=0", "--leader-elect=false", "--kube-api-qps=200"]
    sandbox.spawn("scheduler", "kube-scheduler", *alone)
    sandbox.spawn("controllers", "kube-controller-manager", *alone, "--root-ca-file=api/apiserver.crt", "--flex-volume-plugin-dir=plugins")
    # The zeros leave the kernel's connection tracking unchanged.
    conntrack = ["--conntrack-max-per-core=0", "--conntrack-tcp-timeout-established=0", "--conntrack-tcp-timeout-close-wait=0"]
    sandbox.spawn("proxy", "kube-proxy", "--kubeconfig=kubeconfig", "--hostname-override=node-1", "--masquerade-all", "--nodeport-addresses=10.88.0.0/24", *conntrack)
    sandbox.spawn("dns", "coredns")
    for number in NODES:
        sandbox.spawn(f"node-{number}", "unshare", "--mount", "--uts", "bash", "-ec", NODE, "node", f"node-{number}", f"10.88.0.{number}")
    sandbox.run("kubectl", "create", "-f", "-", stdin="".join(map(json.dumps, storage(sandbox.home))))
    nodes = [f"node/node-{number}" for number in NODES]
    wait_for("the nodes", lambda: sandbox.run("kubectl", "wait", "--for=condition=Ready", *nodes), timeout_s=240, interval_s=1)
    sandbox.run("kubectl", "taint", "node", "node-4", "node-role.kubernetes.io/control-plane:NoSchedule")


def main():
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    home = Path(tempfile.mkdtemp(prefix="pods-"))
    programs = home / "programs"
    # Variables such as HELM_KUBEAPISERVER would select another cluster.
    inherited = {name: value for name, value in environment({}).items() if not name.startswith(("HELM_", "KUBE"))}
    variables = {"HOME": str(home), "KUBECONFIG": f"{home}/kubeconfig", "PATH": f"{programs}/bin:/usr/sbin:/usr/bin:/sbin:/bin"}
    with Sandbox(home, variables) as sandbox:
        sandbox.callback(shutil.rmtree, home)
        programs.mkdir()
        write_files(home)
        # The sandbox's user may be unable to read the checkout.
        subprocess.run(["mount", "--bind", "-o", "ro", os.environ["PROGRAMS"], programs], check=True)
        sandbox.callback(subprocess.run, ["umount", "--lazy", programs], check=True)
        subprocess.run(["mount", "--bind", home / "resolv.conf", "/etc/resolv.conf"], check=True)
        try:
            start(sandbox)
        except (Failure, OSError) as error:
            print(f"SKIPPED: tests/operations/pods: the kubelets cannot start: {error}", file=sys.stderr)
            return 77
        variables = variables | {"PATH": f"{programs}/bin:{os.environ['PATH']}", "HOME": f"{home}/user"}
        command = sandbox.enter_context(subprocess.Popen(["nsenter", "--target", sandbox.pid, "--net", *sys.argv[1:]], env=inherited | variables))
        sandbox.callback(command.kill)
        return command.wait()


if __name__ == "__main__":
    sys.exit(main())
