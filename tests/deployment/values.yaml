# The values with which test_chart.py installs the chart. Hooks, TLS and security keep their defaults.
image: {repository: localhost/quorate, tag: first}
services: [etcd, zookeeper, consul, objects]
objects: {code: receipts.py}
readinessDelaySeconds: 10
zones: {enabled: true}
backup: {enabled: true, existingClaim: backups, intervalSeconds: 60}

# All pods share one small machine.
podAntiAffinity: none
core:
  resources:
    requests: {cpu: 100m, memory: 256Mi}
dataNodes:
  replicas: 2
  resources:
    requests: {cpu: 100m, memory: 256Mi}
