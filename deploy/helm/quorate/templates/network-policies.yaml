{{- if .Values.networkPolicy.enabled }}
# Outgoing connections are not limited, because backups, health checks and objects choose their own destinations.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "quorate.metadata" (dict "root" .) | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{- include "quorate.nodeLabels" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    # The other nodes. `quorate status` in one pod queries the admin ports of the others.
    - from:
        - podSelector:
            matchLabels: {{- include "quorate.nodeLabels" . | nindent 14 }}
      ports: [{port: 3181}, {port: 4181}]
    {{- /* A rule with an empty `from` would admit every source. */}}
    {{- with .Values.networkPolicy.admin }}
    - from: {{- toYaml . | nindent 8 }}
      ports: [{port: 4181}]
    {{- end }}
    {{- with .Values.networkPolicy.clients }}
    - from: {{- toYaml . | nindent 8 }}
      ports:
        {{- range $.Values.services }}
        - port: {{ include "quorate.port" . }}
        {{- end }}
    {{- end }}
{{- if .Values.agents.enabled }}
    - from:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: {{ .Values.agents.namespace | default .Release.Namespace | quote }}
          podSelector:
            matchLabels: {{- include "quorate.agentLabels" . | nindent 14 }}
      ports: [{port: 8500}]
---
# This never blocks the processes of the agent's own machine.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "quorate.metadata" (dict "root" . "suffix" "agent" "namespace" .Values.agents.namespace) | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{- include "quorate.agentLabels" . | nindent 6 }}
  policyTypes: [Ingress]
  {{- with .Values.networkPolicy.agentClients }}
  ingress:
    - from: {{- toYaml . | nindent 8 }}
      ports:
        - {port: 8500, protocol: TCP}
        - {port: 8600, protocol: TCP}
        - {port: 8600, protocol: UDP}
  {{- end }}
{{- end }}
{{- end }}
