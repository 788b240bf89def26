{{- $name := include "quorate.name" . }}
{{- if .Values.dataNodes.enabled }}
---
# Lets the drain hook read the size of its own StatefulSet.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- include "quorate.metadata" (dict "root" . "suffix" "data") | nindent 2 }}
rules:
  - {apiGroups: [apps], resources: [statefulsets], resourceNames: [{{ $name }}-data], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- include "quorate.metadata" (dict "root" . "suffix" "data") | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-data}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}-data, namespace: {{ quote .Release.Namespace }}}
{{- end }}
{{- if .Values.zones.enabled }}
{{- $role := printf "%s.%s.read-zone" $name .Release.Namespace }}
---
# Lets a pod read the zone label of its machine.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $role }}
  labels: {{- include "quorate.labels" (dict "root" .) | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $role }}
  labels: {{- include "quorate.labels" (dict "root" .) | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $role }}}
subjects:
  - {kind: ServiceAccount, name: {{ quote $name }}, namespace: {{ quote .Release.Namespace }}}
  {{- if .Values.dataNodes.enabled }}
  - {kind: ServiceAccount, name: {{ $name }}-data, namespace: {{ quote .Release.Namespace }}}
  {{- end }}
{{- end }}
