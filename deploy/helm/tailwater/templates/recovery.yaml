{{- $name := include "tailwater.fullname" . }}
{{- $members := .Values.members }}
{{- $mode := default "" (.Values.recovery).mode }}
{{- $live := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $runs := or (dig "spec" "replicas" 0 $live) (dig "status" "replicas" 0 $live) }}
{{- $used := include "tailwater.liveDataUse" . | splitList " " | first }}
{{- $given := default "data" $members.directory }}
{{- if and $live (ne $used $given) (or $runs (not $mode)) }}
{{- fail (printf "the members' data is in %q, and these values would replace it with %q: put `members.directory: %s` into your values. Only a recovery changes it, in a step of its own after recovery.mode=stop" $used $given $used) }}
{{- end }}
{{- if and $runs (ne $mode "stop") (ne (include "tailwater.dataUse" .) (include "tailwater.liveDataUse" .)) }}
{{- fail "recovery.mode can't change while members run: set recovery.mode=stop first, and wait until their pods are gone" }}
{{- end }}
{{- if and $mode (not $members.persistence.enabled) }}
{{- fail "recovery.mode needs members.persistence.enabled: a member without a volume loses its data when it stops" }}
{{- end }}
{{- if and (eq $mode "survivor") (or (kindIs "invalid" (index .Values.recovery "survivor")) (ge (int .Values.recovery.survivor) (int $members.replicas))) }}
{{- fail (printf "recovery.mode=survivor needs recovery.survivor, the number at the end of that member's name, from 0 to %d" (sub $members.replicas 1)) }}
{{- end }}
{{- if and (eq $mode "snapshot") .Values.cell.releases }}
{{- fail "recovery.mode=snapshot restores a single cell: see docs/operating/cells.md for several" }}
{{- end }}
{{- $of := dict "root" . "component" "restore" "pod" $members }}
{{- $all := include "tailwater.podURLs" (dict "root" . "set" $name "replicas" $members.replicas "port" 2380 "named" true) }}
{{- range $i, $member := splitList "," $all }}
{{- /* Helm would delete a Job that is still at work. */}}
{{- $job := lookup "batch/v1" "Job" $.Release.Namespace (printf "%s-restore-%d" $name $i) }}
{{- if and $job (not $mode) (not (dig "status" "succeeded" 0 $job)) }}
{{- fail (printf "the Job %s has not succeeded: wait for it, or give up with recovery.mode=stop" $job.metadata.name) }}
{{- end }}
{{- if eq $mode "snapshot" }}
{{- $claim := printf "data-%s-%d" $name $i }}
{{- if and $live (not (lookup "v1" "PersistentVolumeClaim" $.Release.Namespace $claim)) }}
{{- fail (printf "the claim %s is missing: set recovery.mode= until the members' pods exist, which creates it, and then recovery.mode=stop again" $claim) }}
{{- end }}
---
# The file is uploaded to each Job, because a volume of snapshots may be in another zone than a member's.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-restore-{{ $i }}
  labels: {{- include "tailwater.labels" $of | nindent 4 }}
spec:
  backoffLimit: 0
  template:
    metadata:
      labels: {{- include "tailwater.labels" $of | nindent 8 }}
    spec:
      {{- include "tailwater.podSecurity" $of | nindent 6 }}
      {{- include "tailwater.placement" $of | nindent 6 }}
      restartPolicy: Never
      terminationGracePeriodSeconds: 1
      initContainers:
      - name: upload
        image: {{ $.Values.snapshot.pruneImage }}
        # The last sleep lets `kubectl exec` return before this container ends.
        command: [sh, -c, "until [ -e done ]; do sleep 1; done; sleep 2"]
        workingDir: /upload
        securityContext: {{- include "tailwater.containerSecurity" $ | nindent 10 }}
        resources: {{ toJson $.Values.snapshot.resources }}
        volumeMounts: [{name: upload, mountPath: /upload}]
      containers:
      - name: restore
        image: {{ include "tailwater.image" $ }}
        imagePullPolicy: {{ $.Values.image.pullPolicy }}
        args:
        - snapshot
        - restore
        - /upload/snapshot
        - --bump-revision=min:{{ int64 (default 0 $.Values.recovery.bumpRevision) }}
        - --name={{ $name }}-{{ $i }}
        - --data-dir={{ include "tailwater.dataDir" $ }}
        - --initial-advertise-peer-urls={{ splitList "=" $member | last }}
        - --initial-cluster={{ $all }}
        - --initial-cluster-token={{ default $name $members.clusterToken }}
        securityContext: {{- include "tailwater.containerSecurity" $ | nindent 10 }}
        resources: {{ toJson $members.resources }}
        volumeMounts: [{name: upload, mountPath: /upload}, {name: data, mountPath: /var/lib/tailwater}]
      volumes:
      - {name: upload, emptyDir: {}}
      - {name: data, persistentVolumeClaim: {claimName: data-{{ $name }}-{{ $i }}}}
{{- end }}
{{- end }}

{{- /* What all members must agree on, so that it never changes in a rolling update. */}}
{{- define "tailwater.dataUse" -}}
{{- $mode := default "" (.Values.recovery).mode }}
{{- default "data" .Values.members.directory }}{{ with $mode }} {{ . }}{{ end }}{{ if eq $mode "survivor" }} {{ .Values.recovery.survivor }}{{ end }}
{{- end }}
{{- define "tailwater.liveDataUse" -}}
{{- dig "metadata" "annotations" "tailwater/data" "data" (lookup "apps/v1" "StatefulSet" .Release.Namespace (include "tailwater.fullname" .)) }}
{{- end }}
