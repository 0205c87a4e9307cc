"""What the chart renders to, checked: schemas, promises, refusals. Run by `run`, which says what is needed."""

import json
import os
import pathlib
import subprocess
import sys

import kubernetes_validate
import yaml

ROOT = pathlib.Path(__file__).resolve().parents[3]
CHART = ROOT / "deploy/kubernetes/timberline"
RENDER = os.environ["RENDER"]
# The oldest that copies zones to pods, and the newest whose schemas are here.
VERSIONS = ["1.35", "1.37"]
# Kinds of operators: their schemas come with them and are not here.
FOREIGN = {"ServiceMonitor", "PrometheusRule", "ScaledObject"}
# Every namespace has this, so the chart knows that it can look objects up.
EMPTY = [{"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "kube-root-ca.crt", "namespace": "logs"}}]
checks = 0


def check(what: str, true: bool):
    global checks
    checks += 1
    if not true:
        sys.exit(f"FAILED: {what}")


def helm(*values: str, release="log", version="1.37.0", cluster=EMPTY) -> subprocess.CompletedProcess:
    command = [RENDER, release, str(CHART), "logs", version, *values]
    environment = os.environ | ({"CLUSTER": json.dumps(cluster)} if cluster else {})
    return subprocess.run(command, capture_output=True, text=True, stdin=subprocess.DEVNULL, env=environment)


def render(*values: str, **more) -> dict:
    done = helm(*values, **more)
    check(f"it renders with {values}: {done.stderr}", done.returncode == 0)
    documents = [one for one in yaml.safe_load_all(done.stdout) if one]
    for one in documents:
        valid(one)
    named = {(one["kind"], one["metadata"]["name"]): one for one in documents}
    check("no two objects have one name", len(named) == len(documents))
    return named


def valid(document: dict):
    if document["kind"] in FOREIGN:
        return
    for version in VERSIONS:
        try:
            kubernetes_validate.validate(document, version, strict=True)
        except kubernetes_validate.ValidationError as error:
            sys.exit(f"FAILED: {document['kind']} is not valid for Kubernetes {version}: {error.message} at {list(error.path)}")
        check("valid", True)


def environment(container: dict) -> dict:
    return {one["name"]: one.get("value", one.get("valueFrom")) for one in container["env"]}


def promises():
    objects = render()
    check("what there is", {kind for kind, _ in objects} ==
          {"Service", "StatefulSet", "PodDisruptionBudget", "ConfigMap", "Deployment", "ServiceAccount", "Role", "RoleBinding"})
    brokers = objects["StatefulSet", "log-timberline"]["spec"]
    pod = brokers["template"]["spec"]
    (container,) = pod["containers"]
    labels = brokers["template"]["metadata"]["labels"]
    chosen = brokers["selector"]["matchLabels"]
    names = environment(container)

    headless = objects["Service", "log-timberline-brokers"]["spec"]
    check("the headless service shows those that are not ready, too",
          headless["clusterIP"] == "None" and headless["publishNotReadyAddresses"] is True)
    check("it is the set's", brokers["serviceName"] == "log-timberline-brokers")
    clients = objects["Service", "log-timberline"]["spec"]
    check("clients get only those that are ready", not clients.get("publishNotReadyAddresses"))
    for service in (headless, clients):
        check("selectors", service["selector"] == chosen and chosen.items() <= labels.items())
        ports = {one["name"] for one in container["ports"]}
        check("ports by name", all(one["targetPort"] in ports for one in service["ports"]))

    check("all start together", brokers["podManagementPolicy"] == "Parallel")
    check("only the rollout controller replaces them", brokers["updateStrategy"] == {"type": "OnDelete"})
    check("ids begin with 1", brokers["ordinals"] == {"start": 1} and
          names["TIMBERLINE_BROKER__ID"]["fieldRef"]["fieldPath"] == "metadata.labels['apps.kubernetes.io/pod-index']")
    check("the rack is the zone, and an empty one is refused",
          names["RACK"]["fieldRef"]["fieldPath"] == "metadata.labels['topology.kubernetes.io/zone']" and
          container["args"] == ["server", "--rack", "$(RACK)"])
    domain = "log-timberline-brokers.logs.svc.cluster.local"
    check("three seeds, by name", objects["ConfigMap", "log-timberline-seeds"]["data"]["seeds"] ==
          ",".join(f"log-timberline-{n}.{domain}:7072" for n in (1, 2, 3)))
    for listener, port in (("GRPC", 7071), ("PEER", 7072)):
        check("others are told a name", names[f"TIMBERLINE_LISTEN__{listener}_ADVERTISE"] == f"$(POD_NAME).{domain}:{port}")
    order = [one["name"] for one in container["env"]]
    check("a variable is there before it is used", order.index("POD_NAME") < order.index("TIMBERLINE_LISTEN__GRPC_ADVERTISE"))

    zone, host = pod["topologySpreadConstraints"]
    check("racks hold equally many, or a pod waits",
          zone["topologyKey"] == "topology.kubernetes.io/zone" and zone["whenUnsatisfiable"] == "DoNotSchedule" and zone["maxSkew"] == 1)
    check("a pod waits for a node of its own", host["topologyKey"] == "kubernetes.io/hostname" and host["whenUnsatisfiable"] == "DoNotSchedule")
    for constraint in (zone, host):
        check("they count these brokers", constraint["labelSelector"]["matchLabels"] == chosen)

    budget = objects["PodDisruptionBudget", "log-timberline"]["spec"]
    check("one at a time", budget["maxUnavailable"] == 1 and "minAvailable" not in budget and budget["selector"]["matchLabels"] == chosen)

    for probe, path in (("startupProbe", "/startupz"), ("livenessProbe", "/livez"), ("readinessProbe", "/readyz?replicas=in-sync")):
        check(probe, container[probe]["httpGet"] == {"path": path, "port": "http"})
    check("the HTTP port", {"name": "http", "containerPort": 7073} in container["ports"])
    check("a first start may wait for the others", container["startupProbe"]["periodSeconds"] * container["startupProbe"]["failureThreshold"] >= 600)

    check("grace", pod["terminationGracePeriodSeconds"] == 90)
    gate = container["lifecycle"]["preStop"]["exec"]["command"]
    check("the roll gate", gate[:4] == ["/timberline", "broker", "can-stop", "--wait"] and gate[4:6] == ["--wait-timeout", "60s"])
    check("nobody expands variables for a hook", not any("$" in part for part in gate))

    check("claims stay", brokers["persistentVolumeClaimRetentionPolicy"] == {"whenDeleted": "Retain", "whenScaled": "Retain"})
    (claim,) = brokers["volumeClaimTemplates"]
    (mount,) = container["volumeMounts"]
    check("the data is on it", mount["name"] == claim["metadata"]["name"] and names["TIMBERLINE_STORAGE__DATA_DIR"].startswith(mount["mountPath"]))

    rights = pod["securityContext"]
    check("nobody is root", rights["runAsNonRoot"] is True and rights["runAsUser"] != 0 and rights["fsGroup"] == rights["runAsUser"])
    own = container["securityContext"]
    check("nothing is writable but the data, nothing privileged", own == {
        "allowPrivilegeEscalation": False, "readOnlyRootFilesystem": True, "capabilities": {"drop": ["ALL"]}})
    check("no token", pod["automountServiceAccountToken"] is False)

    for api, port in (("registry", 8081), ("rest", 8082)):
        variable, enabled = f"TIMBERLINE_KAFKA__{api.upper()}_LISTEN", render(f"{api}.enabled=true")
        (serving,) = enabled["StatefulSet", "log-timberline"]["spec"]["template"]["spec"]["containers"]
        check(f"{api} listens only if it is enabled", variable not in names and environment(serving)[variable] == f"0.0.0.0:{port}")
        check(f"the service leads to {api}", {"name": api, "containerPort": port} in serving["ports"] and
              {"name": api, "port": port, "targetPort": api} in enabled["Service", "log-timberline"]["spec"]["ports"])


def secured():
    import base64
    values = ['security={"enabled": true, "hosts": ["log.example"]}', 'monitoring={"enabled": true}']
    objects = render(*values)
    secret = objects["Secret", "log-timberline-certificates"]
    check("the certificates stay", secret["metadata"]["annotations"]["helm.sh/resource-policy"] == "keep")
    files = {name: base64.b64decode(text).decode() for name, text in secret["data"].items()}
    check("certificates and keys", all("-----BEGIN" in text for text in files.values()))
    pod = objects["StatefulSet", "log-timberline"]["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    names = environment(container)
    mounted = [one for name, one in names.items() if str(one).startswith("/certificates/")]
    told = {one.removeprefix("/certificates/") for one in mounted}
    check("what brokers are told is there", told | {"prometheus.pem", "prometheus.key"} == files.keys())
    check("who logs in", names["TIMBERLINE_ACCESS__MODE"] == "enforce" and names["TIMBERLINE_ACCESS__SUPER_USERS"] == "admin" and
          names["TIMBERLINE_ACCESS__METRICS_USERS"] == "prometheus")
    (volume,) = pod["volumes"]
    (source,) = volume["projected"]["sources"]
    check("the secret", source["secret"]["name"] == "log-timberline-certificates" and volume["projected"]["defaultMode"] == 0o440)
    check("brokers get what they are told, and nothing else of it", {one["path"] for one in source["secret"]["items"]} == told)

    def logins(of: dict) -> list:
        return [one.get("tlsConfig", {}).get("keySecret") for one in of["ServiceMonitor", "log-timberline"]["spec"]["endpoints"]]

    login = {"name": "log-timberline-certificates", "key": "prometheus.key"}
    check("Prometheus logs in", logins(objects) == [login, login])
    there = secret | {"metadata": {"name": "log-timberline-certificates", "namespace": "logs"}}
    kept = render(*values, cluster=[*EMPTY, there])
    check("the certificates that are there are kept", kept["Secret", "log-timberline-certificates"] == secret and logins(kept) == [login, login])
    old = there | {"data": {name: text for name, text in secret["data"].items() if "prometheus" not in name}}
    check("a release without a certificate for Prometheus is scraped as before", logins(render(*values, cluster=[*EMPTY, old])) == [None, None])
    blind = render(*values, 'rack={"enabled": true}', cluster=None)
    check("without a cluster there are no certificates that would be others each time", not any(kind == "Secret" for kind, _ in blind))
    check("and brokers wait for those that somebody makes", blind["StatefulSet", "log-timberline"] == objects["StatefulSet", "log-timberline"])
    own = render('security={"enabled": true, "secret": "mine"}')
    check("one's own secret", not any(kind == "Secret" for kind, _ in own))
    folder = os.environ.get("CERTIFICATES")
    if folder:
        for name, text in files.items():
            (pathlib.Path(folder) / name).write_text(text)


def variants():
    many = render('replicas=6', 'seeds=5', 'config={"log.retention_time": "3d", "canary.enabled": true}',
                  'storage={"size": "1Ti", "storageClass": "fast"}', 'image={"repository": "r/t", "tag": "1", "pullSecrets": ["s"]}',
                  'podAnnotations={"a": "b"}', 'nodeSelector={"disk": "ssd"}', 'tolerations=[{"operator": "Exists"}]',
                  'priorityClassName="high"', 'clusterDomain="k.example"', 'service={"type": "LoadBalancer"}')
    brokers = many["StatefulSet", "log-timberline"]["spec"]
    names = environment(brokers["template"]["spec"]["containers"][0])
    seeds = many["ConfigMap", "log-timberline-seeds"]["data"]["seeds"]
    check("seeds are the first ones", seeds.count(",") == 4 and "log-timberline-5." in seeds)
    check("keys of the configuration", names["TIMBERLINE_LOG__RETENTION_TIME"] == "3d" and names["TIMBERLINE_CANARY__ENABLED"] == "true")
    check("the domain", names["TIMBERLINE_LISTEN__PEER_ADVERTISE"].endswith(".logs.svc.k.example:7072"))
    check("the class", brokers["volumeClaimTemplates"][0]["spec"]["storageClassName"] == "fast")
    check("a release that is called so is not called so twice", ("StatefulSet", "timberline") in render(release="timberline"))
    one = render('replicas=1', 'seeds=1', 'podDisruptionBudget={"enabled": false}')
    check("no budget", ("PodDisruptionBudget", "log-timberline") not in one)
    old = render('rack={"label": "example.com/zone", "topologyKey": "topology.kubernetes.io/zone"}', version="1.31.0")
    path = environment(old["StatefulSet", "log-timberline"]["spec"]["template"]["spec"]["containers"][0])["RACK"]
    check("a label of one's own", path["fieldRef"]["fieldPath"] == "metadata.labels['example.com/zone']")


def platforms():
    def pods(objects: dict) -> list:
        return [one["spec"]["template"]["spec"] for (kind, _), one in objects.items() if kind in ("StatefulSet", "Deployment")]

    for pod in pods(render('podSecurityContext={"enabled": false}')):
        check("the platform assigns the IDs", pod["securityContext"].keys() == {"runAsNonRoot", "fsGroupChangePolicy", "seccompProfile"})
    check("without cluster access, 1.35 needs a choice of racks", "Set rack.enabled" in helm(version="1.35.0", cluster=None).stderr)
    for choice in ("true", "false"):
        value = f'rack={{"enabled": {choice}}}'
        check("a choice needs no cluster access", render(value, cluster=None) == render(value))
    check("the shared rack keeps its pods", pods(render(version="1.34.0", cluster=None)) == pods(render('rack={"enabled": false}', cluster=None)))
    for value, has_controller in (('rollout={"enabled": false}', False), ('image={"tag": "0.1.5"}', True)):
        objects = render(value)
        check(f"the controller with {value}", (("Deployment", "log-timberline-rollout") in objects) == has_controller)
        strategy = objects["StatefulSet", "log-timberline"]["spec"]["updateStrategy"]["type"]
        check("pods are replaced in any case", strategy == ("OnDelete" if has_controller else "RollingUpdate"))
    images = {pod["containers"][0]["image"] for pod in pods(render('image={"tag": "0.1.5"}', 'rollout={"imageTag": "0.1.6"}'))}
    check("a downgrade can keep the controller", images == {"timberline:0.1.5", "timberline:0.1.6"})
    own = {"topologyKey": "shelf", "labelSelector": {}}
    affinity = {"podAntiAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 1, "podAffinityTerm": own}]}}
    pod = render(f"affinity={json.dumps(affinity)}")["StatefulSet", "log-timberline"]["spec"]["template"]["spec"]
    terms = pod["affinity"]["podAntiAffinity"]["preferredDuringSchedulingIgnoredDuringExecution"]
    check("the user's affinity is kept", [term["weight"] for term in terms] == [1, 100])


def tier():
    """Only renders: no broker is started with these values."""

    def rendered(values: dict, *more: str):
        objects = render(f"tier={json.dumps(values)}", *more)
        pod = objects["StatefulSet", "log-timberline"]["spec"]["template"]["spec"]
        (container,) = pod["containers"]
        volumes = {one["name"]: one for one in pod.get("volumes", [])}
        mounts = {one["mountPath"]: one | volumes[one["name"]] for one in container["volumeMounts"] if one["name"] != "data"}
        check("every volume is mounted", len(mounts) == len(volumes))
        check("no variable is set twice", len(environment(container)) == len(container["env"]))
        check("no token for the Kubernetes API", pod["automountServiceAccountToken"] is False)
        accounts = [name for kind, name in objects if kind == "ServiceAccount" and name != "log-timberline-rollout"]
        return environment(container), mounts, pod.get("serviceAccountName"), accounts

    def aws(names: dict) -> set:
        return {name for name in names if name.startswith("AWS_")}

    disabled = rendered({})
    check("tiered storage is disabled by default", not any("TIER" in name for name in disabled[0]) and disabled[1:] == ({}, None, []))
    check("other values have no effect without a URL", rendered({"credentials": "web-identity", "claim": "c", "caConfigMap": "c"}) == disabled)

    s3 = {"url": "s3://logs/main", "endpoint": "https://s3.example:9000", "region": "eu-west-1", "cache": "20GiB"}
    names, *rest = rendered(s3 | {"secret": "123"})
    check("the S3 settings", all(names[f"TIMBERLINE_TIER__{key.upper()}"] == value for key, value in s3.items()))
    check("a Secret needs no volume or service account", names["TIMBERLINE_TIER__CREDENTIALS"] == "environment" and rest == [{}, None, []])
    for key, optional in (("AWS_ACCESS_KEY_ID", False), ("AWS_SECRET_ACCESS_KEY", False), ("AWS_SESSION_TOKEN", True)):
        check(f"{key} comes from the Secret", names[key] == {"secretKeyRef": {"name": "123", "key": key, "optional": optional}})

    identity = {"url": "s3://logs", "credentials": "web-identity", "roleArn": "arn:aws:iam::123456789012:role/logs"}
    names, mounts, account, created = rendered(identity)
    check("web identity sets the role and no keys", names["TIMBERLINE_TIER__CREDENTIALS"] == "web-identity" and
          names["AWS_ROLE_ARN"] == identity["roleArn"] and aws(names) == {"AWS_ROLE_ARN", "AWS_WEB_IDENTITY_TOKEN_FILE"})
    check("AWS needs no endpoint", "TIMBERLINE_TIER__ENDPOINT" not in names)
    folder, file = os.path.split(names["AWS_WEB_IDENTITY_TOKEN_FILE"])
    check("the token is mounted, and valid only for STS",
          mounts[folder]["projected"]["sources"] == [{"serviceAccountToken": {"path": file, "audience": "sts.amazonaws.com"}}])
    check("the chart creates the service account", account == "log-timberline" and created == [account])
    names, mounts, account, created = rendered(identity | {"serviceAccount": "mine", "caConfigMap": "ca"}, 'security={"enabled": true}')
    check("an existing service account", account == "mine" and not created)
    public, private = names["SSL_CERT_DIR"].split(":")
    check("a private CA is added to the public ones", public == "/etc/ssl/certs" and mounts[private]["configMap"] == {"name": "ca"})
    check("tiered storage combines with security", len(mounts) == 3 and all(one["readOnly"] for one in mounts.values()))

    names, mounts, _, _ = rendered({"url": "az://logs/main", "secret": "keys"})
    check("Azure", names["AZURE_STORAGE_ACCOUNT_KEY"]["secretKeyRef"]["name"] == "keys" and not aws(names) and not mounts)
    names, mounts, _, _ = rendered({"url": "gs://logs/main", "secret": "keys"})
    check("Google", mounts[os.path.dirname(names["GOOGLE_APPLICATION_CREDENTIALS"])]["secret"] == {"secretName": "keys"} and not aws(names))

    names, mounts, _, _ = rendered({"url": "hdfs://cluster/logs", "hadoopUser": "logs", "hadoopConfigMap": "hadoop"})
    check("HDFS", names["TIMBERLINE_TIER__URL"] == "hdfs://cluster/logs" and names["HADOOP_USER_NAME"] == "logs" and
          mounts[names["HADOOP_CONF_DIR"]]["configMap"] == {"name": "hadoop"} and not aws(names))
    for url in ("/tier", "file:///tier/"):
        names, mounts, _, _ = rendered({"url": url, "claim": "shared"})
        check("a shared directory is mounted for writing", names["TIMBERLINE_TIER__URL"] == url and
              mounts["/tier"]["persistentVolumeClaim"] == {"claimName": "shared"} and not mounts["/tier"].get("readOnly"))


def monitoring():
    objects = render('monitoring={"enabled": true, "labels": {"release": "prom"}}', 'clusterName="orders"')
    watch = objects["ServiceMonitor", "log-timberline"]
    check("found by the operator", watch["metadata"]["labels"]["release"] == "prom")
    service = objects["Service", "log-timberline"]["metadata"]["labels"]
    wanted = watch["spec"]["selector"]["matchLabels"].items()
    check("it finds the service", wanted <= service.items())
    check("and only one, or all would be scraped twice",
          not wanted <= objects["Service", "log-timberline-brokers"]["metadata"]["labels"].items())
    for endpoint, (path, job) in zip(watch["spec"]["endpoints"], [("/metrics", "timberline"), ("/metrics/detailed", "timberline-detailed")]):
        rules = {one["targetLabel"]: one for one in endpoint["relabelings"]}
        check("the labels that alerts and dashboards know", endpoint["path"] == path and rules["job"]["replacement"] == job and
              rules["cluster"]["replacement"] == "orders" and
              rules["rack"]["sourceLabels"] == ["__meta_kubernetes_pod_label_topology_kubernetes_io_zone"])
    alerts = objects["PrometheusRule", "log-timberline"]["spec"]
    check("the alerts are the alerts", alerts == yaml.safe_load((ROOT / "deploy/prometheus/timberline.rules.yml").read_text()))
    without = render('monitoring={"enabled": true, "rules": false, "detailed": false}')
    check("without rules", ("PrometheusRule", "log-timberline") not in without and
          len(without["ServiceMonitor", "log-timberline"]["spec"]["endpoints"]) == 1)


def consumers():
    folder = ROOT / "deploy/kubernetes/consumer"
    hpa = yaml.safe_load((folder / "hpa.yaml").read_text())
    valid(hpa)
    keda = yaml.safe_load((folder / "keda.yaml").read_text())["spec"]
    (rule,) = yaml.safe_load((folder / "prometheus-adapter.yaml").read_text())["rules"]["external"]
    metric = hpa["spec"]["metrics"][0]["external"]
    check("the metric of the rule", metric["metric"]["name"] == rule["name"]["as"] == "timberline_group_lag_seconds")
    check("both scale the same", keda["scaleTargetRef"] == hpa["spec"]["scaleTargetRef"] and
          keda["triggers"][0]["metadata"]["threshold"] == metric["target"]["averageValue"] and
          keda["maxReplicaCount"] == hpa["spec"]["maxReplicas"])
    worker = yaml.safe_load((folder / "worker.yaml").read_text())
    valid(worker)
    check("they scale the worker", hpa["spec"]["scaleTargetRef"] ==
          {"apiVersion": worker["apiVersion"], "kind": worker["kind"], "name": worker["metadata"]["name"]})
    # The adapter puts the selector of the HPA where its template says.
    query = rule["metricsQuery"].replace("<<.LabelMatchers>>", 'group="billing"')
    check("both ask the same", query.replace("max by (group) ", "").replace(" ", "") ==
          keda["triggers"][0]["metadata"]["query"].replace("max", "").replace(" ", ""))


REFUSED = {
    "replicas=0": "replicas",
    'replicas="3"': "replicas",
    "seeds=2": "seeds",
    "seeds=5": "cannot exceed replicas",
    "terminationGracePeriodSeconds=60": "terminationGracePeriodSeconds",
    'rollGate={"wait": "80s"}': "terminationGracePeriodSeconds gives 90",
    'rollGate={"wait": "forever"}': "wait",
    'drainTimeout="2m"': "need",
    'storage={"size": "lots"}': "size",
    'image={"repository": ""}': "repository",
    'image={"repository": "a", "pullPolicy": "Sometimes"}': "pullPolicy",
    'rack={"label": ""}': "label",
    'config={"retention_time": "1d"}': "retention_time",
    'config={"log.retention_time": ["1d"]}': "config",
    'service={"type": "ExternalName"}': "type",
    "racks=3": "racks",
    'monitoring={"enabled": "yes"}': "enabled",
    'tier={"url": "ftp://logs"}': "url",
    'tier={"url": "gs://logs"}': "tier.secret must name a Secret",
    'tier={"url": "az://logs", "credentials": "web-identity"}': "only for S3",
    'tier={"url": "s3://"}': "url",
    'tier={"url": "logs"}': "url",
    'tier={"url": "s3://logs"}': "tier.secret must name a Secret",
    'tier={"url": "s3://logs", "credentials": "web-identity"}': "tier.roleArn is required",
    'tier={"url": "/tier"}': "tier.claim must name",
    'tier={"url": "file:///data/tier", "claim": "shared"}': "overlaps",
    'tier={"url": "/", "claim": "shared"}': "overlaps",
    'tier={"endpoint": "minio:9000"}': "endpoint",
    'tier={"credentials": "file"}': "credentials",
    'tier={"roleArn": "logs"}': "roleArn",
    'tier={"cache": "4Gi"}': "cache",
    'tier={"secretAccessKey": "inline"}': "secretAccessKey",
}


def refusals():
    for value, part in REFUSED.items():
        done = helm(value)
        check(f"{value} is refused", done.returncode != 0)
        check(f"{value}: the refusal names `{part}`: {done.stderr}", part in done.stderr)
    done = helm('rack={"enabled": true}', version="1.34.0")
    check("a Kubernetes that sets no zone", done.returncode != 0 and "label the pods yourself" in done.stderr)
    check("unless it is known", helm('rack={"anyVersion": true}', version="1.34.0").returncode == 0)
    check("an unsupported version", helm('rack={"anyVersion": true}', version="1.29.0").returncode != 0)


def schema():
    values = yaml.safe_load((CHART / "values.yaml").read_text())
    known = json.loads((CHART / "values.schema.json").read_text())["properties"]
    check("every value has a schema", values.keys() == known.keys() - {"global"})


for part in (schema, promises, secured, variants, platforms, tier, monitoring, consumers, refusals):
    before = checks
    part()
    print(f"ok: {part.__name__}, {checks - before} checks")
print("the kinds of operators (" + ", ".join(sorted(FOREIGN)) + ") have no schema here: of them only the fields above are checked")
