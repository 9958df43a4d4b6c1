{{/*
Fails where a new template would stop a member while another is down. With podManagementPolicy: Parallel, the controller
waits only for pods with a higher number than the one that it replaces. Takes root, live (the StatefulSet) and pod.
*/}}
{{- define "tailwater.checkRollout" -}}
{{- $release := .root.Release }}
{{- $isForced := eq (int (get .root.Values.members "forceRevision")) (int $release.Revision) }}
{{- $isNew := ne (dig "metadata" "annotations" "tailwater/template" "" .live) (include "tailwater.templateHash" .pod) }}
{{- if and $isNew (not $isForced) }}
{{- $count := int .live.spec.replicas }}
{{- $down := list }}
{{- range $i := until $count }}
{{- $name := printf "%s-%d" $.live.metadata.name $i }}
{{- if not (include "tailwater.isReady" (lookup "v1" "Pod" $release.Namespace $name)) }}{{ $down = append $down $name }}{{ end }}
{{- end }}
{{- /* A bad template stops at the last member. That one is also the first to get the next template, so no other stops. */}}
{{- $isRolling := ne (dig "status" "currentRevision" "" .live) (dig "status" "updateRevision" "" .live) }}
{{- $isRepair := and $isRolling (eq (join "," $down) (printf "%s-%d" .live.metadata.name (sub $count 1))) }}
{{- /* If none is ready, there is no majority to lose. */}}
{{- if and $down (lt (len $down) $count) (not $isRepair) }}
{{- fail (printf "this upgrade would restart the members while %s %s not ready, which can leave no majority: repair that first, or add --set members.forceRevision=%d to upgrade anyway" (join " and " $down) (ternary "is" "are" (eq (len $down) 1)) (int $release.Revision)) }}
{{- end }}
{{- end }}
{{- end }}

{{/* Is "true" for a pod that is ready and not about to end. */}}
{{- define "tailwater.isReady" -}}
{{- if not (dig "metadata" "deletionTimestamp" "" .) }}
{{- range dig "status" "conditions" list . }}{{ if and (eq .type "Ready") (eq .status "True") }}true{{ end }}{{ end }}
{{- end }}
{{- end }}

{{/* Takes a template as text. Comments and layout don't count. */}}
{{- define "tailwater.templateHash" -}}
{{ fromYaml . | toJson | sha256sum | trunc 16 }}
{{- end }}
