{{- if .Values.snapshot.enabled }}
{{- $snapshot := .Values.snapshot }}
{{- $name := printf "%s-snapshot" (include "tailwater.fullname" .) }}
{{- $of := dict "root" . "component" "snapshot" }}
{{- $after := or $snapshot.extraContainers (int $snapshot.keepDays) }}
{{- if not $snapshot.persistence.existingClaim }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}
  labels: {{- include "tailwater.labels" $of | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep}
spec:
  accessModes: [ReadWriteOnce]
  {{- if and (hasKey $snapshot.persistence "storageClass") (not (kindIs "invalid" $snapshot.persistence.storageClass)) }}
  storageClassName: {{ $snapshot.persistence.storageClass | quote }}
  {{- end }}
  resources: {requests: {storage: {{ $snapshot.persistence.size }}}}
---
{{- if ne (dig "status" "phase" "" (lookup "v1" "PersistentVolumeClaim" .Release.Namespace $name)) "Bound" }}
{{- $pod := include "tailwater.claimPod" . }}
# Most storage classes bind a claim only for a pod, and `helm --wait` waits for that. A Job can't change, hence the hash.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-claim-{{ sha1sum $pod | trunc 6 }}
  labels: {{- include "tailwater.labels" $of | nindent 4 }}
spec:
  template: {{- $pod | nindent 4 }}
---
{{- end }}
{{- end }}
{{- if $snapshot.shell }}
# For `kubectl cp`, which needs tar.
apiVersion: v1
kind: Pod
metadata:
  name: {{ $name }}-shell
  labels: {{- include "tailwater.labels" $of | nindent 4 }}
spec:
  {{- include "tailwater.podSecurity" $of | nindent 2 }}
  terminationGracePeriodSeconds: 1
  containers:
  - name: shell
    image: {{ $snapshot.pruneImage }}
    command: [sleep, inf]
    workingDir: /snapshots
    securityContext: {{- include "tailwater.containerSecurity" . | nindent 6 }}
    resources: {{ toJson $snapshot.resources }}
    volumeMounts: [{name: snapshots, mountPath: /snapshots}]
  volumes:
  - name: snapshots
    persistentVolumeClaim: {claimName: {{ default $name $snapshot.persistence.existingClaim }}}
---
{{- end }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}
  labels: {{- include "tailwater.labels" $of | nindent 4 }}
spec:
  schedule: {{ $snapshot.schedule | quote }}
  timeZone: {{ $snapshot.timeZone }}
  concurrencyPolicy: Forbid
  startingDeadlineSeconds: 600
  successfulJobsHistoryLimit: 1
  failedJobsHistoryLimit: 3
  jobTemplate:
    spec:
      backoffLimit: 2
      activeDeadlineSeconds: 7200
      template:
        metadata:
          labels: {{- include "tailwater.labels" $of | nindent 12 }}
        spec:
          {{- include "tailwater.podSecurity" $of | nindent 10 }}
          restartPolicy: Never
          initContainers:
          - name: save
            {{- include "tailwater.snapshotContainer" . | nindent 12 }}
            args:
            - snapshot
            - save
            - /snapshots/$(JOB_NAME).db
            - --endpoints={{ include "tailwater.clientURL" . }}
            {{- include "tailwater.clientTLSArgs" $of | nindent 12 }}
          {{- if $after }}
          - name: verify
            {{- include "tailwater.snapshotContainer" . | nindent 12 }}
            args: [snapshot, status, /snapshots/$(JOB_NAME).db, -w, json]
          {{- end }}
          containers:
          {{- if not $after }}
          - name: verify
            {{- include "tailwater.snapshotContainer" . | nindent 12 }}
            args: [snapshot, status, /snapshots/$(JOB_NAME).db, -w, json]
          {{- end }}
          {{- if $snapshot.keepDays }}
          - name: prune
            image: {{ $snapshot.pruneImage }}
            command: [find, /snapshots, -name, "*.db", -mtime, "+{{ int $snapshot.keepDays }}", -delete]
            securityContext: {{- include "tailwater.containerSecurity" . | nindent 14 }}
            volumeMounts:
            - {name: snapshots, mountPath: /snapshots}
          {{- end }}
          {{- with $snapshot.extraContainers }}
          {{- toYaml . | nindent 10 }}
          {{- end }}
          volumes:
          - name: snapshots
            persistentVolumeClaim: {claimName: {{ default $name $snapshot.persistence.existingClaim }}}
          {{- include "tailwater.clientTLSVolume" $of | nindent 10 }}
{{- else if .Values.snapshot.shell }}
{{- fail "snapshot.shell needs snapshot.enabled" }}
{{- end }}
{{- define "tailwater.claimPod" -}}
{{- $of := dict "root" . "component" "snapshot" -}}
metadata:
  labels: {{- include "tailwater.selector" $of | nindent 4 }}
spec:
  {{- include "tailwater.podSecurity" $of | nindent 2 }}
  restartPolicy: Never
  containers:
  - name: claim
    image: {{ include "tailwater.image" . }}
    imagePullPolicy: {{ .Values.image.pullPolicy }}
    args: [version]
    securityContext: {{- include "tailwater.containerSecurity" . | nindent 6 }}
    resources: {{ toJson .Values.snapshot.resources }}
    volumeMounts: [{name: snapshots, mountPath: /snapshots}]
  volumes:
  - name: snapshots
    persistentVolumeClaim: {claimName: {{ include "tailwater.fullname" . }}-snapshot}
{{- end }}
{{- define "tailwater.snapshotContainer" -}}
image: {{ include "tailwater.image" . }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
env:
- name: JOB_NAME
  valueFrom: {fieldRef: {fieldPath: "metadata.labels['batch.kubernetes.io/job-name']"}}
securityContext: {{- include "tailwater.containerSecurity" . | nindent 2 }}
resources: {{- toYaml .Values.snapshot.resources | nindent 2 }}
volumeMounts:
- {name: snapshots, mountPath: /snapshots}
{{- include "tailwater.clientTLSMount" (dict "root" .) | nindent 0 }}
{{- end }}
