"""Runs scheduled pods as Docker containers, in place of the kubelet, kube-proxy and the cluster's DNS.

Node N has the address 127.0.1.N, and the load balancer of pod N has 127.0.2.N. Claims are directories without a size.
"""

import base64
import json
import os
import re
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import docker
import requests

from tests.common.processes import http_get

CORE = "api/v1/namespaces/default"


class Api:
    def __init__(self, variables):
        config = json.loads(Path(variables["KUBECONFIG"]).read_text())
        self.cluster, self.session = config["clusters"][0]["cluster"], requests.Session()
        self.session.trust_env, self.session.verify = False, self.cluster["certificate-authority"]
        self.session.headers["Authorization"] = f"Bearer {config['users'][0]['user']['token']}"

    def __call__(self, path, method="GET", body=None):
        headers = {"Content-Type": "application/merge-patch+json"} if method == "PATCH" else {}
        response = self.session.request(method, f"{self.cluster['server']}/{path}", json=body, headers=headers, timeout=60)
        response.raise_for_status()
        return response.json()


class Pod:
    def __init__(self, runner, manifest):
        self.runner, self.api, self.metadata, self.spec = runner, runner.api, manifest["metadata"], manifest["spec"]
        (self.broker,) = self.spec["containers"]
        self.name, self.number = self.metadata["name"], self.metadata["name"].split("-")[-1]
        self.host = f"127.0.1.{self.spec['nodeName'].split('-')[-1]}"

    def files(self, source):
        if "projected" in source:
            return {name: data for part in source["projected"]["sources"] for name, data in self.files(part).items()}
        if "configMap" in source:
            return {name: text.encode() for name, text in self.api(f"{CORE}/configmaps/{source['configMap']['name']}")["data"].items()}
        secret = source["secret"]
        data = self.api(f"{CORE}/secrets/{secret.get('secretName') or secret['name']}")["data"]
        return {item["path"]: base64.b64decode(data[item["key"]]) for item in secret["items"]}

    def update_volume(self, volume):
        claim = volume.get("persistentVolumeClaim")
        owner = self.api(f"{CORE}/persistentvolumeclaims/{claim['claimName']}")["metadata"] if claim else self.metadata
        directory = self.runner.home / owner["uid"] / volume["name"]
        directory.mkdir(parents=True, exist_ok=True)
        os.chown(directory, 0, self.spec["securityContext"]["fsGroup"])
        directory.chmod(0o2770)
        for name, data in ({} if claim else self.files(volume)).items():
            if not (directory / name).exists() or (directory / name).read_bytes() != data:
                (directory / ".new").write_bytes(data)
                (directory / ".new").chmod(next(part["defaultMode"] for key, part in volume.items() if key != "name"))
                (directory / ".new").rename(directory / name)
        return directory

    def published_ports(self):
        ports = {self.port_of_probe(): ("127.0.0.1", None)}
        for service in (item["spec"] for item in self.api(f"{CORE}/services")["items"]):
            if service["type"] != "ClusterIP" and service["selector"].items() <= self.metadata["labels"].items():
                for port in service["ports"]:
                    ports[port["targetPort"]] = (self.host, port["nodePort"]) if service["type"] == "NodePort" else (f"127.0.2.{self.number}", port["port"])
        return ports

    def port_of_probe(self):
        return next(port["containerPort"] for port in self.broker["ports"] if port["name"] == self.broker["readinessProbe"]["httpGet"]["port"])

    def start(self):
        fields = {"metadata.name": self.name, "spec.nodeName": self.spec["nodeName"], "status.hostIP": self.host}
        fields |= {f"metadata.labels['{name}']": value for name, value in self.metadata["labels"].items()}
        variables = {}

        def expand(text):
            return re.sub(r"\$\((\w+)\)", lambda found: variables.get(found[1], found[0]), text)

        for item in self.broker["env"]:
            variables[item["name"]] = fields[item["valueFrom"]["fieldRef"]["fieldPath"]] if "valueFrom" in item else expand(item.get("value", ""))
        directories = {volume["name"]: self.update_volume(volume) for volume in self.spec["volumes"]}
        engine, network = self.runner.engine, self.runner.network.name
        return engine.containers.run(
            engine.images.get(self.broker["image"]),
            [expand(word) for word in self.broker["args"]],
            name=self.name,
            detach=True,
            environment=variables,
            user="{runAsUser}:{runAsGroup}".format(**self.spec["securityContext"]),
            read_only=self.broker["securityContext"]["readOnlyRootFilesystem"],
            cap_drop=self.broker["securityContext"]["capabilities"]["drop"],
            healthcheck={"test": ["NONE"]},
            volumes=[f"{directories[mount['name']]}:{mount['mountPath']}:{'ro' if mount.get('readOnly') else 'rw'}" for mount in self.broker["volumeMounts"]],
            ports=self.published_ports(),
            network=network,
            networking_config={network: engine.api.create_endpoint_config(aliases=[f"{self.name}.{self.spec['subdomain']}.default.svc.cluster.local"])},
        )

    def status(self, container):
        container.reload()
        ready, state = False, {"terminated": {"exitCode": container.attrs["State"]["ExitCode"]}}
        if container.status == "running":
            state = {"running": {}}
            with suppress(OSError, KeyError):
                ready = bool(http_get(container.ports[f"{self.port_of_probe()}/tcp"][0]["HostPort"], self.broker["readinessProbe"]["httpGet"]["path"]))
        statuses = [{"name": self.broker["name"], "ready": ready, "state": state}]
        return {"phase": "Running", "conditions": [{"type": "Ready", "status": str(ready)}], "containerStatuses": statuses}

    def run(self):
        container, path = self.start(), f"{CORE}/pods/{self.name}"
        try:
            while "deletionTimestamp" not in self.api(f"{path}/status", "PATCH", {"status": self.status(container)})["metadata"]:
                if self.runner.stopping.wait(1):
                    return
                for volume in self.spec["volumes"]:
                    # A volume keeps its files if its source is deleted.
                    with suppress(requests.HTTPError):
                        self.update_volume(volume)
            if container.status == "running":
                container.exec_run(self.broker["lifecycle"]["preStop"]["exec"]["command"])
                container.stop(timeout=self.spec["terminationGracePeriodSeconds"])
        finally:
            print(self.name, container.logs(tail=5).decode())
            container.remove(force=True)
        self.api(path, "DELETE", {"gracePeriodSeconds": 0})


class PodRunner:
    def __init__(self, api, home, release):
        self.api, self.home, self.release, self.engine = api, home, release, docker.from_env(timeout=180)
        self.network = self.engine.networks.create(release)
        self.stopping, self.threads = threading.Event(), ThreadPoolExecutor(16)
        self.watcher = self.threads.submit(self.watch)

    def pods(self):
        return self.api(f"{CORE}/pods?labelSelector=app.kubernetes.io/instance={self.release}")["items"]

    def watch(self):
        started = {}
        while not self.stopping.wait(0.5):
            for pod in self.pods():
                if "nodeName" in pod["spec"] and pod["metadata"]["uid"] not in started:
                    started[pod["metadata"]["uid"]] = self.threads.submit(Pod(self, pod).run)
            for task in started.values():
                if task.done():
                    task.result()

    def check(self):
        """Raises the error of any pod's thread."""
        assert not self.watcher.done(), self.watcher.exception()

    def close(self):
        self.stopping.set()
        self.threads.shutdown()
        self.network.remove()
