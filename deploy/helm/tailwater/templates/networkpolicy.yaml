{{- if .Values.networkPolicy.enabled }}
{{- $name := include "tailwater.fullname" . }}
{{- $own := dict "app.kubernetes.io/name" (default .Chart.Name .Values.nameOverride) "app.kubernetes.io/instance" .Release.Name }}
{{- $nodes := list (dict "key" "app.kubernetes.io/instance" "operator" "In" "values" .Values.cell.releases) }}
{{- $app := omit $own "app.kubernetes.io/instance" }}
# Who may come in. Nodes reach each other; peer URLs are for nodes alone.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  labels: {{- include "tailwater.labels" (dict "root" . "component" "network") | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- toYaml $own | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
  - ports:
    - {port: 2379}
    {{- with .Values.networkPolicy.clients }}
    from:
    - podSelector:
        matchLabels: {{- toYaml $own | nindent 10 }}
    {{- if $.Values.cell.releases }}
    - podSelector:
        matchLabels: {{- toYaml $app | nindent 10 }}
        matchExpressions: {{- toYaml $nodes | nindent 8 }}
    {{- end }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
  - ports:
    - {port: 2380}
    from:
    - podSelector:
        matchLabels: {{- toYaml (ternary $own $app (empty .Values.cell.releases)) | nindent 10 }}
        matchExpressions:
        - {key: app.kubernetes.io/component, operator: NotIn, values: [cell, restore, scale, snapshot, test]}
        {{- if .Values.cell.releases }}
        {{- toYaml $nodes | nindent 8 }}
        {{- end }}
  - ports:
    - {port: 2381}
    {{- with .Values.networkPolicy.monitoring }}
    from: {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end }}
