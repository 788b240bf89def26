# Lets pre_stop.py read the size of its own StatefulSet, and nothing else.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: quorate-data
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: quorate-data
rules:
  - {apiGroups: [apps], resources: [statefulsets], resourceNames: [quorate-data], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: quorate-data
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: quorate-data}
subjects:
  - {kind: ServiceAccount, name: quorate-data}
