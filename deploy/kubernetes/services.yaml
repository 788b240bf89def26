# Gives each pod a stable name, such as quorate-0.quorate-nodes.NAMESPACE.svc.
apiVersion: v1
kind: Service
metadata:
  name: quorate-nodes
spec:
  clusterIP: None
  # A node becomes ready only after it has reached its peers, so their names must resolve before that.
  publishNotReadyAddresses: true
  ports:
    - {name: peer, port: 3181, targetPort: peer}
    - {name: admin, port: 4181, targetPort: admin}
---
# Routes applications to the ready nodes.
apiVersion: v1
kind: Service
metadata:
  name: quorate
spec:
  ports:
    - {name: etcd, port: 2379, targetPort: etcd}
    - {name: zookeeper, port: 2181, targetPort: zookeeper}
