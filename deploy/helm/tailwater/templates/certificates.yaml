{{- $auto := .Values.tls.certManager }}
{{- if include "tailwater.usesCertManager" . }}
{{- $root := . }}
{{- $name := include "tailwater.fullname" . }}
{{- $domain := include "tailwater.domain" . }}
{{- $labels := include "tailwater.labels" (dict "root" . "component" "tls") }}
{{- $tiers := (include "tailwater.tiers" . | fromJson).tiers }}
{{- $issuers := dict "client" $auto.issuerRef "peer" $auto.peerIssuerRef }}
{{- if not $auto.issuerRef.name }}
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-root
  labels: {{- $labels | nindent 4 }}
spec:
  selfSigned: {}
{{- range $side := list "client" "peer" }}
{{- $_ := set $issuers $side (dict "name" (printf "%s-%s-ca" $name $side) "kind" "Issuer" "group" "cert-manager.io") }}
---
# {{ ternary "Who may be a client." "Who may be a node: it signs for nobody else." (eq $side "client") }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-{{ $side }}-ca
  labels: {{- $labels | nindent 4 }}
spec:
  isCA: true
  commonName: {{ $name }}-{{ $side }}-ca
  secretName: {{ $name }}-{{ $side }}-ca
  duration: 87600h
  privateKey: {algorithm: ECDSA, size: 256}
  issuerRef: {name: {{ $name }}-root, kind: Issuer, group: cert-manager.io}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-{{ $side }}-ca
  labels: {{- $labels | nindent 4 }}
spec:
  ca: {secretName: {{ $name }}-{{ $side }}-ca}
{{- end }}
{{- else if not $auto.peerIssuerRef.name }}
{{- fail "tls.certManager.peerIssuerRef.name is needed beside issuerRef.name: whoever has a certificate of that authority may be a node" }}
{{- end }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-server
  labels: {{- $labels | nindent 4 }}
spec:
  secretName: {{ include "tailwater.tlsSecret" (dict "root" . "side" "server") }}
  commonName: {{ $name }}-server
  dnsNames:
  - localhost
  {{- $services := list $name }}
  {{- range $tiers }}{{ $services = append $services (printf "%s-%s" $name .component) }}{{ end }}
  {{- range $services }}
  - {{ . }}
  - {{ . }}.{{ $root.Release.Namespace }}
  - {{ . }}.{{ $root.Release.Namespace }}.svc
  - {{ . }}.{{ $domain }}
  - "*.{{ . }}-peers.{{ $domain }}"
  {{- end }}
  {{- range $auto.extraDNSNames }}
  - {{ . | quote }}
  {{- end }}
  ipAddresses:
  - 127.0.0.1
  - "::1"
  {{- range $auto.extraIPAddresses }}
  - {{ . | quote }}
  {{- end }}
  # Nodes show it to each other, too, when they send calls on.
  usages: [server auth, client auth]
  duration: {{ $auto.duration }}
  renewBefore: {{ $auto.renewBefore }}
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  issuerRef: {{- toYaml $issuers.client | nindent 4 }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-peer
  labels: {{- $labels | nindent 4 }}
spec:
  secretName: {{ include "tailwater.tlsSecret" (dict "root" . "side" "peer") }}
  commonName: {{ $name }}-peer
  dnsNames:
  - "*.{{ $name }}-peers.{{ $domain }}"
  {{- if .Values.relay.enabled }}
  - "*.{{ $name }}-relay-peers.{{ $domain }}"
  {{- end }}
  usages: [server auth, client auth]
  duration: {{ $auto.duration }}
  renewBefore: {{ $auto.renewBefore }}
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  issuerRef: {{- toYaml $issuers.peer | nindent 4 }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-client
  labels: {{- $labels | nindent 4 }}
spec:
  secretName: {{ include "tailwater.tlsSecret" (dict "root" . "side" "client") }}
  commonName: {{ $name }}-client
  usages: [client auth]
  duration: {{ $auto.duration }}
  renewBefore: {{ $auto.renewBefore }}
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  issuerRef: {{- toYaml $issuers.client | nindent 4 }}
{{- end }}
