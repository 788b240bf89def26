# The kubelet reads `join` whenever it starts a core node. The other keys let the next upgrade see what it would change.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "quorate.metadata" (dict "root" . "suffix" "cluster" "labels" (dict "app.kubernetes.io/component" "cluster")) | nindent 2 }}
data:
  join: {{ not .Values.bootstrap | quote }}
  cluster: {{ quote .Values.cluster }}
  tls: {{ quote .Values.tls.enabled }}
  coreNodes: {{ quote .Values.core.replicas }}
  dataNodes: {{ .Values.dataNodes.enabled | ternary .Values.dataNodes.replicas 0 | quote }}
  maintenanceNode: {{ .Values.maintenance.enabled | ternary .Values.maintenance.node "" | quote }}
{{- with .Values.objects.files }}
---
apiVersion: v1
kind: ConfigMap
metadata: {{- include "quorate.metadata" (dict "root" $ "suffix" "code") | nindent 2 }}
data: {{- toYaml . | nindent 2 }}
{{- end }}
{{- if or .Values.zones.enabled .Values.dataNodes.enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata: {{- include "quorate.metadata" (dict "root" . "suffix" "hooks") | nindent 2 }}
data: {{- (.Files.Glob "files/hooks.py").AsConfig | nindent 2 }}
{{- end }}
