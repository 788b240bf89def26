# Limits who can connect to the nodes. It needs a network plugin that enforces policies, and does not affect the
# kubelet's probes, `kubectl exec` or `kubectl port-forward`. Outgoing connections are not limited, because backups,
# health checks and the requests of objects go to destinations that only you know.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: quorate
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: quorate
  policyTypes: [Ingress]
  ingress:
    # The other nodes. `quorate status` in one pod queries the admin ports of the others.
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: quorate
      ports:
        - port: 3181
        - port: 4181
    # Prometheus.
    - from:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: monitoring
      ports:
        - port: 4181
    # Applications in any namespace, which also need a client certificate. Add labels to admit only some namespaces.
    - from:
        - namespaceSelector: {}
      ports:
        - port: 2181
        - port: 2379
