{{/* The template of the members' pods. Any change of it restarts them. */}}
{{- define "tailwater.memberPod" -}}
{{- $name := include "tailwater.fullname" . }}
{{- $members := .Values.members }}
{{- $of := dict "root" . "component" "member" "pod" $members }}
{{- $serves := eq $members.roles "all" }}
{{- $survives := eq (default "" (.Values.recovery).mode) "survivor" }}
{{- $url := printf "%s://$(POD_NAME).%s-peers.%s" (include "tailwater.scheme" .) $name (include "tailwater.domain" .) -}}
metadata:
  # Without the chart's version, so that a new one restarts nothing by itself.
  labels:
    {{- include "tailwater.selector" $of | nindent 4 }}
    {{- with merge dict (default dict $members.podLabels) (include "tailwater.archiveLabels" $of | fromYaml) }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
  {{- with $members.podAnnotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- include "tailwater.podSecurity" $of | nindent 2 }}
  {{- include "tailwater.placement" $of | nindent 2 }}
  terminationGracePeriodSeconds: {{ $members.terminationGracePeriodSeconds }}
  containers:
  - name: tailwater
    image: {{ include "tailwater.image" . }}
    imagePullPolicy: {{ .Values.image.pullPolicy }}
    args:
    - serve
    - --name=$(POD_NAME)
    - --data-dir={{ include "tailwater.dataDir" . }}
    {{- if $survives }}
    - --force-new-cluster
    {{- end }}
    - --roles={{ $members.roles }}
    {{- if $serves }}
    {{- include "tailwater.commonArgs" $of | nindent 4 }}
    - --advertise-client-urls={{ $url }}:2379
    {{- else }}
    {{- include "tailwater.quietArgs" $of | nindent 4 }}
    {{- end }}
    - --listen-peer-urls={{ include "tailwater.scheme" . }}://0.0.0.0:2380
    - --initial-advertise-peer-urls={{ $url }}:2380
    {{- if $members.heal }}
    - --members-file=/etc/tailwater/members/TAILWATER_INITIAL_CLUSTER
    {{- else }}
    - --replace-lost-members=false
    {{- end }}
    - --initial-cluster-token={{ default $name $members.clusterToken }}
    - --quota-backend-bytes={{ int64 $members.quotaBytes }}
    - --auto-compaction-mode={{ $members.autoCompaction.mode | default "periodic" }}
    - --auto-compaction-retention={{ $members.autoCompaction.retention }}
    {{- include "tailwater.archiveArgs" $of | nindent 4 }}
    {{- range $members.extraArgs }}
    - {{ . | quote }}
    {{- end }}
    envFrom:
    - configMapRef: {name: {{ $name }}-members}
    {{- include "tailwater.archiveEnvFrom" $of | nindent 4 }}
    env:
    {{- $own := print (include "tailwater.env" .) "\n" (include "tailwater.archiveEnv" $of) (include "tailwater.accessEnv" $of) }}
    {{- include "tailwater.mergedEnv" (dict "own" $own "extra" $members.extraEnv) | nindent 4 }}
    ports:
    {{- if $serves }}
    - {name: client, containerPort: 2379}
    {{- end }}
    - {name: peer, containerPort: 2380}
    - {name: metrics, containerPort: 2381}
    {{- include "tailwater.aliveProbes" . | nindent 4 }}
    readinessProbe:
      httpGet: {path: /readyz, port: metrics}
      periodSeconds: 5
      # Without a leader the answer takes 7 s.
      timeoutSeconds: 10
      failureThreshold: 2
    {{- if $members.preStopSleepSeconds }}
    # The leader hands over when SIGTERM comes after this.
    lifecycle: {preStop: {sleep: {seconds: {{ $members.preStopSleepSeconds }}}}}
    {{- end }}
    securityContext: {{- include "tailwater.containerSecurity" . | nindent 6 }}
    resources: {{- toYaml $members.resources | nindent 6 }}
    volumeMounts:
    - {name: data, mountPath: /var/lib/tailwater}
    - {name: members, mountPath: /etc/tailwater/members, readOnly: true}
    {{- include "tailwater.nodeMounts" $of | nindent 4 }}
  volumes:
  - {name: members, configMap: {name: {{ $name }}-members}}
  {{- if not $members.persistence.enabled }}
  - {name: data, emptyDir: {}}
  {{- end }}
  {{- include "tailwater.nodeVolumes" $of | nindent 2 }}
{{- end }}
