# Adds data nodes, which host only shards of objects. See docs/operations/data-nodes.md.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component

resources:
  - service-account.yaml
  - statefulset.yaml

configMapGenerator:
  - name: quorate-pre-stop
    files: [pre_stop.py]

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
      - op: replace
        path: /spec/template/spec/containers/0/lifecycle/preStop
        value: {exec: {command: [python3, /etc/quorate/drain/pre_stop.py]}}
      # The grace period limits the drain. A node that hangs is still killed after 30 seconds.
      - {op: replace, path: /spec/template/spec/terminationGracePeriodSeconds, value: 3600}
      - {op: add, path: /spec/template/spec/containers/0/startupProbe/terminationGracePeriodSeconds, value: 30}
      - {op: add, path: /spec/template/spec/containers/0/livenessProbe/terminationGracePeriodSeconds, value: 30}
      - {op: add, path: /spec/template/spec/serviceAccountName, value: quorate-data}
      - op: add
        path: /spec/template/spec/containers/0/volumeMounts/-
        value: {name: drain, mountPath: /etc/quorate/drain, readOnly: true}
      - op: add
        path: /spec/template/spec/volumes/-
        value:
          name: drain
          projected:
            defaultMode: 288
            sources:
              - configMap: {name: quorate-pre-stop}
              - configMap: {name: kube-root-ca.crt}
              - serviceAccountToken: {path: token}
              - secret: {name: quorate-drain}
