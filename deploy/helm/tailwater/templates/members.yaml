{{- $name := include "tailwater.fullname" . }}
{{- $members := .Values.members }}
{{- $of := dict "root" . "component" "member" "pod" $members }}
{{- $serves := eq $members.roles "all" }}
{{- $url := printf "%s://$(POD_NAME).%s-peers.%s" (include "tailwater.scheme" .) $name (include "tailwater.domain" .) }}
{{- include "tailwater.checkGrace" (dict "name" "members" "pod" $members) }}
{{- $_ := include "tailwater.clientService" . }}
{{- if and (not $members.persistence.enabled) (gt (int $members.replicas) 1) }}
{{- fail "members.persistence.enabled=false is for a single member: one of several that comes back without its data may vote twice" }}
{{- end }}
{{- $live := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $before := dig "spec" "replicas" 0 $live }}
{{- $mode := default "" (.Values.recovery).mode }}
{{- $survives := eq $mode "survivor" }}
{{- $replicas := ternary $members.replicas (ternary 1 0 $survives) (empty $mode) }}
{{- if and $members.heal (le (mul 2 (int $members.replicas)) (int $before)) }}
{{- fail (printf "members.replicas=%d leaves no majority of the %d members: go down in smaller steps, or set members.heal=false and remove them by hand first" (int $members.replicas) (int $before)) }}
{{- end }}
{{- if and .Values.archive.restore (not .Values.archive.url) }}
{{- fail "archive.restore needs archive.url" }}
{{- end }}
# Outside the pods' template, so that other replicas or another state restart no member. The leader follows the list.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-members
  labels: {{- include "tailwater.labels" $of | nindent 4 }}
data:
  TAILWATER_INITIAL_CLUSTER: {{ include "tailwater.podURLs" (dict "root" . "set" $name "replicas" $members.replicas "port" 2380 "named" true) }}
  MEMBER_URLS: {{ include "tailwater.podURLs" (dict "root" . "set" $name "replicas" $members.replicas "port" 2380) }}
  TAILWATER_INITIAL_CLUSTER_STATE: {{ include "tailwater.clusterState" . }}
---
{{- if .Values.serviceAccount.create }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "tailwater.serviceAccountName" . }}
  labels: {{- include "tailwater.labels" $of | nindent 4 }}
  {{- with .Values.serviceAccount.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
automountServiceAccountToken: false
---
{{- end }}
# Names for the members, before they are ready too: they need each other for that.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-peers
  labels:
    {{- include "tailwater.labels" $of | nindent 4 }}
    tailwater/job: {{ $name }}-members
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "tailwater.selector" $of | nindent 4 }}
  ports:
  {{- if $serves }}
  - {name: client, port: 2379, targetPort: client}
  {{- end }}
  - {name: peer, port: 2380, targetPort: peer}
  - {name: metrics, port: 2381, targetPort: metrics}
{{- if $serves }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "tailwater.labels" $of | nindent 4 }}
  {{- with $members.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ $members.service.type }}
  selector: {{- include "tailwater.selector" $of | nindent 4 }}
  ports:
  - {name: client, port: 2379, targetPort: client}
{{- end }}
{{- if $members.podDisruptionBudget.enabled }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{- include "tailwater.labels" $of | nindent 4 }}
spec:
  maxUnavailable: {{ $members.podDisruptionBudget.maxUnavailable }}
  # A pod that can't start must not keep a machine from being drained.
  unhealthyPodEvictionPolicy: IfHealthyBudget
  selector:
    matchLabels: {{- include "tailwater.selector" $of | nindent 6 }}
{{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "tailwater.labels" $of | nindent 4 }}
  annotations: {tailwater/data: {{ include "tailwater.dataUse" . | quote }}}
spec:
  replicas: {{ $replicas }}
  {{- if $survives }}
  ordinals: {start: {{ int .Values.recovery.survivor }}}
  {{- end }}
  serviceName: {{ $name }}-peers
  # None is ready before most of them run.
  podManagementPolicy: Parallel
  updateStrategy: {type: RollingUpdate}
  minReadySeconds: 5
  selector:
    matchLabels: {{- include "tailwater.selector" $of | nindent 6 }}
  {{- if $members.persistence.enabled }}
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: {{ $members.persistence.whenDeleted }}
    whenScaled: {{ ternary $members.persistence.whenScaled "Retain" (empty $mode) }}
  {{- end }}
  template:
    metadata:
      # Without the chart's version, so that a new one restarts nothing by itself.
      labels:
        {{- include "tailwater.selector" $of | nindent 8 }}
        {{- with merge dict (default dict $members.podLabels) (include "tailwater.archiveLabels" $of | fromYaml) }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- with $members.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- include "tailwater.podSecurity" $of | nindent 6 }}
      {{- include "tailwater.placement" $of | nindent 6 }}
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
        {{- include "tailwater.commonArgs" $of | nindent 8 }}
        - --advertise-client-urls={{ $url }}:2379
        {{- else }}
        {{- include "tailwater.quietArgs" $of | nindent 8 }}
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
        - --auto-compaction-mode={{ $members.autoCompaction.mode }}
        - --auto-compaction-retention={{ $members.autoCompaction.retention }}
        {{- include "tailwater.archiveArgs" $of | nindent 8 }}
        {{- range $members.extraArgs }}
        - {{ . | quote }}
        {{- end }}
        envFrom:
        - configMapRef: {name: {{ $name }}-members}
        {{- include "tailwater.archiveEnvFrom" $of | nindent 8 }}
        env:
        {{- include "tailwater.env" . | nindent 8 }}
        {{- include "tailwater.archiveEnv" $of | nindent 8 }}
        {{- with $members.extraEnv }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        ports:
        {{- if $serves }}
        - {name: client, containerPort: 2379}
        {{- end }}
        - {name: peer, containerPort: 2380}
        - {name: metrics, containerPort: 2381}
        {{- include "tailwater.aliveProbes" . | nindent 8 }}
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
        securityContext: {{- include "tailwater.containerSecurity" . | nindent 10 }}
        resources: {{- toYaml $members.resources | nindent 10 }}
        volumeMounts:
        - {name: data, mountPath: /var/lib/tailwater}
        - {name: members, mountPath: /etc/tailwater/members, readOnly: true}
        {{- include "tailwater.nodeMounts" $of | nindent 8 }}
      volumes:
      - {name: members, configMap: {name: {{ $name }}-members}}
      {{- if not $members.persistence.enabled }}
      - {name: data, emptyDir: {}}
      {{- end }}
      {{- include "tailwater.nodeVolumes" $of | nindent 6 }}
  {{- if $members.persistence.enabled }}
  volumeClaimTemplates:
  - apiVersion: v1
    kind: PersistentVolumeClaim
    metadata:
      name: data
      {{- with $members.persistence.annotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      accessModes: {{- toYaml $members.persistence.accessModes | nindent 6 }}
      {{- if and (hasKey $members.persistence "storageClass") (not (kindIs "invalid" $members.persistence.storageClass)) }}
      storageClassName: {{ $members.persistence.storageClass | quote }}
      {{- end }}
      resources: {requests: {storage: {{ $members.persistence.size }}}}
  {{- end }}
{{- /* The hook scales the old template. In a recovery it may only stop pods, and only if their claims stay. */}}
{{- $stops := and (eq $mode "stop") (ne (dig "spec" "persistentVolumeClaimRetentionPolicy" "whenScaled" "" $live) "Delete") }}
{{- if or $stops (and (not $mode) (eq (include "tailwater.dataUse" .) (include "tailwater.liveDataUse" .))) }}
{{- include "tailwater.scaleHook" (dict "root" . "live" $live "replicas" $replicas) }}
{{- end }}
