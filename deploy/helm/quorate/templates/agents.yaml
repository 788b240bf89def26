{{- if .Values.agents.enabled }}
{{- $agents := .Values.agents }}
{{- $selector := include "quorate.agentLabels" . | fromYaml }}
{{- $context := dict "root" . "pod" $agents "suffix" "agent" "namespace" $agents.namespace "labels" $selector }}
{{- $files := merge (dict "00-chart.hcl" (.Files.Get "files/agent.hcl")) $agents.files }}
apiVersion: v1
kind: ConfigMap
metadata: {{- include "quorate.metadata" $context | nindent 2 }}
data: {{- toYaml $files | nindent 2 }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {{- include "quorate.metadata" $context | nindent 2 }}
spec:
  # Two agents cannot share a machine's ports and data directory, so the old pod must stop first.
  updateStrategy:
    rollingUpdate: {maxUnavailable: 1, maxSurge: 0}
  minReadySeconds: 10
  selector:
    matchLabels: {{- toYaml $selector | nindent 6 }}
  template:
    metadata:
      labels: {{- merge (dict) $selector $agents.podLabels .Values.commonLabels | toYaml | nindent 8 }}
      annotations:
        {{- merge (dict "checksum/config" (toJson $files | sha256sum)) $agents.podAnnotations | toYaml | nindent 8 }}
    spec:
      {{- include "quorate.podFields" $context | nindent 6 }}
      terminationGracePeriodSeconds: 30
      affinity:
        nodeAffinity: {{ toJson $agents.nodeAffinity }}
      initContainers:
        # The kubelet creates a host path for root, and does not apply fsGroup to it.
        - name: chown-data
          {{- include "quorate.image" . | nindent 10 }}
          {{- $user := required "agents need podSecurityContext.runAsUser" .Values.podSecurityContext.runAsUser }}
          command: [chown, {{ int $user | quote }}, /var/lib/quorate]
          resources: {{- toYaml $agents.resources | nindent 12 }}
          securityContext:
            runAsNonRoot: false
            runAsUser: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL], add: [CHOWN]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/quorate}
      containers:
        - name: agent
          {{- include "quorate.containerFields" $context | nindent 10 }}
          args:
            - agent
            {{- range until (int .Values.core.replicas) }}
            - --join={{ include "quorate.host" (list $ .) }}
            {{- end }}
            # A replaced pod has a new name and address, with which the servers would take it for another agent.
            - --node={{ $agents.nodeNamePrefix }}$(NODE_NAME)
            - --advertise=$(HOST_IP)
            - --client={{ include "quorate.wildcard" . }}
            - --data-dir=/var/lib/quorate/data
            - --config-dir=/etc/consul.d
            - --config-file=/etc/quorate/agent/tokens.hcl
          envFrom: {{ toJson $agents.extraEnvFrom }}
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: HOST_IP
              valueFrom: {fieldRef: {fieldPath: status.hostIP}}
            {{- include "quorate.items" $agents.extraEnv | nindent 12 }}
          # With hostNetwork instead of host ports, no NetworkPolicy could protect or identify the agents.
          ports:
            - {name: http, containerPort: 8500, hostPort: 8500, protocol: TCP}
            - {name: dns-tcp, containerPort: 8600, hostPort: 8600, protocol: TCP}
            - {name: dns-udp, containerPort: 8600, hostPort: 8600, protocol: UDP}
          # This path needs no token and no server, so an outage of the servers restarts no agent.
          livenessProbe:
            httpGet: {port: http, path: /livez}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # A rollout stops at the first agent that reaches no server. The host ports of an unready pod stay open.
          readinessProbe:
            httpGet: {port: http, path: /v1/status/leader}
            periodSeconds: 10
            timeoutSeconds: 5
          volumeMounts:
            - {name: data, mountPath: /var/lib/quorate}
            - {name: config, mountPath: /etc/consul.d, readOnly: true}
            - {name: credentials, mountPath: /etc/quorate/agent, readOnly: true}
            {{- include "quorate.items" $agents.extraVolumeMounts | nindent 12 }}
      volumes:
        - name: data
          hostPath: {path: {{ quote $agents.hostPath }}, type: DirectoryOrCreate}
        - name: config
          configMap: {name: {{ include "quorate.name" . }}-agent}
        - name: credentials
          secret:
            secretName: {{ include "quorate.secret" (list . $agents.secret "agent") }}
            defaultMode: 288  # 0440
        {{- include "quorate.extraVolumes" $agents | nindent 8 }}
{{- end }}
