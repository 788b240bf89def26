{{/*
The mounts, volumes and variable sources that a node shares with the maintenance pod. Each takes `root`, `pod` and
`isCore`. A backup contains all data and credentials, so data nodes get no access to the backups.
*/}}
{{- define "quorate.mounts" -}}
- {name: data, mountPath: /var/lib/quorate}
- {name: tmp, mountPath: /tmp}
- {name: start, mountPath: /etc/quorate/start, readOnly: true}
{{- if .root.Values.objects.files }}
- {name: code, mountPath: /etc/quorate/code, readOnly: true}
{{- end }}
{{- if and .isCore .root.Values.backup.enabled .root.Values.backup.existingClaim }}
- {name: backups, mountPath: /var/backups/quorate}
{{- end }}
{{ include "quorate.items" .pod.extraVolumeMounts }}
{{- end }}

{{- define "quorate.volumes" -}}
- {name: tmp, emptyDir: {}}
- name: start
  configMap: {name: {{ include "quorate.name" .root }}-start}
{{- if .root.Values.objects.files }}
- name: code
  configMap: {name: {{ include "quorate.name" .root }}-code}
{{- end }}
{{- if and .isCore .root.Values.backup.enabled .root.Values.backup.existingClaim }}
- name: backups
  persistentVolumeClaim: {claimName: {{ quote .root.Values.backup.existingClaim }}}
{{- end }}
{{ include "quorate.extraVolumes" .pod }}
{{- end }}

{{/* Takes the values of a pod. Secrets get the mode 0440, because a node refuses those with the default of 0644. */}}
{{- define "quorate.extraVolumes" -}}
{{- $volumes := deepCopy .extraVolumes }}
{{- range $volumes }}
{{- with .secret | default .projected }}
{{- $_ := set . "defaultMode" (dig "defaultMode" 288 .) }}
{{- end }}
{{- end }}
{{- include "quorate.items" $volumes }}
{{- end }}

{{- define "quorate.envFrom" -}}
{{- $sources := .pod.extraEnvFrom }}
{{- if and .isCore .root.Values.backup.enabled .root.Values.backup.s3.secret }}
{{- $sources = dict "secretRef" (dict "name" .root.Values.backup.s3.secret) | prepend $sources }}
{{- end }}
{{- toJson $sources }}
{{- end }}

{{/* The IDs of one role's nodes for which cert-manager issues certificates. Takes `root` and `isCore`. */}}
{{- define "quorate.certificateIds" -}}
{{- if .isCore }}
{{- until (int .root.Values.core.replicas) | toJson }}
{{- else }}
{{- untilStep 100 (add 100 .root.Values.tls.certManager.maxDataNodes | int) 1 | toJson }}
{{- end }}
{{- end }}

{{/* The pods of a StatefulSet share one template, so each can read the keys of its own role, but no others. */}}
{{- define "quorate.tlsSources" -}}
{{- $tls := .root.Values.tls -}}
- secret:
    name: {{ include "quorate.secret" (list .root $tls.caSecret "ca") }}
    items:
      - {key: ca.pem, path: ca.pem}
      {{- if $tls.crl }}
      - {key: crl.pem, path: crl.pem}
      {{- end }}
{{- if $tls.certManager.enabled }}
{{- range include "quorate.certificateIds" . | fromJsonArray }}
- secret:
    name: {{ include "quorate.name" $.root }}-node-{{ . }}
    items:
      - {key: tls.crt, path: {{ include "quorate.certificateKind" $ }}-{{ . }}.pem}
      - {key: tls.key, path: {{ include "quorate.certificateKind" $ }}-{{ . }}.key}
{{- end }}
{{- else if .isCore }}
- secret: {name: {{ include "quorate.secret" (list .root $tls.coreSecret "tls") }}}
{{- else }}
- secret: {name: {{ include "quorate.secret" (list .root $tls.dataSecret "data-tls") }}}
{{- end }}
{{- end }}
