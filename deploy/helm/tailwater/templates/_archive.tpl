{{/* Is "true" for the nodes that may write the archive: members, and the first tier with all keys. Takes root and component. */}}
{{- define "tailwater.archives" -}}
{{- $tier := ternary "relay" "fanout" .root.Values.relay.enabled }}
{{- if and .root.Values.archive.url (has .component (list "member" $tier)) }}true{{ end }}
{{- end }}

{{/* Takes root and component. */}}
{{- define "tailwater.archiveArgs" -}}
{{- if include "tailwater.archives" . }}
{{- $archive := .root.Values.archive }}
- {{ printf "--archive=%s" $archive.url | quote }}
- --archive-retention={{ $archive.retention }}
- --archive-retention-bytes={{ int64 $archive.retentionBytes }}
{{- with $archive.endpoint }}
- {{ printf "--archive-endpoint=%s" . | quote }}
{{- end }}
{{- if $archive.keySecret }}
- --archive-key-file=/etc/tailwater/archive/key
{{- end }}
{{- if and $archive.restore (eq .component "member") }}
- --restore-from-archive
{{- end }}
{{- end }}
{{- end }}

{{/* Takes root and component. */}}
{{- define "tailwater.archiveEnv" -}}
{{- if include "tailwater.archives" . }}
- {name: AWS_REGION, value: {{ .root.Values.archive.region | quote }}}
{{- end }}
{{- end }}

{{/* Takes root and component. */}}
{{- define "tailwater.archiveEnvFrom" -}}
{{- if and (include "tailwater.archives" .) .root.Values.archive.credentialsSecret }}
- secretRef: {name: {{ .root.Values.archive.credentialsSecret | quote }}}
{{- end }}
{{- end }}
