# kustomization.yaml copies the pod and the volume claim from the core nodes.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: quorate-data
spec:
  # New pods join by themselves. If you lower this number, the pods drain their nodes before they stop.
  replicas: 3
  # A pod's ordinal is its node ID, so it must differ from those of the core nodes.
  ordinals: {start: 100}
  serviceName: quorate-nodes
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app.kubernetes.io/component: data-node
  template:
    metadata:
      labels:
        app.kubernetes.io/component: data-node
    spec: {}
  volumeClaimTemplates: []
