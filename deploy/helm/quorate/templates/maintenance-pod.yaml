{{- if .Values.maintenance.enabled }}
{{- $name := include "quorate.name" . }}
{{- $labels := merge (dict "app.kubernetes.io/name" "quorate-maintenance") .Values.core.podLabels }}
{{- $context := dict "root" . "pod" .Values.core "isCore" true "suffix" "maintenance" "labels" $labels }}
# For `quorate recover` and `quorate snapshot restore`, which need as much memory as a node.
apiVersion: v1
kind: Pod
metadata:
  {{- include "quorate.metadata" $context | nindent 2 }}
  annotations: {{ toJson .Values.core.podAnnotations }}
spec:
  {{- include "quorate.podFields" $context | nindent 2 }}
  serviceAccountName: {{ quote $name }}
  terminationGracePeriodSeconds: 1
  affinity:
    nodeAffinity: {{ toJson .Values.core.nodeAffinity }}
  containers:
    - name: quorate
      {{- include "quorate.containerFields" $context | nindent 6 }}
      command: [sleep, infinity]
      envFrom: {{ include "quorate.envFrom" $context }}
      {{- $env := .Values.core.extraEnv }}
      {{- with .Values.backup.s3.endpoint }}
      {{- $env = dict "name" "AWS_ENDPOINT_URL" "value" . | prepend $env }}
      {{- end }}
      env: {{ toJson $env }}
      volumeMounts: {{- include "quorate.mounts" $context | nindent 8 }}
  volumes:
    - name: data
      persistentVolumeClaim: {claimName: data-{{ $name }}-{{ .Values.maintenance.node }}}
    {{- include "quorate.volumes" $context | nindent 4 }}
{{- end }}
