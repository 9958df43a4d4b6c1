{{- $root := . }}
{{- $name := include "tailwater.fullname" . }}
{{- $labels := include "tailwater.labels" (dict "root" . "component" "monitoring") }}
{{- with .Values.monitoring.serviceMonitor }}
{{- if .enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  labels:
    {{- $labels | nindent 4 }}
    {{- with .labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  # Members and fanouts are jobs of their own: some names mean different things on them.
  jobLabel: tailwater/job
  selector:
    matchLabels:
      app.kubernetes.io/instance: {{ $root.Release.Name }}
    matchExpressions:
    - {key: tailwater/job, operator: Exists}
  endpoints:
  - port: metrics
    interval: {{ .interval }}
{{- end }}
{{- end }}
{{- with .Values.monitoring.prometheusRule }}
{{- if .enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  labels:
    {{- $labels | nindent 4 }}
    {{- with .labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- $rules := $root.Files.Get "files/rules/tailwater.yaml" }}
  {{- if $root.Values.cell.releases }}
  {{- /* Among several cells, each write takes up to 64 revisions. */}}
  {{- $rules = print ($rules | replace "fanouts\"} > 1000\n" "fanouts\"} > 64000\n") ($root.Files.Get "files/rules/cells.yaml") }}
  {{- end }}
  {{- range $job := list "members" "fanouts" }}
  {{- $rules = $rules | replace (printf `job="tailwater-%s"` $job) (printf `job="%s-%s",namespace="%s"` $name $job $root.Release.Namespace) }}
  {{- end }}
  {{- with .runbookUrl }}
  {{- $rules = $rules | replace `"docs/operating/runbook.md#` (quote (print . "#") | trimSuffix `"`) }}
  {{- end }}
  {{- $rules | nindent 2 }}
{{- end }}
{{- end }}
{{- with .Values.monitoring.dashboards }}
{{- if .enabled }}
{{- range $path, $_ := $root.Files.Glob "files/dashboards/*.json" }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-{{ base $path | trimSuffix ".json" }}
  labels:
    {{- $labels | nindent 4 }}
    {{- with $root.Values.monitoring.dashboards.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
  {{- with $root.Values.monitoring.dashboards.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
data:
  {{ base $path }}: |-
    {{- $root.Files.Get $path | nindent 4 }}
{{- end }}
{{- end }}
{{- end }}
