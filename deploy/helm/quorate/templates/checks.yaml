{{- /* Refuses what values.schema.json cannot express: comparisons between values, and with the installed release. */}}
{{- $name := include "quorate.name" . }}
{{- $tls := .Values.tls }}
{{- $coreNodes := int .Values.core.replicas }}
{{- $dataNodes := .Values.dataNodes.enabled | ternary .Values.dataNodes.replicas 0 | int }}
{{- $removed := toStrings .Values.removedMembers }}

{{- if not .Values.enabled }}
{{- fail (printf "enabled: false takes effect only in a dependency with `condition: %s.enabled`" .Chart.Name) }}
{{- end }}
{{- if and (regexMatch "-(objects|data|nodes|agent)$" .Chart.Name) (not .Values.fullnameOverride) }}
{{- fail (printf "the alias %s ends like this chart's resource names, so it could replace a resource of another alias: rename it, or set fullnameOverride" .Chart.Name) }}
{{- end }}
{{- with .Values.objects }}
{{- if and .code (not (isAbs .code)) (not (hasKey .files .code)) }}
{{- fail "objects.code must be a key of objects.files, or an absolute path" }}
{{- end }}
{{- end }}
{{- if has (toString .Values.generation) (toStrings .Values.abandonedGenerations) }}
{{- fail "abandonedGenerations lists the current generation: a restore needs a number that was never used" }}
{{- end }}
{{- if ge (int .Values.maintenance.node) $coreNodes }}
{{- fail "maintenance.node must be less than core.replicas" }}
{{- end }}
{{- if gt (add $coreNodes $dataNodes) 100 }}
{{- fail "core.replicas and dataNodes.replicas must add up to at most 100" }}
{{- end }}
{{- if and $tls.certManager.enabled (gt $dataNodes (int $tls.certManager.maxDataNodes)) }}
{{- fail "tls.certManager.maxDataNodes must be at least dataNodes.replicas" }}
{{- end }}
{{- if eq (include "quorate.secret" (list . $tls.coreSecret "tls")) (include "quorate.secret" (list . $tls.dataSecret "data-tls")) }}
{{- fail "tls.dataSecret must differ from tls.coreSecret, so that data pods cannot read the keys of the core nodes" }}
{{- end }}
{{- if $dataNodes }}
{{- /* One Service routes to both roles, so a token file or a client CA that only one of them has protects nothing. */}}
{{- $variables := dict }}
{{- range $role := list "core" "dataNodes" }}
{{- range (get $.Values $role).extraEnv }}
{{- if regexMatch "^QUORATE_(OBJECTS_TOKEN_FILE|TLS_OBJECTS_.*)$" .name }}
{{- $_ := append (dig .name list $variables) $role | uniq | set $variables .name }}
{{- end }}
{{- end }}
{{- end }}
{{- range $variable, $roles := $variables }}
{{- if eq (len $roles) 1 }}
{{- fail (printf "set %s in both core.extraEnv and dataNodes.extraEnv, because every node serves all objects" $variable) }}
{{- end }}
{{- end }}
{{- end }}
{{- range concat (until $coreNodes) (untilStep 100 (add 100 $dataNodes | int) 1) }}
{{- if has (toString .) $removed }}
{{- fail (printf "removedMembers lists node %d, which these values would run" .) }}
{{- end }}
{{- end }}

{{- /*
These checks only report a mistake earlier. `helm template` and `helm rollback` skip them, and then:
- Renamed pods get other claims and Services, and the old claims remain.
- A node with another cluster name or TLS setting does not become ready, which stops the rollout.
- files/start.py ignores `bootstrap: true` on a volume that has seen false.
- Added pods form no cluster, because that needs the consent of node 0.
- Stopped members keep their claims. The others may lack a quorum until the change is reverted.
*/}}
{{- range (lookup "v1" "ConfigMap" .Release.Namespace "").items }}
{{- $labels := .metadata.labels | default dict }}
{{- $wanted := merge (dict "app.kubernetes.io/component" "cluster") (include "quorate.nodeLabels" $ | fromYaml) }}
{{- if deepEqual $wanted (pick $labels "app.kubernetes.io/name" "app.kubernetes.io/instance" "app.kubernetes.io/component") }}

{{- if ne .metadata.name (print $name "-cluster") }}
{{- fail "fullnameOverride cannot change, because the nodes would start with new, empty volumes" }}
{{- end }}
{{- if or (ne .data.cluster $.Values.cluster) (ne .data.tls (toString $tls.enabled)) }}
{{- fail "cluster and tls.enabled cannot change, because a restarted node could not reach the others" }}
{{- end }}
{{- if and $.Values.bootstrap (eq .data.join "true") }}
{{- fail "bootstrap cannot return to true: add `bootstrap: false` to your values. For a new cluster, uninstall the release first" }}
{{- end }}
{{- if and $.Values.bootstrap (ne (int .data.coreNodes) $coreNodes) }}
{{- fail "set bootstrap to false to change core.replicas, because the new pods must join the existing cluster" }}
{{- end }}
{{- $stopped := untilStep $coreNodes (int .data.coreNodes) 1 }}
{{- if not $dataNodes }}
{{- $stopped = concat $stopped (untilStep 100 (add 100 .data.dataNodes | int) 1) }}
{{- end }}
{{- range $stopped }}
{{- if not (has (toString .) $removed) }}
{{- fail (printf "this upgrade would stop node %d for good: run `quorate member remove %d` first, and add the ID to removedMembers" . .) }}
{{- end }}
{{- end }}

{{- end }}
{{- end }}
