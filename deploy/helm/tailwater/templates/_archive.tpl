{{/* Is "true" for the nodes that may write the archive: members, and the first tier with all keys. Takes root and component. */}}
{{- define "tailwater.archives" -}}
{{- $tier := ternary "relay" "fanout" .root.Values.relay.enabled }}
{{- if and .root.Values.archive.url (has .component (list "member" $tier)) }}true{{ end }}
{{- end }}

{{/* Takes root and component. */}}
{{- define "tailwater.archiveArgs" -}}
{{- if include "tailwater.archives" . }}
{{- $archive := .root.Values.archive }}
{{- if .root.Values.cell.home }}
- {{ printf "--archive=%s/cells/%s" (trimSuffix "/" $archive.url) .root.Release.Name | quote }}
{{- else }}
- {{ printf "--archive=%s" $archive.url | quote }}
{{- end }}
{{- with $archive.retention }}
- --archive-retention={{ . }}
{{- end }}
{{- if ne (toString $archive.retentionBytes) "" }}
- --archive-retention-bytes={{ int64 $archive.retentionBytes }}
{{- end }}
{{- with $archive.endpoint }}
- {{ printf "--archive-endpoint=%s" . | quote }}
{{- end }}
{{- with $archive.interval }}
- --archive-interval={{ . }}
{{- end }}
{{- if eq (toString $archive.credentials) "instance" }}
- --archive-credentials=instance
{{- end }}
{{- if $archive.caSecret }}
- --archive-ca-file=/etc/tailwater/archive-ca/ca.crt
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
{{- $archive := .root.Values.archive }}
- {name: AWS_REGION, value: {{ $archive.region | quote }}}
{{- range $name, $value := dict "AZURE_STORAGE_ACCOUNT" $archive.storageAccount "HTTPS_PROXY" $archive.proxy "HTTP_PROXY" $archive.proxy "NO_PROXY" $archive.noProxy }}
{{- if $value }}
- {name: {{ $name }}, value: {{ $value | quote }}}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{/* Takes root and component. */}}
{{- define "tailwater.archiveLabels" -}}
{{- if include "tailwater.archives" . }}{{ toYaml (default dict .root.Values.archive.podLabels) }}{{ end }}
{{- end }}

{{/* Takes root and component. */}}
{{- define "tailwater.archiveEnvFrom" -}}
{{- if and (include "tailwater.archives" .) .root.Values.archive.credentialsSecret }}
- secretRef: {name: {{ .root.Values.archive.credentialsSecret | quote }}}
{{- end }}
{{- end }}
