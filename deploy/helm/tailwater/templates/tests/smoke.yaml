{{- $of := dict "root" . "component" "test" }}
# Checks that every node is ready, and reads the whole store as a snapshot: names, ports, certificates and a leader are all needed for it.
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "tailwater.fullname" . }}-test
  labels: {{- include "tailwater.labels" $of | nindent 4 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  {{- include "tailwater.podSecurity" $of | nindent 2 }}
  restartPolicy: Never
  initContainers:
  - name: status
    image: {{ include "tailwater.image" . }}
    imagePullPolicy: {{ .Values.image.pullPolicy }}
    args:
    - status
    {{- /* Members without clients answer only on their peer port, which this pod may be unable to use. */}}
    {{- if or (eq .Values.members.roles "all") (not (or .Values.tls.enabled .Values.networkPolicy.enabled)) }}
    - --wait=30s
    {{- end }}
    - --endpoints={{ include "tailwater.clientURL" . }}
    {{- include "tailwater.clientTLSArgs" $of | nindent 4 }}
    securityContext: {{- include "tailwater.containerSecurity" . | nindent 6 }}
    {{- with include "tailwater.clientTLSMount" $of }}
    volumeMounts: {{- . | nindent 4 }}
    {{- end }}
  - name: save
    image: {{ include "tailwater.image" . }}
    imagePullPolicy: {{ .Values.image.pullPolicy }}
    args:
    - snapshot
    - save
    - /snapshots/test.db
    - --endpoints={{ include "tailwater.clientURL" . }}
    {{- include "tailwater.clientTLSArgs" $of | nindent 4 }}
    securityContext: {{- include "tailwater.containerSecurity" . | nindent 6 }}
    volumeMounts:
    - {name: snapshots, mountPath: /snapshots}
    {{- include "tailwater.clientTLSMount" $of | nindent 4 }}
  containers:
  - name: verify
    image: {{ include "tailwater.image" . }}
    imagePullPolicy: {{ .Values.image.pullPolicy }}
    args: [snapshot, status, /snapshots/test.db]
    securityContext: {{- include "tailwater.containerSecurity" . | nindent 6 }}
    volumeMounts:
    - {name: snapshots, mountPath: /snapshots}
  volumes:
  - {name: snapshots, emptyDir: {}}
  {{- include "tailwater.clientTLSVolume" $of | nindent 2 }}
