{{- $monitoring := .Values.monitoring }}
{{- if $monitoring.podMonitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: {{- include "quorate.metadata" (dict "root" . "labels" $monitoring.podMonitor.labels) | nindent 2 }}
spec:
  selector:
    matchLabels: {{- include "quorate.nodeLabels" . | nindent 6 }}
  podMetricsEndpoints:
    - port: admin
      interval: {{ $monitoring.podMonitor.interval }}
      {{- if .Values.tls.enabled }}
      {{- $observer := include "quorate.secret" (list . $monitoring.podMonitor.secret "observer") }}
      scheme: https
      tlsConfig:
        # Prometheus connects to a pod's IP address, which no certificate lists.
        serverName: {{ include "quorate.name" . }}-nodes.{{ .Release.Namespace }}.svc
        ca:
          secret: {name: {{ include "quorate.secret" (list . .Values.tls.caSecret "ca") }}, key: ca.pem}
        cert:
          secret: {name: {{ $observer }}, key: tls.crt}
        keySecret: {name: {{ $observer }}, key: tls.key}
      {{- end }}
      # The rules and the dashboard need these labels. Unlike its address, a pod's name survives a restart.
      relabelings:
        - {action: replace, targetLabel: job, replacement: quorate}
        - {action: replace, targetLabel: cluster, replacement: {{ quote .Values.cluster }}}
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- end }}
{{- if $monitoring.rules.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata: {{- include "quorate.metadata" (dict "root" . "labels" $monitoring.rules.labels) | nindent 2 }}
spec: {{- .Files.Get "files/alerts.yml" | nindent 2 }}
{{- end }}
{{- if $monitoring.dashboard.enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata: {{- include "quorate.metadata" (dict "root" . "suffix" "dashboard" "labels" $monitoring.dashboard.labels) | nindent 2 }}
data:
  quorate.json: | {{- .Files.Get "files/grafana.json" | nindent 4 }}
{{- end }}
