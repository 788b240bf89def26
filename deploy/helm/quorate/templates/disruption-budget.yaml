{{- if .Values.podDisruptionBudget.enabled }}
# One budget covers both roles, because a shard can have replicas on core nodes and on data nodes.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- include "quorate.metadata" (dict "root" .) | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "quorate.nodeLabels" . | nindent 6 }}
{{- end }}
