{{/* Is "true" if this entry of allowUnsafe is set. Values that are reused from 0.6.0 have none. Takes root and name. */}}
{{- define "tailwater.allows" -}}
{{- if get (default dict (get .root.Values "allowUnsafe")) .name }}true{{ end }}
{{- end }}

{{/* Is "true" for a store that anybody may use. */}}
{{- define "tailwater.isOpen" -}}
{{- if not .Values.tls.enabled }}{{ include "tailwater.allows" (dict "root" . "name" "openStore") }}{{ end }}
{{- end }}

{{/* Is "true" if cert-manager makes the certificates. */}}
{{- define "tailwater.usesCertManager" -}}
{{- $tls := .Values.tls }}
{{- if and $tls.enabled (or $tls.certManager.enabled (not (values $tls.secrets | compact))) }}true{{ end }}
{{- end }}

{{/* Takes root; the Secret of one side: server, peer or client. */}}
{{- define "tailwater.tlsSecret" -}}
{{- $own := get .root.Values.tls.secrets .side }}
{{- if $own }}{{ $own }}{{ else if include "tailwater.usesCertManager" .root }}{{ include "tailwater.fullname" .root }}-{{ .side }}{{ else }}
{{- fail (printf "tls.secrets.%s is missing: name all three Secrets, or set tls.certManager.enabled" .side) }}{{ end }}
{{- end }}

{{/* Is "true" if one authority is known to sign for both clients and nodes. */}}
{{- define "tailwater.sharesAuthority" -}}
{{- $auto := .Values.tls.certManager }}
{{- $secrets := .Values.tls.secrets }}
{{- if include "tailwater.usesCertManager" . }}
{{- if and $auto.issuerRef.name (deepEqual $auto.issuerRef $auto.peerIssuerRef) }}true{{ end }}
{{- else if .Values.tls.enabled }}
{{- $ofClients := dig "data" "ca.crt" $secrets.server (lookup "v1" "Secret" .Release.Namespace $secrets.server) }}
{{- $ofNodes := dig "data" "ca.crt" $secrets.peer (lookup "v1" "Secret" .Release.Namespace $secrets.peer) }}
{{- if eq $ofClients $ofNodes }}true{{ end }}
{{- end }}
{{- end }}

{{/* The names that only the peer certificates of this release and of the other cells have. */}}
{{- define "tailwater.peerNames" -}}
{{- if and .Values.cell.releases .Values.fullnameOverride }}
{{- fail "one authority signs for clients and nodes, and with fullnameOverride the chart can't name the nodes of other cells: give the nodes an authority of their own, or put --peer-cert-allowed-cn into members.extraArgs and relay.extraArgs of all cells" }}
{{- end }}
{{- $names := list }}
{{- range append .Values.cell.releases .Release.Name | uniq }}
{{- $set := include "tailwater.fullname" (dict "Chart" $.Chart "Release" (dict "Name" .) "Values" $.Values) }}
{{- $names = append $names (printf "%s-0.%s-peers.%s" $set $set (include "tailwater.domain" $)) }}
{{- end }}
{{- join "," $names }}
{{- end }}

{{/* The variables that say whom a node lets in, and what it may leave open. Takes root, component and pod. */}}
{{- define "tailwater.accessEnv" -}}
{{- $allowed := list }}
{{- if has .component (list "member" "relay") }}
{{- /* Without either variable, `auth enable` would shut out the fanouts. */}}
{{- if include "tailwater.isOpen" .root }}{{ $allowed = append $allowed "open-peers" }}{{ end }}
{{- $hasOwnNames := regexMatch "(?i)peer.cert.allowed" (toJson (list .pod.extraArgs .pod.extraEnv)) }}
{{- if and (not $hasOwnNames) (include "tailwater.sharesAuthority" .root) }}
- {name: TAILWATER_PEER_CERT_ALLOWED_HOSTNAME, value: {{ include "tailwater.peerNames" .root | quote }}}
{{- end }}
{{- end }}
{{- if and (include "tailwater.archives" .) (include "tailwater.allows" (dict "root" .root "name" "plainArchive")) }}
{{- $allowed = append $allowed "plain-archive" }}
{{- end }}
{{- $values := .root.Values }}
{{- $restores := and (eq .component "member") $values.archive.restore }}
{{- if and $restores (include "tailwater.allows" (dict "root" .root "name" "otherArchive")) }}
{{- $allowed = append $allowed "other-archive" }}
{{- end }}
{{- if and $restores (include "tailwater.allows" (dict "root" .root "name" "incompleteArchive")) }}
{{- $allowed = append $allowed "incomplete-archive" }}
{{- end }}
{{- $mayFound := and $restores (include "tailwater.allows" (dict "root" .root "name" "emptyArchive")) }}
{{- /* A member without a volume comes back empty whenever its pod is replaced. */}}
{{- $mayFollow := and (not (has .component (list "member" "gateway"))) (not $values.members.persistence.enabled) }}
{{- if or $mayFound $mayFollow }}{{ $allowed = append $allowed "empty-cluster" }}{{ end }}
{{- with $allowed }}
- {name: TAILWATER_ALLOW_UNSAFE, value: {{ join "," . | quote }}}
{{- end }}
{{- end }}
