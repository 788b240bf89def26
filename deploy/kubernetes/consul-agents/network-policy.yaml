# Admits only the pods of labeled namespaces to the agents, which ask for no client certificate. It needs a network
# plugin that enforces policies, and never blocks the processes of the agent's own machine.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: quorate-agent
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: quorate-agent
  policyTypes: [Ingress]
  ingress:
    - from:
        - namespaceSelector:
            matchLabels:
              quorate-agent-access: "true"
      ports:
        - {port: 8500, protocol: TCP}
        - {port: 8600, protocol: TCP}
        - {port: 8600, protocol: UDP}
