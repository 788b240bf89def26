{{- $name := include "quorate.name" . }}
{{- $node := int .Values.maintenance.node }}
{{- $selector := merge (dict "app.kubernetes.io/name" (print .Chart.Name "-maintenance")) (include "quorate.nodeLabels" . | fromYaml) }}
{{- $context := dict "root" . "pod" .Values.core "isCore" true "suffix" "maintenance" "labels" $selector }}
# For `quorate recover` and `quorate snapshot restore`, which need as much memory as a node. It is always rendered,
# because `kubectl apply` deletes nothing.
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "quorate.metadata" $context | nindent 2 }}
spec:
  replicas: {{ .Values.maintenance.enabled | ternary 1 0 }}
  revisionHistoryLimit: 0
  strategy: {type: Recreate}
  selector:
    matchLabels: {{- toYaml $selector | nindent 6 }}
  template:
    metadata:
      labels: {{- merge (dict) $selector .Values.core.podLabels .Values.commonLabels | toYaml | nindent 8 }}
      annotations: {{ toJson .Values.core.podAnnotations }}
    spec:
      {{- include "quorate.podFields" $context | nindent 6 }}
      serviceAccountName: {{ quote $name }}
      terminationGracePeriodSeconds: 1
      affinity:
        nodeAffinity: {{ toJson .Values.core.nodeAffinity }}
      containers:
        - name: quorate
          {{- include "quorate.containerFields" $context | nindent 10 }}
          command: [python3, /etc/quorate/start/start.py, maintenance]
          envFrom: {{ include "quorate.envFrom" $context }}
          env:
            - {name: QUORATE_DATA, value: {{ include "quorate.dataDirectory" . }}}
            - {name: CHART_ABANDONED_GENERATIONS, value: {{ toJson .Values.abandonedGenerations | quote }}}
            - {name: NODE, value: {{ quote $node }}}
            - {name: PEER, value: "{{ include "quorate.host" (list . $node) }}:3181"}
            {{- with .Values.backup.s3.endpoint }}
            - {name: AWS_ENDPOINT_URL, value: {{ quote . }}}
            {{- end }}
            {{- include "quorate.items" .Values.core.extraEnv | nindent 12 }}
          volumeMounts: {{- include "quorate.mounts" $context | nindent 12 }}
      volumes:
        - name: data
          persistentVolumeClaim: {claimName: data-{{ $name }}-{{ $node }}}
        {{- include "quorate.volumes" $context | nindent 8 }}
