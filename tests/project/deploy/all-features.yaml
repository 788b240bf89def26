# Values that enable every optional part of the Helm chart.
services: [etcd, zookeeper, consul, objects]
objects:
  code: shop.py
  files: {shop.py: "import quorate\n"}
settings:
  limits: {quota_bytes: 268435456}
  outbound: {deny: [lb.example.com]}
  audit: {requests: [writes], file: /tmp/$(POD_NAME)}
  consul: {dns_only_passing: true, dns_service_ttl_s: {web: 30, "*": 5}}
tls:
  certManager:
    enabled: true
    issuerRef: {name: issuer}
    maxDataNodes: 3
podAntiAffinity: preferred
zones: {enabled: true}
imagePullSecrets: [{name: registry}]
commonLabels: {team: storage}
core:
  storage: {className: fast}
  podLabels: {tier: core}
  podAnnotations: {example.com/owner: ann}
  nodeSelector: {disk: ssd}
  tolerations: [{key: dedicated, operator: Exists}]
  extraEnv: [{name: QUORATE_ADMIN_OPERATOR_TOKEN_FILE, value: /etc/operators/tokens}]
  extraEnvFrom: [{secretRef: {name: core-variables}}]
  extraVolumes: [{name: operators, secret: {secretName: operators}}]
  extraVolumeMounts: [{name: operators, mountPath: /etc/operators}]
dataNodes: {enabled: true}
agents:
  enabled: true
  namespace: quorate-agents
  files: {web.hcl: 'service { name = "web" }'}
backup:
  enabled: true
  s3: {url: "s3://backups/quorate", endpoint: "https://s3.example.com", secret: s3}
monitoring:
  podMonitor: {enabled: true}
  rules: {enabled: true}
  dashboard: {enabled: true}
