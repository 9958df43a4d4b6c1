{{- $cell := .Values.cell }}
{{- if (.Values.recovery).mode }}
{{- else if $cell.home }}
{{- if not (has .Release.Name $cell.releases) }}
{{- fail "cell.home needs this release in cell.releases" }}
{{- end }}
{{- $scheme := printf "%s://" (include "tailwater.scheme" .) }}
{{- $home := print $scheme (trimPrefix $scheme $cell.home) }}
{{- if contains "://" (trimPrefix $scheme $home) }}
{{- fail (printf "cell.home must begin with %s or have no scheme, because all cells need the same tls.enabled" $scheme) }}
{{- end }}
{{- $of := dict "root" . "component" "cell" }}
# Adds this release to the home's table of cells. The commands are safe to repeat.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "tailwater.fullname" . }}-cell
  labels: {{- include "tailwater.labels" $of | nindent 4 }}
  annotations:
    helm.sh/hook: post-install,post-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  # The first attempts fail while the members start.
  backoffLimit: 10
  template:
    metadata:
      labels: {{- include "tailwater.labels" $of | nindent 8 }}
    spec:
      {{- include "tailwater.podSecurity" $of | nindent 6 }}
      restartPolicy: OnFailure
      initContainers:
      - name: init
        {{- include "tailwater.cellContainer" . | nindent 8 }}
        args:
        - cells
        - init
        - {{ printf "--endpoints=%s" $home | quote }}
        {{- include "tailwater.clientTLSArgs" $of | nindent 8 }}
      {{- /* Only at the install, because the weaker order raises the format level, and so prevents a rollback. */}}
      {{- if and $cell.order .Release.IsInstall }}
      - name: order
        {{- include "tailwater.cellContainer" . | nindent 8 }}
        args:
        - cells
        - order
        - {{ $cell.order }}
        - {{ printf "--endpoints=%s" $home | quote }}
        {{- include "tailwater.clientTLSArgs" $of | nindent 8 }}
      {{- end }}
      containers:
      - name: add
        {{- include "tailwater.cellContainer" . | nindent 8 }}
        args:
        - cells
        - add
        - {{ printf "--endpoints=%s" $home | quote }}
        - {{ .Release.Name | quote }}
        - --cell={{ include "tailwater.clientURL" . }}
        {{- /* Kubernetes would take $(NAME) in a key for a variable. */}}
        {{- range $cell.prefixes }}
        - {{ printf "--prefix=%s" . | replace "$" "$$" | quote }}
        {{- end }}
        {{- range $cell.ranges }}
        - --range
        - {{ .from | replace "$" "$$" | quote }}
        - {{ .to | replace "$" "$$" | quote }}
        {{- end }}
        {{- include "tailwater.clientTLSArgs" $of | nindent 8 }}
      {{- with include "tailwater.clientTLSVolume" $of }}
      volumes: {{- . | nindent 6 }}
      {{- end }}
{{- else if or $cell.prefixes $cell.ranges }}
{{- fail "cell.prefixes and cell.ranges need cell.home; the home itself holds all other keys" }}
{{- else if $cell.order }}
{{- fail "cell.order needs cell.home; set it in the releases of the other cells" }}
{{- end }}
{{- define "tailwater.cellContainer" -}}
image: {{ include "tailwater.image" . }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext: {{- include "tailwater.containerSecurity" . | nindent 2 }}
{{- with include "tailwater.clientTLSMount" (dict "root" .) }}
volumeMounts: {{- . | nindent 0 }}
{{- end }}
{{- end }}
