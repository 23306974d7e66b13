# docs/INSTALL.md explains how to install, upgrade and scale a cluster.

image:
  # Set this to the repository in the release notes, or to the one to which you have pushed the release's image.
  repository: sakia
  # The default is the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # The names of Secrets.
  pullSecrets: []

# Each zone has a StatefulSet of brokers and one of controllers.
#
#   name         The value of `zoneLabel` on the zone's Kubernetes nodes. It becomes `broker.rack`.
#   number       From 1 to 9. It must never change. Zone 2 has the controllers 20, 21, ... and the brokers 200, 201, ...
#   brokers      The number of brokers.
#   controllers  The number of controllers. The sum over all zones must be 1, 3 or 5.
#   walUrl       Optional: this zone's own WAL bucket, instead of `wal.url`. All buckets need the same prefix, and a
#                bucket that is added later must be that of the zone with the highest number.
zones:
  - {name: zone-a, number: 1, brokers: 1, controllers: 1}
  - {name: zone-b, number: 2, brokers: 1, controllers: 1}
  - {name: zone-c, number: 3, brokers: 1, controllers: 1}
zoneLabel: topology.kubernetes.io/zone
clusterDomain: cluster.local
# Set this if pods have IPv6 addresses, with or without IPv4 addresses.
ipv6: false
# With `required`, two brokers never share a Kubernetes node, nor do two controllers. `preferred` lets them share one.
antiAffinity: required

wal:
  # The remote WAL, such as s3://my-bucket/wal?region=eu-west-1. Without one, followers replicate directly.
  url: ""
tieredStorage:
  # Tiered storage, such as s3://my-bucket/tier?region=eu-west-1.
  url: ""

# The security protocol of each listener. Put the keys of TLS and SASL into `config`. If `client` is secured,
# `internal` and `controller` must be too, or `networkPolicy` must be enabled.
listeners:
  client: PLAINTEXT
  internal: PLAINTEXT
  controller: PLAINTEXT
  # This one has no default, and `external.enabled` requires it.
  external: ""

# The listener EXTERNAL, for clients outside Kubernetes. Each broker gets a Service, and NAME-bootstrap leads to any.
external:
  enabled: false
  # NodePort      Clients connect to the broker's Kubernetes node. The port is `nodePortBase` plus the broker's ID.
  # LoadBalancer  Clients connect to port 9095 of the broker's own load balancer.
  type: NodePort
  # 30000 or 31000. The bootstrap port is 92 higher.
  nodePortBase: 30000
  # The host that clients are told to connect to, such as $(POD_NAME).kafka.example.com. A LoadBalancer requires it.
  # The default is the IP address of the Kubernetes node.
  host: ""
  # The annotations of each Service, in which $(POD_NAME) is the name of the Service.
  annotations: {}
  # The address ranges that the load balancers and the NetworkPolicy admit. By default, they admit all addresses.
  sourceRanges: []

# Admits only the release's own pods and these peers, which have the form of `from` in a NetworkPolicy. It needs a
# network plugin that enforces policies, and does not restrict outgoing connections.
networkPolicy:
  enabled: false
  # The peers of `listeners.client`. The default is all pods of the namespace.
  clients: [{podSelector: {}}]
  # The peers that may scrape the nodes.
  monitoring: []
  # The peers of the console. `kubectl port-forward` needs no entry.
  console: []

# The nodes' listener for the metrics and the probes. It serves HTTPS if `config` has a key below `http.ssl.`.
# Without a token, a scraper must use the IP address of a pod, as the ServiceMonitors do, or a name that
# `http.allowed.hosts` in `config` lists.
http:
  # The name of a Secret whose key `token` becomes `http.auth.token`. A console without a login, a token or required
  # certificates of its own demands that token too, and shows no records.
  tokenSecret: ""

# Config keys for all nodes. They override the chart's own, and are stored in a ConfigMap. Refer to a secret with a
# placeholder, such as ${dir:/etc/sakia/secrets/SECRET:KEY} or ${env:VARIABLE}.
config: {}

# The names of Secrets that all nodes mount at /etc/sakia/secrets/NAME.
secrets: []

# Containers use the runtime's default seccomp profile, which usually forbids io_uring, so nodes fall back to epoll.
seccomp:
  # The path of tools/packages/docker/seccomp.json below /var/lib/kubelet/seccomp on every Kubernetes node. If it is
  # set, a node that cannot use io_uring does not start.
  localhostProfile: ""
  # A DaemonSet that writes the profile to the Kubernetes nodes on which brokers or controllers can run.
  installer:
    enabled: false
    # It runs as root and mounts `directory`, so its namespace must allow privileged pods. The default is the release's.
    namespace: ""
    directory: /var/lib/kubelet/seccomp

# The brokers' service account. Annotate it with the cloud identity that may use the buckets.
serviceAccount:
  create: true
  # The default is the name of the cluster.
  name: ""
  annotations: {}

brokers:
  # Config keys for brokers only.
  config: {}
  # A broker sizes its shards and its memory budget for the limits. Without a limit, it assumes the whole machine.
  # It pins its shards if the kubelet's static CPU manager gives it exclusive CPUs. For that, keep the requests equal to
  # the limits, and ask for a whole number of at least 4 CPUs. See docs/operations/cpu-pinning.md.
  resources:
    requests: {cpu: 4, memory: 4Gi}
    limits: {cpu: 4, memory: 4Gi}
  storage:
    # The class must provide ext4 or XFS, and have `volumeBindingMode: WaitForFirstConsumer`.
    className: ""
    # Each drive has one claim of this size, and one log directory.
    size: 100Gi
    drives: 1
  # How long a node may take to start, and to shut down cleanly.
  startupSeconds: 1800
  terminationGracePeriodSeconds: 120
  # For example, `envFrom: [{secretRef: {name: bucket-credentials}}]`.
  env: []
  envFrom: []
  podAnnotations: {}
  podLabels: {}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""

controllers:
  # Config keys for controllers only.
  config: {}
  resources:
    requests: {cpu: 250m, memory: 1Gi}
    limits: {memory: 1Gi}
  storage:
    className: ""
    size: 10Gi
  startupSeconds: 600
  terminationGracePeriodSeconds: 30
  env: []
  envFrom: []
  podAnnotations: {}
  podLabels: {}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""

# The web console, which docs/CONSOLE.md describes. It is a client of `listeners.client`. With the default values, it
# has no login and shows no records.
console:
  enabled: true
  # The console's keys and Kafka's client properties. The chart sets the addresses and `security.protocol`. Add the
  # keys of TLS and SASL, and refer to a secret with ${dir:/etc/sakia/secrets/SECRET:KEY}.
  config: {}
  # The names of Secrets that the console mounts at /etc/sakia/secrets/NAME. Do not give it the keys of the nodes.
  secrets: []
  # The limit includes the process that decodes records.
  resources:
    requests: {cpu: 100m, memory: 256Mi}
    limits: {memory: 1Gi}
  podAnnotations: {}
  podLabels: {}
  nodeSelector: {}
  tolerations: []

# Runs `sakia cluster rebalance --watch`, which docs/operations/rebalance.md describes. It is a client of
# `listeners.client`.
rebalancer:
  enabled: false
  # Further options, such as [--throttle, 100MB, --dead-after, 30m] or [--dry-run].
  args: []
  # Kafka's client properties, and the Secrets to which they refer, as for the console.
  config: {}
  secrets: []
  resources:
    requests: {cpu: 100m, memory: 128Mi}
    limits: {memory: 1Gi}
  podAnnotations: {}
  podLabels: {}
  nodeSelector: {}
  tolerations: []

# RollingUpdate restarts one pod of every zone at the same time, which takes partitions and the controller quorum
# offline. With OnDelete, an upgrade restarts nothing, and tools/packages/helm/restart.sh restarts one pod at a time.
updateStrategy: OnDelete

# Lets evictions, such as those of `kubectl drain`, stop only one broker and one controller of all zones at a time.
podDisruptionBudget:
  enabled: true

# Set `runAsUser`, `runAsGroup` and `fsGroup` to null if the platform assigns them.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch

# These resources need the Prometheus Operator.
serviceMonitor:
  enabled: false
  labels: {}
  interval: 15s
  # The `tlsConfig` of the endpoint, if the nodes serve HTTPS.
  tlsConfig: {}
prometheusRule:
  enabled: false
  labels: {}
