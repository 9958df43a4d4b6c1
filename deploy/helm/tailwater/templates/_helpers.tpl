{{/* Names. Pods, Services and Secrets are named after this, so it is short. */}}
{{- define "tailwater.fullname" -}}
{{- $name := default .Chart.Name .Values.nameOverride }}
{{- $whole := ternary .Release.Name (printf "%s-%s" .Release.Name $name) (contains $name .Release.Name) }}
{{- default $whole .Values.fullnameOverride | trunc 40 | trimSuffix "-" }}
{{- end }}

{{- define "tailwater.serviceAccountName" -}}
{{- default (ternary (include "tailwater.fullname" .) "default" .Values.serviceAccount.create) .Values.serviceAccount.name }}
{{- end }}

{{/* Takes root and component. */}}
{{- define "tailwater.selector" -}}
app.kubernetes.io/name: {{ default .root.Chart.Name .root.Values.nameOverride }}
app.kubernetes.io/instance: {{ .root.Release.Name }}
app.kubernetes.io/component: {{ .component }}
{{- end }}

{{/* Takes root and component. */}}
{{- define "tailwater.labels" -}}
{{ include "tailwater.selector" . }}
app.kubernetes.io/version: {{ .root.Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .root.Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .root.Chart.Name .root.Chart.Version | replace "+" "_" }}
{{- end }}

{{- define "tailwater.image" -}}
{{- $image := .Values.image }}
{{- if $image.digest }}{{ $image.repository }}@{{ $image.digest }}{{ else }}{{ $image.repository }}:{{ default .Chart.AppVersion $image.tag }}{{ end }}
{{- end }}

{{- define "tailwater.scheme" -}}
{{ ternary "https" "http" .Values.tls.enabled }}
{{- end }}

{{/* What follows a Service's name. */}}
{{- define "tailwater.domain" -}}
{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* Takes root, set (the StatefulSet), replicas, port, and named: whether names stand before the URLs. */}}
{{- define "tailwater.podURLs" -}}
{{- $urls := list }}
{{- range $i := until (int .replicas) }}
{{- $url := printf "%s://%s-%d.%s-peers.%s:%d" (include "tailwater.scheme" $.root) $.set $i $.set (include "tailwater.domain" $.root) (int $.port) }}
{{- $urls = append $urls (ternary (printf "%s-%d=%s" $.set $i $url) $url (get $ "named" | default false)) }}
{{- end }}
{{- join "," $urls }}
{{- end }}

{{/* Where clients connect: the gateways or the fanouts, if there are any. */}}
{{- define "tailwater.clientService" -}}
{{- $name := include "tailwater.fullname" . }}
{{- if .Values.gateway.enabled }}{{ $name }}-gateway{{ else if .Values.fanout.enabled }}{{ $name }}-fanout{{ else if eq .Values.members.roles "all" }}{{ $name }}{{ else if .Values.relay.enabled }}{{ $name }}-relay{{ else }}
{{- fail "members.roles=consensus serves no clients: enable fanout or relay" }}{{ end }}
{{- end }}

{{- define "tailwater.clientURL" -}}
{{ include "tailwater.scheme" . }}://{{ include "tailwater.clientService" . }}.{{ include "tailwater.domain" . }}:2379
{{- end }}

{{/* How clients reach a Service. Takes its values. Headless ones keep one family, so that each pod is scraped once. */}}
{{- define "tailwater.serviceKind" -}}
type: {{ .type }}
{{- with get . "ipFamilyPolicy" }}
ipFamilyPolicy: {{ . }}
{{- end }}
{{- with get . "ipFamilies" }}
ipFamilies: {{ toJson . }}
{{- end }}
{{- end }}

{{/* The tiers below the members, each with all of its values. */}}
{{- define "tailwater.tiers" -}}
{{- $tiers := list }}
{{- if .Values.relay.enabled }}
{{- $own := dict "component" "relay" "kind" "StatefulSet" "autoscaling" (dict "enabled" false) "prefixes" list }}
{{- $tiers = append $tiers (mergeOverwrite (deepCopy .Values.fanout) (deepCopy .Values.relay) $own) }}
{{- end }}
{{- if .Values.fanout.enabled }}
{{- $tiers = append $tiers (mergeOverwrite (deepCopy .Values.fanout) (dict "component" "fanout" "prefixes" list)) }}
{{- end }}
{{- range .Values.scopedFanouts }}
{{- $tier := mergeOverwrite (deepCopy $.Values.fanout) (deepCopy .) (dict "component" (printf "fanout-%s" .name)) }}
{{- $tiers = append $tiers $tier }}
{{- end }}
{{- if .Values.gateway.enabled }}
{{- if and (not $tiers) (ne .Values.members.roles "all") }}
{{- fail "members.roles=consensus serves no gateways: enable fanout or relay" }}
{{- end }}
{{- $own := dict "component" "gateway" "autoscaling" (dict "enabled" false) "prefixes" list }}
{{- $tiers = append $tiers (mergeOverwrite (deepCopy .Values.fanout) (deepCopy .Values.gateway) $own) }}
{{- end }}
{{- dict "tiers" $tiers | toJson }}
{{- end }}

{{/* What a tier follows: the relays, then the members. Takes root and tier. */}}
{{- define "tailwater.upstream" -}}
{{- $name := include "tailwater.fullname" .root }}
{{- if and .root.Values.relay.enabled (ne .tier.component "relay") }}
{{- $relays := include "tailwater.podURLs" (dict "root" .root "set" (printf "%s-relay" $name) "replicas" .root.Values.relay.replicas "port" 2380) }}
{{- $relays }},
{{- end -}}
$(MEMBER_URLS)
{{- end }}

{{/* The most fanouts that the values ask for, without relays and gateways. */}}
{{- define "tailwater.fanoutsMax" -}}
{{- $count := 0 }}
{{- range (include "tailwater.tiers" . | fromJson).tiers }}
{{- if hasPrefix "fanout" .component }}
{{- $count = add $count (int (ternary .autoscaling.maxReplicas .replicas .autoscaling.enabled)) }}
{{- end }}
{{- end }}
{{- $count }}
{{- end }}

{{/* --initial-cluster-state. A release that has run must never found a second cluster because its volumes are gone. */}}
{{- define "tailwater.clusterState" -}}
{{- $name := include "tailwater.fullname" . }}
{{- $before := dig "data" "TAILWATER_INITIAL_CLUSTER_STATE" "" (lookup "v1" "ConfigMap" .Release.Namespace (printf "%s-members" $name)) }}
{{- $ready := dig "status" "readyReplicas" 0 (lookup "apps/v1" "StatefulSet" .Release.Namespace $name) }}
{{- /* An upgrade may repair an installation that has never started. */}}
{{- $isNew := or .Release.IsInstall (not .Values.members.persistence.enabled) (and (eq $before "new") (not $ready) (not (.Values.recovery).mode)) }}
{{- default (ternary "new" "existing" $isNew) .Values.members.clusterState }}
{{- end }}

{{/* The names by which fanouts are verified, because no certificate names a pod's address. */}}
{{- define "tailwater.serverNames" -}}
{{- $services := list (include "tailwater.clientService" .) }}
{{- range .Values.cell.releases }}
{{- $other := dict "Chart" $.Chart "Release" (dict "Name" .) "Values" (dict "nameOverride" $.Values.nameOverride "fullnameOverride" "") }}
{{- $services = append $services (printf "%s-fanout" (include "tailwater.fullname" $other)) }}
{{- end }}
{{- $names := default list .Values.tls.extraServerNames }}
{{- range $services }}{{ $names = append $names (printf "%s.%s" . (include "tailwater.domain" $)) }}{{ end }}
{{- uniq $names | join "," }}
{{- end }}

{{- define "tailwater.dataDir" -}}
/var/lib/tailwater/{{ default "data" .Values.members.directory }}
{{- end }}
