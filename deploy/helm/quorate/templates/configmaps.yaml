# The kubelet reads the first four keys whenever it starts a node, so changing them restarts no pod. The others let the
# next upgrade see what it would change.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "quorate.metadata" (dict "root" . "suffix" "cluster" "labels" (dict "app.kubernetes.io/component" "cluster")) | nindent 2 }}
data:
  join: {{ not .Values.bootstrap | quote }}
  bootstrapWarning: {{ include "quorate.bootstrapWarning" . | quote }}
  abandonedGenerations: {{ toJson .Values.abandonedGenerations | quote }}
  maintenanceNode: {{ quote .Values.maintenance.node }}
  cluster: {{ quote .Values.cluster }}
  tls: {{ quote .Values.tls.enabled }}
  coreNodes: {{ quote .Values.core.replicas }}
  dataNodes: {{ .Values.dataNodes.enabled | ternary .Values.dataNodes.replicas 0 | quote }}
---
apiVersion: v1
kind: ConfigMap
metadata: {{- include "quorate.metadata" (dict "root" . "suffix" "start") | nindent 2 }}
data: {{- (.Files.Glob "files/start.py").AsConfig | nindent 2 }}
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
