{{/*
Helm 4 refuses to change a field that `kubectl scale` or an autoscaler has set, but may apply the value that is there. So in
that case a hook scales. Its account may do only that, and only during the upgrade. Takes root, live, replicas,
and late if it must run after the upgrade.
*/}}
{{- define "tailwater.scaleHook" -}}
{{- $isScaled := false }}
{{- range dig "metadata" "managedFields" list .live }}
{{- $isScaled = or $isScaled (and (ne .manager "helm") (hasKey (dig "fieldsV1" "f:spec" dict .) "f:replicas")) }}
{{- end }}
{{- if and $isScaled (ne (int .replicas) (int .live.spec.replicas)) (not (hasPrefix "v3" .root.Capabilities.HelmVersion.Version)) }}
{{- $name := printf "%s-scale-%s" (include "tailwater.fullname" .root) (sha1sum .live.metadata.name | trunc 6) }}
{{- $resource := printf "%ss" (lower .live.kind) }}
{{- $labels := include "tailwater.labels" (dict "root" .root "component" "scale") | fromYaml }}
{{- $hook := dict "helm.sh/hook" (ternary "pre-upgrade" "post-upgrade" (empty (get . "late"))) "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- $metadata := dict "name" $name "labels" $labels "annotations" $hook | toJson }}
---
apiVersion: v1
kind: ServiceAccount
metadata: {{ $metadata }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{ $metadata }}
rules:
- {apiGroups: [apps], resources: [{{ $resource }}/scale], resourceNames: [{{ .live.metadata.name }}], verbs: [patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{ $metadata }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects: [{kind: ServiceAccount, name: {{ $name }}}]
---
apiVersion: batch/v1
kind: Job
metadata: {{ dict "name" $name "labels" $labels "annotations" (set $hook "helm.sh/hook-weight" "1") | toJson }}
spec:
  backoffLimit: 2
  template:
    metadata: {labels: {{ toJson $labels }}}
    spec:
      {{- include "tailwater.podSecurity" (dict "root" .root "account" $name) | nindent 6 }}
      restartPolicy: Never
      containers:
      - name: scale
        image: {{ include "tailwater.image" .root }}
        imagePullPolicy: {{ .root.Values.image.pullPolicy }}
        args: [chart-scale, /apis/apps/v1/namespaces/{{ .root.Release.Namespace }}/{{ $resource }}/{{ .live.metadata.name }}/scale, "{{ int .replicas }}"]
        securityContext: {{- include "tailwater.containerSecurity" .root | nindent 10 }}
        resources: {{ toJson .root.Values.snapshot.resources }}
{{- end }}
{{- end }}
