{{- $root := . }}
{{- $release := include "tailwater.fullname" . }}
{{- $scheme := include "tailwater.scheme" . }}
{{- range $tier := (include "tailwater.tiers" . | fromJson).tiers }}
{{- $name := printf "%s-%s" $release $tier.component }}
{{- $of := dict "root" $root "component" $tier.component "pod" $tier }}
{{- $named := eq $tier.kind "StatefulSet" }}
{{- $relays := eq $tier.component "relay" }}
{{- $holds := ne $tier.component "gateway" }}
{{- $url := printf "%s://$(POD_NAME).%s-peers.%s" $scheme $name (include "tailwater.domain" $root) }}
{{- include "tailwater.checkGrace" (dict "name" $tier.component "pod" $tier) }}
{{- /* The last change wins: the value sets the number of pods only when it changes. */}}
{{- $live := lookup "apps/v1" $tier.kind $root.Release.Namespace $name }}
{{- $wanted := ternary "auto" (int $tier.replicas | toString) $tier.autoscaling.enabled }}
{{- $replicas := $wanted }}
{{- $before := dig "metadata" "annotations" "tailwater/replicas" "" $live }}
{{- if and $live (has $wanted (list "auto" $before)) }}
{{- $replicas = toString $live.spec.replicas }}
{{- end }}
{{- /* An autoscaler would undo the hook, so that waits until Helm has deleted it. Older charts left no record of one. */}}
{{- $late := and $live (has $before (list "auto" "")) }}
{{- with include "tailwater.scaleHook" (dict "root" $root "live" $live "replicas" $replicas "late" $late) }}
{{- . }}
{{- if $late }}{{ $replicas = toString $live.spec.replicas }}{{ end }}
{{- end }}
---
# What clients are given: replicas that are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "tailwater.labels" $of | nindent 4 }}
  {{- with $tier.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- include "tailwater.serviceKind" $tier.service | nindent 2 }}
  selector: {{- include "tailwater.selector" $of | nindent 4 }}
  ports:
  - {name: client, port: 2379, targetPort: client}
---
# All replicas, for Prometheus and by name.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-peers
  labels:
    {{- include "tailwater.labels" $of | nindent 4 }}
    tailwater/job: {{ $release }}-fanouts
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "tailwater.selector" $of | nindent 4 }}
  ports:
  - {name: client, port: 2379, targetPort: client}
  {{- if $relays }}
  - {name: peer, port: 2380, targetPort: peer}
  {{- end }}
  - {name: metrics, port: 2381, targetPort: metrics}
{{- if $tier.podDisruptionBudget.enabled }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{- include "tailwater.labels" $of | nindent 4 }}
spec:
  maxUnavailable: {{ $tier.podDisruptionBudget.maxUnavailable }}
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {{- include "tailwater.selector" $of | nindent 6 }}
{{- end }}
{{- if $tier.autoscaling.enabled }}
{{- $auto := $tier.autoscaling }}
{{- /* An autoscaler never scales down while a metric is missing. Without a cluster to ask, Helm lists no kinds. */}}
{{- $apis := $root.Capabilities.APIVersions }}
{{- $hasCustom := or ($apis.Has "custom.metrics.k8s.io/v1beta1") ($apis.Has "custom.metrics.k8s.io/v1beta2") }}
{{- $cpuOnly := and (get $auto "cpuPercent") ($apis.Has "apps/v1/Deployment") (not $hasCustom) }}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: {{ $name }}
  labels: {{- include "tailwater.labels" $of | nindent 4 }}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: {{ $tier.kind }}, name: {{ $name }}}
  minReplicas: {{ int $auto.minReplicas }}
  maxReplicas: {{ int $auto.maxReplicas }}
  metrics:
  {{- range $metric, $value := dict "tailwater_fanout_watchers" (get $auto "watchersPerPod") "tailwater_fanout_egress_bytes_per_second" (get $auto "egressBytesPerSecond") "tailwater_fanout_delivery_seconds_p99" (get $auto "deliverySeconds") }}
  {{- if and $value (not $cpuOnly) }}
  - type: Pods
    pods:
      metric: {name: {{ $metric }}}
      target: {type: AverageValue, averageValue: {{ ternary (printf "%v" $value) (printf "%d" (int64 $value)) (kindIs "string" $value) | quote }}}
  {{- end }}
  {{- end }}
  {{- with get $auto "cpuPercent" }}
  - type: Resource
    resource:
      name: cpu
      target: {type: Utilization, averageUtilization: {{ int . }}}
  {{- end }}
  behavior:
    scaleUp:
      # A new replica takes time to hold the state, and connections move to it slowly.
      stabilizationWindowSeconds: 30
      policies:
      - {type: Percent, value: 100, periodSeconds: 60}
    scaleDown:
      stabilizationWindowSeconds: {{ int $auto.scaleDownStabilizationSeconds }}
      # One drains at a time.
      policies:
      - {type: Pods, value: 1, periodSeconds: 60}
{{- end }}
---
apiVersion: apps/v1
kind: {{ $tier.kind }}
metadata:
  name: {{ $name }}
  labels: {{- include "tailwater.labels" $of | nindent 4 }}
  annotations: {tailwater/replicas: {{ quote $wanted }}}
spec:
  {{- if ne $replicas "auto" }}
  replicas: {{ $replicas }}
  {{- end }}
  {{- if $named }}
  serviceName: {{ $name }}-peers
  podManagementPolicy: Parallel
  updateStrategy: {type: RollingUpdate}
  {{- else }}
  # The next one serves before one goes.
  strategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 0, maxSurge: 1}}
  {{- end }}
  selector:
    matchLabels: {{- include "tailwater.selector" $of | nindent 6 }}
  template:
    metadata:
      # Without the chart's version, so that a new one restarts nothing by itself.
      labels:
        {{- include "tailwater.selector" $of | nindent 8 }}
        {{- with merge dict (default dict $tier.podLabels) (include "tailwater.archiveLabels" $of | fromYaml) }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- with $tier.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- include "tailwater.podSecurity" $of | nindent 6 }}
      {{- include "tailwater.placement" $of | nindent 6 }}
      terminationGracePeriodSeconds: {{ int $tier.terminationGracePeriodSeconds }}
      containers:
      - name: tailwater
        image: {{ include "tailwater.image" $root }}
        imagePullPolicy: {{ $root.Values.image.pullPolicy }}
        args:
        - serve
        - --name=$(POD_NAME)
        - --roles={{ ternary "fanout,gateway" "gateway" $holds }}
        - --upstream={{ include "tailwater.upstream" (dict "root" $root "tier" $tier) }}
        {{- with $tier.prefixes }}
        - --prefixes={{ join "," . }}
        {{- end }}
        {{- include "tailwater.commonArgs" $of | nindent 8 }}
        {{- if $named }}
        - --advertise-client-urls={{ $url }}:2379
        {{- else }}
        # Clients may find these in the member list, so one must outlive the pod. Other nodes use the pod's, which sorts first.
        # The program puts brackets around an IPv6 address.
        - --advertise-client-urls={{ $scheme }}://$(POD_IP):2379,{{ $scheme }}://{{ $name }}.{{ include "tailwater.domain" $root }}:2379
        {{- end }}
        {{- if $relays }}
        - --listen-peer-urls={{ $scheme }}://0.0.0.0:2380
        - --initial-advertise-peer-urls={{ $url }}:2380
        {{- end }}
        - --max-connection-age={{ $tier.maxConnectionAge }}
        {{- if $holds }}
        - --window-bytes={{ int64 $tier.windowBytes }}
        - --watch-memory-bytes={{ int64 $tier.watchMemoryBytes }}
        - --list-memory-bytes={{ int64 $tier.listMemoryBytes }}
        {{- end }}
        {{- include "tailwater.archiveArgs" $of | nindent 8 }}
        {{- range $tier.extraArgs }}
        - {{ . | quote }}
        {{- end }}
        {{- with include "tailwater.archiveEnvFrom" $of }}
        envFrom: {{- . | nindent 8 }}
        {{- end }}
        env:
        {{- $own := include "tailwater.tierEnv" (dict "root" $root "tier" $tier "holds" $holds "name" $name "release" $release) }}
        {{- $own = print $own "\n" (include "tailwater.archiveEnv" $of) (include "tailwater.accessEnv" $of) }}
        {{- include "tailwater.mergedEnv" (dict "own" $own "extra" $tier.extraEnv) | nindent 8 }}
        ports:
        - {name: client, containerPort: 2379}
        {{- if $relays }}
        - {name: peer, containerPort: 2380}
        {{- end }}
        - {name: metrics, containerPort: 2381}
        {{- include "tailwater.aliveProbes" $root | nindent 8 }}
        readinessProbe:
          # Without a leader all would fail a linearizable read together, and watches go on without it.
          httpGet: {path: "/readyz?exclude=linearizable_read", port: metrics}
          periodSeconds: 2
          timeoutSeconds: 2
          failureThreshold: 2
        {{- if $tier.preStopSleepSeconds }}
        # Then SIGTERM sends clients on, each connection a little after another.
        lifecycle: {preStop: {sleep: {seconds: {{ int $tier.preStopSleepSeconds }}}}}
        {{- end }}
        securityContext: {{- include "tailwater.containerSecurity" $root | nindent 10 }}
        resources: {{- toYaml $tier.resources | nindent 10 }}
        {{- with include "tailwater.nodeMounts" $of }}
        volumeMounts: {{- . | nindent 8 }}
        {{- end }}
      {{- with include "tailwater.nodeVolumes" $of }}
      volumes: {{- . | nindent 6 }}
      {{- end }}
{{- end }}
