# Adds data nodes, which host only shards of objects. See docs/operations/data-nodes.md.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component

resources:
  - statefulset.yaml

replacements:
  - source: {kind: StatefulSet, name: quorate, fieldPath: spec.template.spec}
    targets:
      - select: {kind: StatefulSet, name: quorate-data}
        fieldPaths: [spec.template.spec]
  - source: {kind: StatefulSet, name: quorate, fieldPath: spec.volumeClaimTemplates}
    targets:
      - select: {kind: StatefulSet, name: quorate-data}
        fieldPaths: [spec.volumeClaimTemplates]

# Unlike `patches`, these run after the replacements. A Service skips the pods that lack its named target port, so etcd
# and ZooKeeper clients reach only core nodes.
transformers:
  - |
    apiVersion: builtin
    kind: PatchTransformer
    metadata: {name: data-node}
    target: {kind: StatefulSet, name: quorate-data}
    patch: |
      - op: replace
        path: /spec/template/spec/containers/0/args
        value:
          - node
          - --set=role=data
          - --set=join=true
          - --set=members.$(POD_INDEX)=$(QUORATE_NODE).quorate-nodes.$(POD_NAMESPACE).svc:3181
      - op: replace
        path: /spec/template/spec/containers/0/ports
        value:
          - {name: objects, containerPort: 8000}
          - {name: peer, containerPort: 3181}
          - {name: admin, containerPort: 4181}
