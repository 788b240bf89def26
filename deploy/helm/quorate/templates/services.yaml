# Gives each pod a stable name.
apiVersion: v1
kind: Service
metadata: {{- include "quorate.metadata" (dict "root" . "suffix" "nodes") | nindent 2 }}
spec:
  clusterIP: None
  # A node becomes ready only after it has reached its peers, so their names must resolve before that.
  publishNotReadyAddresses: true
  selector: {{- include "quorate.generationLabels" . | nindent 4 }}
  ports:
    - {name: peer, port: 3181, targetPort: peer}
    - {name: admin, port: 4181, targetPort: admin}
{{- /* Objects have their own Service, so that no certificate of a data node is valid for the other services. */}}
{{- $objects := has "objects" .Values.services | ternary (list "objects") list }}
{{- range $suffix, $listeners := dict "" (without .Values.services "objects") "objects" $objects }}
{{- if $listeners }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "quorate.metadata" (dict "root" $ "suffix" $suffix) | nindent 2 }}
  annotations: {{ toJson $.Values.service.annotations }}
spec:
  type: {{ $.Values.service.type }}
  selector:
    {{- include "quorate.generationLabels" $ | nindent 4 }}
    {{- if ne $suffix "objects" }}
    app.kubernetes.io/component: core
    {{- end }}
  ports:
    {{- range $listeners }}
    - {name: {{ . }}, port: {{ include "quorate.port" . }}, targetPort: {{ . }}}
    {{- end }}
{{- end }}
{{- end }}
