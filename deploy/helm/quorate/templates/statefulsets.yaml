{{- $name := include "quorate.name" . }}
{{- range $role := .Values.dataNodes.enabled | ternary (list "core" "data") (list "core") }}
{{- $isCore := eq $role "core" }}
{{- $pod := $isCore | ternary $.Values.core $.Values.dataNodes }}
{{- $context := dict "root" $ "pod" $pod "isCore" $isCore "suffix" ($isCore | ternary "" "data") }}
{{- $nodes := include "quorate.nodeLabels" $ | fromYaml }}
{{- $selector := merge (dict "app.kubernetes.io/component" $role) $nodes }}
{{- $scheme := $.Values.tls.enabled | ternary "HTTPS" "HTTP" }}
{{- $hasConsulToken := and $isCore (has "consul" $.Values.services) $.Values.consul.acl.enabled }}
{{- $tokens := include "quorate.tokens" $context | fromJsonArray }}
{{- $zones := $.Values.zones }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "quorate.metadata" $context | nindent 2 }}
  annotations: {{ toJson $pod.serviceAccountAnnotations }}
automountServiceAccountToken: false
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "quorate.metadata" $context | nindent 2 }}
  {{- if and $isCore $.Values.bootstrap }}
  annotations:
    quorate/warning: {{ include "quorate.bootstrapWarning" $ | quote }}
  {{- end }}
spec:
  replicas: {{ $.Values.maintenance.enabled | ternary 0 $pod.replicas }}
  {{- if not $isCore }}
  # A pod's ordinal is its node ID, so it must differ from those of the core nodes.
  ordinals: {start: 100}
  {{- end }}
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  serviceName: {{ $name }}-nodes
  # No node is ready without its peers, so starting the pods in order would wait forever. Updates still replace one pod
  # at a time.
  podManagementPolicy: Parallel
  updateStrategy:
    type: {{ $pod.updateStrategy }}
    {{- if eq $pod.updateStrategy "RollingUpdate" }}
    rollingUpdate: {partition: 0}
    {{- end }}
  selector:
    matchLabels: {{- toYaml $selector | nindent 6 }}
  template:
    metadata:
      labels: {{- merge (include "quorate.generationLabels" $ | fromYaml) $selector $pod.podLabels $.Values.commonLabels | toYaml | nindent 8 }}
      annotations:
        {{- merge (dict "checksum/code" (toJson $.Values.objects.files | sha256sum)) $pod.podAnnotations | toYaml | nindent 8 }}
    spec:
      {{- include "quorate.podFields" $context | nindent 6 }}
      serviceAccountName: "{{ $name }}{{ if not $isCore }}-data{{ end }}"
      terminationGracePeriodSeconds: {{ $isCore | ternary 30 (int $pod.drainTimeoutSeconds) }}
      affinity:
        nodeAffinity: {{ toJson $pod.nodeAffinity }}
        {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" $nodes) }}
        {{- if eq $.Values.podAntiAffinity "required" }}
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution: {{- list $term | toYaml | nindent 12 }}
        {{- else if eq $.Values.podAntiAffinity "preferred" }}
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: {{- toYaml $term | nindent 16 }}
        {{- end }}
      topologySpreadConstraints:
        - topologyKey: {{ quote $zones.topologyKey }}
          maxSkew: 1
          whenUnsatisfiable: {{ $zones.enabled | ternary "DoNotSchedule" "ScheduleAnyway" }}
          labelSelector:
            matchLabels: {{- toYaml $selector | nindent 14 }}
      {{- if $zones.enabled }}
      initContainers:
        - name: read-zone
          {{- include "quorate.containerFields" $context | nindent 10 }}
          command: [python3, /etc/quorate/hooks/hooks.py, zone, {{ quote $zones.topologyKey }}, /etc/quorate/zone/node.toml]
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
          volumeMounts:
            - {name: hooks, mountPath: /etc/quorate/hooks, readOnly: true}
            - {name: zone, mountPath: /etc/quorate/zone}
      {{- end }}
      containers:
        - name: quorate
          {{- include "quorate.containerFields" $context | nindent 10 }}
          # An init container would not run again when the node restarts with new values from the ConfigMap.
          command: [python3, /etc/quorate/start/start.py]
          args: [node{{ if $zones.enabled }}, --config=/etc/quorate/zone/node.toml{{ end }}]
          envFrom: {{ include "quorate.envFrom" $context }}
          env:
            {{- include "quorate.env" $context | nindent 12 }}
            {{- include "quorate.items" $pod.extraEnv | nindent 12 }}
          ports:
            {{- range include "quorate.listeners" $context | fromJsonArray }}
            - {name: {{ . }}, containerPort: {{ include "quorate.port" . }}}
            {{- end }}
          # The admin listener answers these paths without a client certificate, which the kubelet does not have.
          startupProbe:
            httpGet: {scheme: {{ $scheme }}, port: admin, path: /livez}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 300  # Loading a large snapshot takes minutes.
            terminationGracePeriodSeconds: 30
          livenessProbe:
            httpGet: {scheme: {{ $scheme }}, port: admin, path: /livez}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
            terminationGracePeriodSeconds: 30  # A node that hangs does not get the time for a drain.
          readinessProbe:
            httpGet: {scheme: {{ $scheme }}, port: admin, path: /readyz}
            # Evictions would ignore minReadySeconds, and so would Parallel rollouts in older releases
            # (kubernetes/kubernetes#119234).
            initialDelaySeconds: {{ $.Values.readinessDelaySeconds }}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 3  # An election does not remove the pod from the Service.
          lifecycle:
            # Keep serving until the Service has stopped routing here. On SIGTERM, the node transfers its leadership.
            preStop:
              {{- if $isCore }}
              sleep: {seconds: 5}
              {{- else }}
              exec: {command: [python3, /etc/quorate/hooks/hooks.py, drain]}
              {{- end }}
          volumeMounts:
            {{- if $.Values.tls.enabled }}
            # Do not use subPath here: such a mount never receives renewed certificates.
            - {name: tls, mountPath: /etc/quorate/tls, readOnly: true}
            {{- end }}
            {{- if $zones.enabled }}
            - {name: zone, mountPath: /etc/quorate/zone, readOnly: true}
            {{- end }}
            {{- if not $isCore }}
            - {name: hooks, mountPath: /etc/quorate/hooks, readOnly: true}
            {{- end }}
            {{- if $tokens }}
            - {name: token-files, mountPath: /etc/quorate/tokens, readOnly: true}
            {{- end }}
            {{- if $hasConsulToken }}
            - {name: consul, mountPath: /etc/quorate/consul, readOnly: true}
            {{- end }}
            {{- include "quorate.mounts" $context | nindent 12 }}
      volumes:
        {{- if $.Values.tls.enabled }}
        - name: tls
          projected:
            # 0440. The files belong to root and to fsGroup, and a node refuses a key with the default mode of 0644.
            defaultMode: 288
            sources: {{- include "quorate.tlsSources" $context | nindent 14 }}
        {{- end }}
        {{- if $zones.enabled }}
        - {name: zone, emptyDir: {}}
        {{- end }}
        {{- if or $zones.enabled (not $isCore) }}
        - name: hooks
          projected:
            defaultMode: 288
            sources:
              - configMap: {name: {{ $name }}-hooks}
              - configMap: {name: kube-root-ca.crt}
              - serviceAccountToken: {path: token}
        {{- end }}
        {{- if $tokens }}
        - name: token-files
          projected:
            defaultMode: 288
            sources:
              {{- range $tokens }}
              - secret: {name: {{ quote .secret }}, items: [{key: {{ quote .key }}, path: {{ .name }}}]}
              {{- end }}
        {{- end }}
        {{- if $hasConsulToken }}
        - name: consul
          secret:
            secretName: {{ include "quorate.secret" (list $ $.Values.consul.acl.secret "consul") }}
            defaultMode: 288
        {{- end }}
        {{- include "quorate.volumes" $context | nindent 8 }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $pod.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ $pod.storage.size }}}
{{- end }}
