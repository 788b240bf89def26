{{- if .Values.tls.certManager.enabled }}
{{- $name := include "quorate.name" . }}
{{- $common := pick .Values.tls.certManager "issuerRef" "duration" "renewBefore" }}
{{- $_ := set $common "privateKey" (dict "algorithm" "ECDSA" "size" 256 "rotationPolicy" "Always") }}
{{- range $isCore := .Values.dataNodes.enabled | ternary (list true false) (list true) }}
{{- $kind := include "quorate.certificateKind" (dict "isCore" $isCore) }}
{{- range $id := include "quorate.certificateIds" (dict "root" $ "isCore" $isCore) | fromJsonArray }}
{{- $pod := include "quorate.pod" (list $ (int $id)) }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {{- include "quorate.metadata" (dict "root" $ "suffix" (print "node-" $id)) | nindent 2 }}
spec:
  {{- toYaml $common | nindent 2 }}
  secretName: {{ $name }}-node-{{ $id }}
  commonName: {{ $kind }}-{{ $id }}
  uris: ["quorate://{{ $.Values.cluster }}/{{ $kind }}/{{ $id }}"]
  usages: [digital signature, server auth, client auth]
  dnsNames: {{- include "quorate.dnsNames" (dict "root" $ "isCore" $isCore "podName" $pod) | fromJsonArray | toYaml | nindent 4 }}
  {{- if $isCore }}
  ipAddresses: [127.0.0.1, "::1"]
  {{- end }}
{{- end }}
{{- end }}
{{- if and .Values.monitoring.podMonitor.enabled (not .Values.monitoring.podMonitor.secret) }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {{- include "quorate.metadata" (dict "root" . "suffix" "observer") | nindent 2 }}
spec:
  {{- toYaml $common | nindent 2 }}
  secretName: {{ $name }}-observer
  commonName: prometheus
  uris: ["quorate://{{ .Values.cluster }}/observer/prometheus"]
  usages: [digital signature, client auth]
{{- end }}
{{- end }}
