# Opens the servers' Consul API to the agents in ../consul-agents. See docs/operations/deploy-consul-agents.md.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component

patches:
  # An agent forwards its callers' requests with its own certificate, so only ACLs can tell the callers apart. Without
  # a configured management token, the first caller of any agent could create one.
  - target: {kind: StatefulSet, name: quorate}
    patch: |
      - op: add
        path: /spec/template/spec/containers/0/ports/-
        value: {name: consul, containerPort: 8500}
      - op: add
        path: /spec/template/spec/containers/0/env/-
        value: {name: QUORATE_LISTEN_CONSUL, value: "0.0.0.0:8500"}
      - op: add
        path: /spec/template/spec/containers/0/env/-
        value: {name: QUORATE_CONSUL_ACL_ENABLED, value: "true"}
      - op: add
        path: /spec/template/spec/containers/0/env/-
        value:
          name: QUORATE_CONSUL_ACL_MANAGEMENT_TOKEN
          valueFrom: {secretKeyRef: {name: quorate-consul, key: management.token}}
  # A podSelector here would receive the servers' label from the kustomization, and then match no agent.
  - target: {kind: NetworkPolicy, name: quorate}
    patch: |
      - op: add
        path: /spec/ingress/-
        value:
          from:
            - namespaceSelector:
                matchLabels:
                  kubernetes.io/metadata.name: quorate-agents
          ports:
            - port: 8500
