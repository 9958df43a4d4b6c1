{{- /* Makes no object. It refuses values that leave the keys open without saying so, or with which nodes can't meet. */}}
{{- $tls := .Values.tls }}
{{- /* TLS is never the default: tools that only render the chart can't tell an install from the upgrade of a plain store. */}}
{{- if not (or $tls.enabled (include "tailwater.isOpen" .)) }}
{{- fail `choose who may use the store.
  --set tls.enabled=true            Only clients with a certificate. cert-manager makes the certificates, unless you name tls.secrets.
  --set allowUnsafe.openStore=true  Every pod may read and change all keys. A release that runs without TLS needs this one.
See "Install" in docs/operating/kubernetes.md` }}
{{- end }}

{{- $name := include "tailwater.fullname" . }}
{{- $live := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $urls := dig "data" "MEMBER_URLS" "" (lookup "v1" "ConfigMap" .Release.Namespace (printf "%s-members" $name)) }}
{{- $serves := and (dig "status" "readyReplicas" 0 $live) (not (.Values.recovery).mode) }}
{{- if and $serves (contains "," $urls) (ne (hasPrefix "https:" $urls) $tls.enabled) }}
{{- fail `tls.enabled can't change while members run, because they know each other by their URLs. See "An open store" in docs/operating/kubernetes.md` }}
{{- end }}

{{- if include "tailwater.usesCertManager" . }}
{{- /* Without a cluster to ask, Helm lists no kinds. */}}
{{- $apis := .Capabilities.APIVersions }}
{{- if and (not $tls.certManager.enabled) ($apis.Has "apps/v1/Deployment") (not ($apis.Has "cert-manager.io/v1")) }}
{{- fail `tls.enabled needs certificates: install cert-manager, or name tls.secrets. See "Your own certificates" in docs/operating/kubernetes.md` }}
{{- end }}
{{- if and .Values.cell.home (not $tls.certManager.issuerRef.name) }}
{{- fail "a cell must trust the home: set tls.certManager.issuerRef and peerIssuerRef to the home's issuers" }}
{{- end }}
{{- end }}

{{- $archive := .Values.archive }}
{{- $isBucket := and $archive.url (not (hasPrefix "file:" $archive.url)) }}
{{- if and $isBucket (not $archive.keySecret) (not (include "tailwater.allows" (dict "root" . "name" "plainArchive"))) }}
{{- /* An archive that the members keep without a key already goes on. */}}
{{- $before := dig "spec" "template" "spec" "containers" (list dict) $live | first | dig "args" list }}
{{- $flag := include "tailwater.archiveArgs" (dict "root" . "component" "member") | fromYamlArray | first }}
{{- if or (not (has $flag $before)) (contains "--archive-key-file" (toJson $before)) }}
{{- fail "archive.url needs archive.keySecret, a Secret whose entry `key` is from `openssl rand -hex 32`. If everyone who can read the bucket may read all values, set allowUnsafe.plainArchive=true" }}
{{- end }}
{{- end }}
