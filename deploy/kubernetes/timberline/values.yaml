# For the `condition` of a parent chart. If false, nothing is installed.
enabled: true

# Number of brokers. Use at least three, with the same number in each zone. Remove a broker before you lower it (docs/operating/kubernetes.md).
replicas: 3

# Minimum number of seeds: 1, 3 or 5, at most `replicas`. The first three brokers are always seeds. A new cluster starts once all seeds run.
seeds: 3

image:
  repository: timberline
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

rack:
  # With false, all brokers share one rack, and the nodes need no zones. `auto` is true if the pods get the label below: from Kubernetes 1.35,
  # with another label, or with anyVersion. It does not turn racks on for a release that runs without them. Argo CD and
  # `helm template` cannot check that, so from 1.35 they need true or false.
  enabled: auto
  # Pod label that holds the rack name. Kubernetes 1.35 and later copy the default label from the node.
  # With kubernetes.io/hostname, each node is a rack, in any version and without zones.
  label: topology.kubernetes.io/zone
  # Node label used to spread pods. Rack sizes differ by at most one.
  topologyKey: topology.kubernetes.io/zone
  # Set this if another component labels the pods before Kubernetes 1.35. A broker cannot start without the label.
  anyVersion: false

storage:
  # To grow the volumes of a release, expand its claims first. The upgrade prints the commands (docs/operating/kubernetes.md).
  size: 100Gi
  # Empty selects the default storage class. The class must use WaitForFirstConsumer binding.
  storageClass: ""

# Cluster name in alerts and dashboards. Defaults to the release name.
clusterName: ""
# DNS domain of the Kubernetes cluster.
clusterDomain: cluster.local

# Require TLS and authentication (docs/operating/security.md). Inside the pods, `timberline` authenticates as the administrator:
#   kubectl exec log-timberline-1 -- /timberline user create alice
# To secure a running release, apply the steps in docs/operating/security.md through `config`.
security:
  enabled: false
  # Secret with ca.pem, broker.pem, broker.key, admin.pem and admin.key. If empty, the chart generates RELEASE-timberline-certificates once.
  # That requires cluster access. With `helm template`, Argo CD or Flux's kustomize, create the Secret before the first start.
  # For a release `log` in the namespace `logs`:
  #   timberline generate certificates --ca ca --output certificates --client admin,prometheus \
  #     --host '*.log-timberline-brokers.logs.svc.cluster.local,log-timberline.logs.svc,log-timberline.logs.svc.cluster.local,localhost,127.0.0.1'
  #   kubectl -n logs create secret generic log-timberline-certificates --from-file=certificates
  # Also set monitoring.secret to the name of this Secret.
  secret: ""
  # ConfigMap whose key ca.crt has the CA certificates that brokers and Prometheus trust, instead of the Secret's. With cert-manager, set this before
  # its CA is renewed, so that the old and the new CA can both be trusted (docs/operating/kubernetes.md).
  caConfigMap: ""
  # Additional host names and IPv4 addresses for the broker certificate. Those of `external` are added automatically.
  hosts: []
  # Secrets with tls.crt, tls.key and ca.crt, as cert-manager writes them, instead of `secret` (docs/operating/kubernetes.md).
  certManager:
    brokerSecret: ""
    # With the common names `admin` and `prometheus`. The second is needed only for `monitoring`.
    adminSecret: ""
    prometheusSecret: ""

# A Service for each broker, for Kafka clients outside Kubernetes. No other port is published.
external:
  enabled: false
  # LoadBalancer or NodePort.
  type: LoadBalancer
  # The host that each broker advertises: a pattern such as kafka-{id}.example.com, or a list in the order of the brokers.
  # Without either, a node port advertises its node's address, and a load balancer accepts no clients yet.
  host: ""
  hosts: []
  # The port of every load balancer, or else the node port of broker 1. The other brokers have the following node ports.
  port: 9094
  firstNodePort: 30091
  # In the values, {id} and {host} stand for those of the broker.
  annotations: {}
  loadBalancerSourceRanges: []
  externalTrafficPolicy: Cluster
  # Allow this without `security.enabled`. Anyone who reaches the addresses then has full access.
  insecure: false

# The schema registry's REST API, on port 8081 of the clients' service (docs/using/schema-registry.md).
registry:
  enabled: false

# The HTTP API for records and queues, on port 8082 of the clients' service (docs/using/http-api.md).
rest:
  enabled: false

# Tiered storage (docs/operating/tiered-storage.md). Set other `tier.*` keys, such as tier.upload_rate, through `config`.
tier:
  # s3://BUCKET/PREFIX, az://CONTAINER/PREFIX, gs://BUCKET/PREFIX, hdfs://HOST:PORT/PATH, or the mount path for `claim`, such as /tier.
  # Empty disables tiered storage.
  url: ""
  # Size of each broker's read cache. The cache is on the data volume, so include it in storage.size.
  cache: 4GiB

  # URL of a compatible store. Empty selects the provider's own.
  endpoint: ""
  region: us-east-1
  # ConfigMap with additional CA certificates in PEM format, for an endpoint with a private CA.
  caConfigMap: ""
  # Source of the credentials:
  #   environment   the Secret named by `secret`
  #   web-identity  S3 only: the role `roleArn`, assumed with a service account token
  #   instance      the node's instance metadata service
  credentials: environment
  # Existing Secret with the keys AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and, optionally, AWS_SESSION_TOKEN.
  # Azure: AZURE_STORAGE_ACCOUNT_NAME, and AZURE_STORAGE_ACCOUNT_KEY or AZURE_STORAGE_SAS_TOKEN. Google: key.json.
  # Restart the pods after changing it.
  secret: ""
  roleArn: ""
  # Existing service account for web-identity. If empty, the chart creates one with the StatefulSet's name.
  serviceAccount: ""
  # Audience of the service account token.
  audience: sts.amazonaws.com

  # HDFS: the user name, and a ConfigMap with core-site.xml and hdfs-site.xml, which a high-availability name service requires.
  hadoopUser: timberline
  hadoopConfigMap: ""

  # Directory: existing ReadWriteMany PersistentVolumeClaim that the pods' user can write to. Every broker mounts it at `url`.
  claim: ""

# Additional broker settings, passed as TIMBERLINE_SECTION__KEY variables. Example: {"log.retention_time": "3d"}.
config: {}

resources:
  requests: {cpu: "1", memory: 2Gi}
  limits: {memory: 4Gi}

# The IDs of the pods' user and groups. With `enabled: false`, the platform assigns them, as OpenShift's default policy requires.
podSecurityContext:
  enabled: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532

# The rollout controller replaces a broker's pod only while all others are ready and in sync, and keeps brokers on separate nodes. It is a pod
# with a Role for the brokers' pods, and must reach the Kubernetes API. Without it, an upgrade stops a broker even while another one is down.
rollout:
  enabled: true
  # Defaults to image.tag.
  imageTag: ""
  resources:
    requests: {cpu: 10m, memory: 32Mi}
    limits: {memory: 256Mi}

# Maximum wait before shutdown for all partitions to have an in-sync majority without the broker (`broker can-stop`).
# terminationGracePeriodSeconds must cover this wait plus drainTimeout.
rollGate:
  wait: 60s
terminationGracePeriodSeconds: 90
drainTimeout: 20s
# How long a new pod must have been ready before the next one is replaced.
minReadySeconds: 10

podDisruptionBudget:
  enabled: true

# Bootstrap Service that selects ready brokers. Clients then connect to leaders by their individual DNS names.
# It includes the console's port, so use `external` instead of another type.
service:
  type: ClusterIP
  labels: {}
  annotations: {}

# Prometheus Operator resources. The operator's CRDs must be installed.
monitoring:
  enabled: false
  # Secret with ca.pem, prometheus.pem and prometheus.key, which authenticates Prometheus when `security` is enabled.
  # Defaults to the chart's generated Secret, if it contains these files.
  secret: ""
  interval: 15s
  # Also scrape per-replica series, which the topic and group dashboards need.
  detailed: true
  # Labels that match your Prometheus selectors.
  labels: {}
  # Install the alerts as a PrometheusRule.
  rules: true

# For all objects, including the pods.
commonLabels: {}
commonAnnotations: {}
podLabels: {}
podAnnotations: {}
affinity: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""
