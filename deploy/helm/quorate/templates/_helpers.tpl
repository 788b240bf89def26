{{/*
The prefix of all resource names. A Service's name starts with a letter and has no dots, and that of a StatefulSet has
at most 52 characters. A name that breaks these rules gets a hash, which keeps it distinct.

In a dependency with an alias, .Chart.Name is the alias. It is always appended, because a release's name may contain two.
*/}}
{{- define "quorate.name" -}}
{{- $name := print .Release.Name "-" .Chart.Name }}
{{- if and (eq .Chart.Name "quorate") (contains "quorate" .Release.Name) }}
{{- $name = .Release.Name }}
{{- end }}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,46}$" $name) }}
{{- $name = printf "quorate-%s-%s" (.Release.Name | replace "." "-" | trunc 30) (sha256sum $name | trunc 8) }}
{{- end }}
{{- .Values.fullnameOverride | default $name }}
{{- end }}

{{/* The name of a Secret. Takes the root context, the configured name, and the suffix of the default name. */}}
{{- define "quorate.secret" -}}
{{- index . 1 | default (printf "%s-%s" (include "quorate.name" (first .)) (last .)) | quote }}
{{- end }}

{{/* The name of a node's pod. Takes the root context and the node's ID. */}}
{{- define "quorate.pod" -}}
{{ include "quorate.name" (first .) }}{{ if ge (last .) 100 }}-data{{ end }}-{{ last . }}
{{- end }}

{{/* The DNS name by which the peers reach a node. Takes the same arguments. */}}
{{- define "quorate.host" -}}
{{ include "quorate.pod" . }}.{{ include "quorate.name" (first .) }}-nodes.{{ (first .).Release.Namespace }}.svc
{{- end }}

{{/* The name of the Service that routes to a listener. Takes the root context and the listener's name. */}}
{{- define "quorate.service" -}}
{{ include "quorate.name" (first .) }}{{ if eq (last .) "objects" }}-objects{{ end }}
{{- end }}

{{/*
Every DNS name by which a node is reached, as JSON. Takes `root`, `isCore` and `podName`.

The node's certificate has these names, and its HTTP listeners accept them. A test compares the scripts in the guides
with this list.
*/}}
{{- define "quorate.dnsNames" -}}
{{- $name := include "quorate.name" .root }}
{{- $names := list .podName }}
{{- range list (print .podName "." $name "-nodes") (print $name "-nodes") (print $name "-objects") (.isCore | ternary $name "") | compact }}
{{- $qualified := print . "." $.root.Release.Namespace }}
{{- $names = list . $qualified (print $qualified ".svc") (print $qualified ".svc." $.root.Values.clusterDomain) | concat $names }}
{{- end }}
{{- $names = concat $names .root.Values.service.objectsDnsNames }}
{{- if .isCore }}
{{- $names = concat $names .root.Values.service.dnsNames (list "localhost") }}
{{- end }}
{{- uniq $names | toJson }}
{{- end }}

{{/* The kind of a node's certificate, which is also the prefix of its files. Takes `isCore`. */}}
{{- define "quorate.certificateKind" -}}
{{ .isCore | ternary "node" "data-node" }}
{{- end }}

{{- define "quorate.dataDirectory" -}}
/var/lib/quorate/generation-{{ int .Values.generation }}
{{- end }}

{{/* Selects the nodes that share one history of the data. Pods with another name have other volumes. */}}
{{- define "quorate.generationLabels" -}}
{{ include "quorate.nodeLabels" . }}
quorate/fullname: {{ include "quorate.name" . | quote }}
quorate/generation: {{ int .Values.generation | quote }}
{{- end }}

{{- define "quorate.bootstrapWarning" -}}
{{- if .Values.bootstrap -}}
bootstrap is true, so nodes that lose all their volumes form a new, empty cluster. Once the cluster has formed, set `bootstrap: false` in the chart's values.
{{- end }}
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
app.kubernetes.io/name: {{ quote .Chart.Name }}
app.kubernetes.io/instance: {{ quote .Release.Name }}
{{- end }}

{{- define "quorate.agentLabels" -}}
app.kubernetes.io/name: {{ .Chart.Name }}-agent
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
