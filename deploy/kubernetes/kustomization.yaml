# A three-node cluster with mutual TLS. See docs/operations/kubernetes.md, which also creates the Secret quorate-tls.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: quorate

resources:
  - services.yaml
  - statefulset.yaml
  - disruption-budget.yaml
  - network-policy.yaml

# For Consul agents: see docs/operations/deploy-consul-agents.md. For more than nine nodes, list data-nodes here:
# see docs/operations/data-nodes.md.
# components: [consul]

labels:
  - includeSelectors: true
    pairs:
      app.kubernetes.io/name: quorate

# Build deploy/Containerfile, and push the image to your own registry.
images:
  - name: quorate
    newName: registry.example.com/quorate
    newTag: "1"

# The ConfigMap's name includes a hash of its contents, so a changed setting causes a rolling restart.
configMapGenerator:
  - name: quorate-settings
    envs:
      - settings.env
