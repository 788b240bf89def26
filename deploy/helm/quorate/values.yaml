# NAME below stands for the prefix of all resource names: the release's name if it contains "quorate", and otherwise
# RELEASE-quorate. For a dependency with an alias, it is RELEASE-ALIAS. The chart creates no Secret, so an upgrade never
# changes a credential.

# For the `condition` of a chart that depends on this one.
enabled: true
# Replaces NAME. It cannot change later.
fullnameOverride: ""
# The cluster's name in certificates, backups and alerts. Give each cluster its own. It cannot change later.
cluster: production
# The DNS domain of Kubernetes, for clients that use fully qualified names. The nodes use names that end in .svc.
clusterDomain: cluster.local
# The family of the pods' primary addresses: IPv4 or IPv6.
ipFamily: IPv4

# Lets nodes with empty volumes form a new cluster. Set it to false once they have, which restarts no pod. If all
# volumes are lost, the nodes then wait for a restore instead of serving an empty cluster.
bootstrap: true
# Raise this for each restore or recovery. Each generation has its own directory on the volumes, the Services route only
# to the current one, and a volume that has seen a newer generation refuses an older one.
generation: 0
# The generations that you have given up, in order to return to an older one. Their data stays on the volumes. Unlisting
# a generation lets it start again only on the volumes that have no other data.
abandonedGenerations: []
# The IDs of nodes that you have removed with `quorate member remove`. `helm upgrade` refuses to lower core.replicas, or
# to disable the data nodes, unless the affected nodes are listed here. Other tools stop the pods, which can cost the quorum.
removedMembers: []

image:
  repository: quorate
  # Defaults to the chart's appVersion.
  tag: ""
  # A digest such as sha256:..., which takes the place of the tag.
  digest: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Any of etcd, zookeeper, consul and objects. On a running cluster, this list only opens the ports: run
# `quorate service enable` after adding a service, and `quorate service disable` before removing one.
services: [etcd, zookeeper]

# Further settings of all nodes, with the sections and keys of the configuration file. Pass secret settings through
# extraEnv instead. The storage quotas follow the memory limit unless you set them.
settings:
  log:
    format: json

objects:
  # The Python file with your classes: a key of `files`, or an absolute path in the image or in an extra volume.
  code: ""
  # The contents of Python files by name, as from --set-file 'objects.files.shop\.py=shop.py'.
  files: {}

# Bearer tokens from your Secrets. The key holds `TOKEN` or `USER TOKEN` on each line. Changing it restarts no pod.
tokens:
  # Callers of objects must present one of these. To stop that, first add objects.token to settings.optional_credentials.
  objects: {secret: "", key: tokens}
  # These grant a role on the admin port without a client certificate. They require TLS.
  operators: {secret: "", key: tokens}
  observers: {secret: "", key: tokens}

consul:
  acl:
    enabled: true
    # A Secret with the key management.token. Defaults to NAME-consul.
    secret: ""

tls:
  # Without TLS, every client that can reach the admin port can read the status and the metrics, and is an operator
  # until any data needs credentials. Data nodes and agents require TLS.
  enabled: true
  # Whether applications need a client certificate. Before you turn this off in a running cluster, add
  # SERVICE.certificate to settings.optional_credentials for each service, and wait for that rollout.
  clientAuth: true
  # A Secret with the keys ca.pem and crl.pem. Defaults to NAME-ca.
  caSecret: ""
  # Set this to false if your CA has no revocation list.
  crl: true
  # A Secret with node-ID.pem and node-ID.key for each core node. Defaults to NAME-tls.
  coreSecret: ""
  # Another Secret with data-node-ID.pem and data-node-ID.key for each data node. Defaults to NAME-data-tls.
  dataSecret: ""
  # Lets cert-manager issue the certificates of the nodes and of Prometheus.
  certManager:
    enabled: false
    issuerRef: {name: "", kind: Issuer, group: cert-manager.io}
    duration: 2160h
    # `quorate status` warns 30 days before a certificate expires.
    renewBefore: 1080h
    # Certificates are issued in advance for this many data nodes, so that scaling restarts no pod.
    maxDataNodes: 12

# required: every node has its own machine. preferred: nodes may share one, but the replicas of a shard do not.
# none: the chart ignores machines, which suits only development.
podAntiAffinity: required

zones:
  # Spreads the pods evenly over the zones, and tells each node its zone, so that a shard's replicas are spread too.
  # This creates a ClusterRole that can read Node objects. Otherwise, the scheduler only prefers to spread the pods.
  enabled: false
  topologyKey: topology.kubernetes.io/zone

# The nodes that vote and host all services. Their IDs start at 0.
core:
  # 1, 3, 5, 7 or 9. Changing this number does not change the membership: follow the deployment guide.
  replicas: 3
  # All data is held in memory. There is no CPU limit, because throttling delays heartbeats and causes elections.
  resources:
    requests: {cpu: "1", memory: 4Gi}
    limits: {memory: 4Gi}
  # Kubernetes does not let these change later. To grow a volume, edit its claim.
  storage:
    size: 10Gi
    # Defaults to the default storage class.
    className: ""
  # With OnDelete, an upgrade restarts none of these pods.
  updateStrategy: RollingUpdate
  # For example, the IAM role for backups.
  serviceAccountAnnotations: {}
  podLabels: {}
  podAnnotations: {}
  nodeSelector: {}
  nodeAffinity: {}
  tolerations: []
  priorityClassName: ""
  extraEnv: []
  extraEnvFrom: []
  extraVolumes: []
  extraVolumeMounts: []

# The nodes that host only shards of objects. Their IDs start at 100. They inherit nothing from `core`.
dataNodes:
  enabled: false
  # New pods join by themselves. If you lower this number, the surplus pods drain their nodes before they stop.
  replicas: 3
  drainTimeoutSeconds: 3600
  resources:
    requests: {cpu: "1", memory: 4Gi}
    limits: {memory: 4Gi}
  storage:
    size: 10Gi
    className: ""
  updateStrategy: RollingUpdate
  serviceAccountAnnotations: {}
  podLabels: {}
  podAnnotations: {}
  nodeSelector: {}
  nodeAffinity: {}
  tolerations: []
  priorityClassName: ""
  extraEnv: []
  extraEnvFrom: []
  extraVolumes: []
  extraVolumeMounts: []

# A Consul agent on every machine, on the host ports 8500 and 8600.
agents:
  enabled: false
  # An existing namespace with the `privileged` Pod Security level. Defaults to that of the release.
  namespace: ""
  # A Secret in that namespace with ca.pem, client-agent.pem, client-agent.key and tokens.hcl. Defaults to NAME-agent.
  secret: ""
  # Precedes the machine's name in the catalog, where the servers are called node-0, node-1 and so on.
  nodeNamePrefix: ""
  # Keeps the node ID, and the services that applications have registered, when the pod is replaced.
  hostPath: /var/lib/quorate-agent
  # The contents of further .hcl or .json files by name, with settings or service definitions.
  files: {}
  resources:
    requests: {cpu: 100m, memory: 256Mi}
    limits: {memory: 256Mi}
  podLabels: {}
  podAnnotations: {}
  nodeSelector: {kubernetes.io/os: linux}
  nodeAffinity: {}
  tolerations: []
  priorityClassName: ""
  extraEnv: []
  extraEnvFrom: []
  extraVolumes: []
  extraVolumeMounts: []

# Scheduled backups to either a volume or S3. Only the core nodes have access to them.
backup:
  enabled: false
  intervalSeconds: 3600
  keep: 24
  # A ReadWriteMany claim, which is mounted at /var/backups/quorate.
  existingClaim: ""
  s3:
    # s3://BUCKET/PREFIX
    url: ""
    # Defaults to Amazon S3.
    endpoint: ""
    # A Secret with variables such as AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. An IAM role needs none.
    secret: ""

# Stops all nodes, and mounts one core node's volume in the Deployment NAME-maintenance, to recover or restore its data
# into a new `generation`.
maintenance:
  enabled: false
  # Keep this value when maintenance ends. Only this node may start with restored data.
  node: 0

monitoring:
  # This and the rules need the Prometheus Operator.
  podMonitor:
    enabled: false
    labels: {}
    interval: 5s
    # A TLS Secret with an observer's certificate. Defaults to NAME-observer.
    secret: ""
  # The rules and the dashboard cover all clusters, so enable them in one release for each Prometheus or Grafana.
  rules:
    enabled: false
    labels: {}
  # A ConfigMap for Grafana's sidecar.
  dashboard:
    enabled: false
    labels: {grafana_dashboard: "1"}

# The Services that route applications to the ready nodes: NAME-objects for objects, and NAME for the rest.
service:
  type: ClusterIP
  annotations: {}
  # Further names of NAME and of NAME-objects, such as those of load balancers. The nodes accept them, and cert-manager
  # adds them to the certificates.
  dnsNames: []
  objectsDnsNames: []

# Limits incoming connections, if the network plugin enforces policies. Each list holds the `from` entries of a rule,
# and an empty list admits no further pod.
networkPolicy:
  enabled: true
  # The ports of the services.
  clients:
    - namespaceSelector: {}
  # The admin port.
  admin:
    - namespaceSelector:
        matchLabels: {kubernetes.io/metadata.name: monitoring}
  # The agents' ports, which ask for no client certificate.
  agentClients:
    - namespaceSelector:
        matchLabels: {quorate-agent-access: "true"}

# Draining machines evicts one node at a time, and none while another node is not ready.
podDisruptionBudget:
  enabled: true

# A replaced pod has a new IP address, and every peer must have found it before the next pod stops. Keep this above
# the time for which DNS caches the old address, which is 30 seconds in CoreDNS.
readinessDelaySeconds: 35

# The following apply to all resources, pods and containers.
commonLabels: {}
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 2181
  runAsGroup: 2181
  fsGroup: 2181
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
