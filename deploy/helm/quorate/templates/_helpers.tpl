{{/*
The prefix of all resource names. A Service's name starts with a letter and has no dots, and that of a StatefulSet has
at most 52 characters. A release name that breaks these rules gets a hash, which keeps it distinct.
*/}}
{{- define "quorate.name" -}}
{{- $name := contains "quorate" .Release.Name | ternary .Release.Name (print .Release.Name "-quorate") }}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,46}$" $name) }}
{{- $name = printf "quorate-%s-%s" (.Release.Name | replace "." "-" | trunc 30) (sha256sum .Release.Name | trunc 8) }}
{{- end }}
{{- .Values.fullnameOverride | default $name }}
{{- end }}

{{/* The name of a Secret. Takes the root context, the configured name, and the suffix of the default name. */}}
{{- define "quorate.secret" -}}
{{- index . 1 | default (printf "%s-%s" (include "quorate.name" (first .)) (last .)) | quote }}
{{- end }}

{{/* The DNS name of a node. Takes the root context and the node's ID. */}}
{{- define "quorate.host" -}}
{{- $name := include "quorate.name" (first .) }}
{{- $name }}{{ if ge (last .) 100 }}-data{{ end }}-{{ last . }}.{{ $name }}-nodes.{{ (first .).Release.Namespace }}.svc
{{- end }}

{{/* The name of the Service that routes to a listener. Takes the root context and the listener's name. */}}
{{- define "quorate.service" -}}
{{ include "quorate.name" (first .) }}{{ if eq (last .) "objects" }}-objects{{ end }}
{{- end }}

{{/* All DNS names of that Service, as JSON. Takes the same arguments. */}}
{{- define "quorate.serviceHosts" -}}
{{- $name := include "quorate.service" . }}
{{- $qualified := print $name "." (first .).Release.Namespace }}
{{- list $name $qualified (print $qualified ".svc") (print $qualified ".svc." (first .).Values.clusterDomain) | toJson }}
{{- end }}

{{/* The kind of a node's certificate, which is also the prefix of its files. Takes `isCore`. */}}
{{- define "quorate.certificateKind" -}}
{{ .isCore | ternary "node" "data-node" }}
{{- end }}

{{- define "quorate.wildcard" -}}
{{ eq .Values.ipFamily "IPv6" | ternary "[::]" "0.0.0.0" }}
{{- end }}

{{/* The port of a listener. Takes its name. */}}
{{- define "quorate.port" -}}
{{ get (dict "zookeeper" 2181 "etcd" 2379 "peer" 3181 "admin" 4181 "objects" 8000 "consul" 8500) . }}
{{- end }}

{{/* Selects the core nodes and the data nodes. */}}
{{- define "quorate.nodeLabels" -}}
app.kubernetes.io/name: quorate
app.kubernetes.io/instance: {{ quote .Release.Name }}
{{- end }}

{{- define "quorate.agentLabels" -}}
app.kubernetes.io/name: quorate-agent
app.kubernetes.io/instance: {{ quote .Release.Name }}
{{- end }}

{{/* A resource's metadata. Takes `root`, and optionally the name's `suffix`, a `namespace` and further `labels`. */}}
{{- define "quorate.metadata" -}}
name: {{ list (include "quorate.name" .root) .suffix | compact | join "-" | quote }}
namespace: {{ .namespace | default .root.Release.Namespace | quote }}
labels: {{- include "quorate.labels" . | nindent 2 }}
{{- end }}

{{- define "quorate.labels" -}}
{{- $labels := include "quorate.nodeLabels" .root | fromYaml }}
{{- $_ := set $labels "app.kubernetes.io/managed-by" .root.Release.Service }}
{{- $_ = set $labels "app.kubernetes.io/version" (.root.Chart.AppVersion | replace "+" "_") }}
{{- $_ = set $labels "helm.sh/chart" (print "quorate-" .root.Chart.Version | replace "+" "_") }}
{{- merge (dict) (.labels | default dict) $labels .root.Values.commonLabels | toYaml }}
{{- end }}

{{- define "quorate.image" -}}
{{- $image := .Values.image }}
{{- $version := empty $image.digest | ternary (print ":" ($image.tag | default .Chart.AppVersion)) (print "@" $image.digest) -}}
image: {{ print $image.repository $version | quote }}
imagePullPolicy: {{ $image.pullPolicy }}
{{- end }}

{{/* The fields that all pods have. Takes `root`, and as `pod` the values of core, dataNodes or agents. */}}
{{- define "quorate.podFields" -}}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext: {{- toYaml .root.Values.podSecurityContext | nindent 2 }}
{{- range $key, $value := merge (pick .pod "nodeSelector" "tolerations" "priorityClassName") (pick .root.Values "imagePullSecrets") }}
{{- if $value }}
{{ dict $key $value | toYaml }}
{{- end }}
{{- end }}
{{- end }}

{{/* The fields that all unprivileged containers have. Takes the same arguments. */}}
{{- define "quorate.containerFields" -}}
{{ include "quorate.image" .root }}
resources: {{- toYaml .pod.resources | nindent 2 }}
securityContext: {{- toYaml .root.Values.securityContext | nindent 2 }}
terminationMessagePolicy: FallbackToLogsOnError
{{- end }}

{{/* Continues a YAML list with the items of a list that may be empty. */}}
{{- define "quorate.items" -}}
{{ if . }}{{ toYaml . }}{{ end }}
{{- end }}
