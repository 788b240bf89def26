{{/*
The environment of a node. Takes `root`, `pod` and `isCore`.

The settings are part of the pod template, so a change causes a rollout, and a bad one stops at the first pod.
$(NAME) refers only to earlier entries.
*/}}
{{- define "quorate.env" -}}
{{- $root := .root }}
{{- $values := .root.Values }}
{{- $name := include "quorate.name" $root -}}
- name: POD_NAME
  valueFrom: {fieldRef: {fieldPath: metadata.name}}
- name: POD_NAMESPACE
  valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
- name: POD_INDEX
  valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}
- {name: QUORATE_CLUSTER, value: {{ quote $values.cluster }}}
- {name: QUORATE_NODE, value: $(POD_INDEX)}
- {name: QUORATE_DATA, value: {{ include "quorate.dataDirectory" $root }}}
{{- range list "abandonedGenerations" "maintenanceNode" "bootstrapWarning" }}
- name: CHART_{{ snakecase . | upper }}
  valueFrom: {configMapKeyRef: {name: {{ $name }}-cluster, key: {{ . }}}}
{{- end }}
- {name: QUORATE_SERVICES, value: {{ join "," $values.services | quote }}}

{{- $members := list }}
{{- $endpoints := list }}
{{- range until (int $values.core.replicas) }}
{{- $members = printf "%d=%s:3181" . (include "quorate.host" (list $root .)) | append $members }}
{{- $endpoints = printf "%s:4181" (include "quorate.host" (list $root .)) | append $endpoints }}
{{- end }}
{{- if .isCore }}
- name: QUORATE_JOIN
  valueFrom: {configMapKeyRef: {name: {{ $name }}-cluster, key: join}}
{{- else }}
- {name: QUORATE_ROLE, value: data}
{{- /* Only core nodes accept the request of the drain hook. */}}
- {name: QUORATE_ADMIN_ENDPOINTS, value: {{ join "," $endpoints | quote }}}
{{- $members = printf "$(POD_INDEX)=$(POD_NAME).%s-nodes.%s.svc:3181" $name $root.Release.Namespace | append $members }}
{{- end }}
- {name: QUORATE_MEMBERS, value: {{ join "," $members | quote }}}

{{- /* A pod's own name may not resolve yet when it starts, so the peer listener needs a wildcard too. */}}
{{- range include "quorate.listeners" . | fromJsonArray }}
- {name: QUORATE_LISTEN_{{ upper . }}, value: "{{ include "quorate.wildcard" $root }}:{{ include "quorate.port" . }}"}
{{- end }}

{{- if eq $values.podAntiAffinity "preferred" }}
- name: QUORATE_PLACEMENT_HOST
  valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
{{- end }}

{{- if $values.tls.enabled }}
- {name: QUORATE_TLS_CERT, value: /etc/quorate/tls/{{ include "quorate.certificateKind" . }}-$(POD_INDEX).pem}
- {name: QUORATE_TLS_KEY, value: /etc/quorate/tls/{{ include "quorate.certificateKind" . }}-$(POD_INDEX).key}
- {name: QUORATE_TLS_CA, value: /etc/quorate/tls/ca.pem}
{{- if $values.tls.clientAuth }}
- {name: QUORATE_TLS_CLIENT_CA, value: /etc/quorate/tls/ca.pem}
{{- end }}
{{- if $values.tls.crl }}
- {name: QUORATE_TLS_CRL, value: /etc/quorate/tls/crl.pem}
{{- end }}
{{- /* Credentials for `kubectl exec POD -- quorate status` and the drain hook. They are not an operator's. */}}
- {name: QUORATE_CA, value: $(QUORATE_TLS_CA)}
- {name: QUORATE_CERT, value: $(QUORATE_TLS_CERT)}
- {name: QUORATE_KEY, value: $(QUORATE_TLS_KEY)}
{{- else }}
- {name: QUORATE_INSECURE, value: "true"}
{{- end }}

{{- with $values.objects.code }}
- {name: QUORATE_OBJECTS_CODE, value: {{ isAbs . | ternary . (print "/etc/quorate/code/" .) | quote }}}
{{- end }}

{{- /* Without a configured management token, the first caller could create one. */}}
{{- if and .isCore (has "consul" $values.services) $values.consul.acl.enabled }}
- {name: QUORATE_CONSUL_ACL_ENABLED, value: "true"}
- {name: QUORATE_CONSUL_ACL_MANAGEMENT_TOKEN_FILE, value: /etc/quorate/consul/management.token}
{{- end }}

{{- $settings := deepCopy $values.settings }}
{{- if not .isCore }}
{{- $settings = omit $settings "backup" "consul" "etcd" "zookeeper" }}
{{- else if $values.backup.enabled }}
{{- with $values.backup }}
{{- $backup := dict "destination" (.s3.url | default "/var/backups/quorate") "interval_s" .intervalSeconds "keep" .keep "s3_endpoint" .s3.endpoint }}
{{- $settings = mergeOverwrite $settings (dict "backup" $backup) }}
{{- end }}
{{- end }}

{{- with include "quorate.optionalCredentials" . | fromJsonArray }}
{{- $_ := set $settings "optional_credentials" . }}
{{- end }}

{{- range include "quorate.tokens" . | fromJsonArray }}
{{- $variable := print "QUORATE_" .section "_" .setting | upper }}
{{- if or (dig .section .setting "" $settings) (toJson $.pod.extraEnv | contains (quote $variable)) }}
{{- fail (printf "tokens.%s.secret replaces the setting %s.%s: remove that from settings and extraEnv" .name .section .setting) }}
{{- end }}
- {name: {{ $variable }}, value: /etc/quorate/tokens/{{ .name }}}
{{- end }}

{{- $hosts := include "quorate.dnsNames" (dict "root" $root "isCore" .isCore "podName" "$(POD_NAME)") | fromJsonArray }}
{{- range without (include "quorate.listeners" . | fromJsonArray) "peer" "zookeeper" }}
- {name: QUORATE_{{ upper . }}_ALLOWED_HOSTS, value: {{ dig . "allowed_hosts" list $settings | concat $hosts | toJson | quote }}}
{{- $_ := unset (dig . dict $settings) "allowed_hosts" }}
{{- end }}

{{- /* Health checks and objects must not reach the cluster through a Service. */}}
{{- $deny := dig "outbound" "deny" list $settings }}
{{- range $values.services }}
{{- $deny = printf "%s.%s.svc:%s" (include "quorate.service" (list $root .)) $root.Release.Namespace (include "quorate.port" .) | append $deny }}
{{- end }}
{{- $settings = mergeOverwrite $settings (dict "outbound" (dict "deny" $deny)) }}
{{- include "quorate.variables" (list "QUORATE" $settings) }}
{{- end }}

{{/*
The setting `optional_credentials`, as JSON. Takes `root` and `pod`. Only a value that turns a default off adds to the
list, so values that merely omit a token Secret cannot open a cluster.
*/}}
{{- define "quorate.optionalCredentials" -}}
{{- $values := .root.Values }}
{{- $names := dig "optional_credentials" list $values.settings }}
{{- if not $values.tls.clientAuth }}
{{- /* The client CA applies to the services that are not enabled too. One that the user has configured stays in force. */}}
{{- range list "consul" "etcd" "objects" "zookeeper" }}
{{- if not (toJson $.pod.extraEnv | contains (printf "QUORATE_TLS_%s_CLIENT_CA" (upper .))) }}
{{- $names = append $names (print . ".certificate") }}
{{- end }}
{{- end }}
{{- end }}
{{- if not $values.consul.acl.enabled }}
{{- $names = concat $names (list "consul.acl" "consul.token") }}
{{- end }}
{{- $hasAdminTokens := or (dig "admin" "observer_token_file" "" $values.settings) (toJson .pod.extraEnv | regexMatch "QUORATE_ADMIN_(OPERATOR|OBSERVER)_TOKEN_FILE") }}
{{- if not (or $values.tls.enabled $hasAdminTokens) }}
{{- /* Prometheus and `quorate status` have no credentials for the other pods. */}}
{{- $names = append $names "admin" }}
{{- end }}
{{- uniq $names | toJson }}
{{- end }}

{{/* The token files that a node reads from Secrets, as JSON. Takes `root` and `isCore`. A data node is no operator. */}}
{{- define "quorate.tokens" -}}
{{- $files := list }}
{{- $settings := dict "objects" (list "objects" "token_file") "observers" (list "admin" "observer_token_file") "operators" (list "admin" "operator_token_file") }}
{{- range $name, $source := .root.Values.tokens }}
{{- if and $source.secret (or $.isCore (ne $name "operators")) }}
{{- $setting := get $settings $name }}
{{- $files = merge (dict "name" $name "section" (first $setting) "setting" (last $setting)) $source | append $files }}
{{- end }}
{{- end }}
{{- toJson $files }}
{{- end }}

{{/* The names of a node's listeners, as JSON. Takes `root` and `isCore`. */}}
{{- define "quorate.listeners" -}}
{{ .isCore | ternary .root.Values.services (list "objects") | concat (list "peer" "admin") | toJson }}
{{- end }}

{{/* Converts nested settings to variables. Takes a prefix and the settings. Kubernetes reads $$ as a literal $. */}}
{{- define "quorate.variables" -}}
{{- range $key, $value := last . }}
{{- $variable := print (first $) "_" (upper $key) }}
{{- if eq $variable "QUORATE_CONSUL_DNS_SERVICE_TTL_S" }}
{{- /* This map is one setting, and its variable holds a TOML table. */}}
{{- $value = toJson $value | replace "\":" "\"=" }}
{{- end }}
{{- if kindIs "map" $value }}
{{- include "quorate.variables" (list $variable $value) }}
{{- else }}
- {name: {{ $variable }}, value: {{ kindIs "string" $value | ternary $value (toJson $value) | replace "$" "$$" | quote }}}
{{- end }}
{{- end }}
{{- end }}
