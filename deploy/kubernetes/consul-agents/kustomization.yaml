# A Consul agent on every machine. See docs/operations/deploy-consul-agents.md, which also prepares the servers and
# creates the Secret quorate-agent.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
# Host ports and a host path need the `privileged` Pod Security level, which the servers' namespace should not have.
namespace: quorate-agents

resources:
  - daemonset.yaml
  - network-policy.yaml

labels:
  - includeSelectors: true
    pairs:
      app.kubernetes.io/name: quorate-agent

# The same image as in ../kustomization.yaml.
images:
  - name: quorate
    newName: registry.example.com/quorate
    newTag: "1"

# Add your service definition files here. A changed file causes a rolling restart.
configMapGenerator:
  - name: quorate-agent
    files:
      - agent.hcl
