# Watches and lists, from memory; any number.
apiVersion: v1
kind: Service
metadata:
  name: tailwater-fanout
spec:
  selector: {app.kubernetes.io/name: tailwater, app.kubernetes.io/component: fanout}
  ports:
  - {name: client, port: 2379, targetPort: client}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: tailwater-fanout
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: tailwater, app.kubernetes.io/component: fanout}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: tailwater-fanout
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: tailwater-fanout}
  minReplicas: 2
  maxReplicas: 10
  metrics:
  # From prometheus-adapter with deploy/prometheus/adapter.yaml.
  - type: Pods
    pods:
      metric: {name: tailwater_fanout_watchers}
      target: {type: AverageValue, averageValue: "20000"}
  - type: Resource
    resource:
      name: cpu
      target: {type: Utilization, averageUtilization: 70}
  behavior:
    scaleDown:
      stabilizationWindowSeconds: 300
      policies:
      - {type: Pods, value: 1, periodSeconds: 60}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: tailwater-fanout
spec:
  strategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 0, maxSurge: 1}}
  selector:
    matchLabels: {app.kubernetes.io/name: tailwater, app.kubernetes.io/component: fanout}
  template:
    metadata:
      labels: {app.kubernetes.io/name: tailwater, app.kubernetes.io/component: fanout}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
      - maxSkew: 1
        topologyKey: kubernetes.io/hostname
        whenUnsatisfiable: ScheduleAnyway
        labelSelector:
          matchLabels: {app.kubernetes.io/name: tailwater, app.kubernetes.io/component: fanout}
      terminationGracePeriodSeconds: 30
      containers:
      - name: tailwater
        image: tailwater
        args:
        - serve
        - --name=$(POD_NAME)
        - --roles=fanout,gateway
        - --listen-client-urls=$(SCHEME)://0.0.0.0:2379
        # The program puts brackets around an IPv6 address.
        - --advertise-client-urls=$(SCHEME)://$(POD_IP):2379
        - --listen-metrics-urls=http://0.0.0.0:2381
        - --watch-progress-notify-interval=5s
        - --max-connection-age=30m
        - --upstream-policy=equal
        - --rebalance-tier=tailwater-fanout
        - --progress-on-close=false
        - --drain-grace=5s
        # SCHEME and TAILWATER_UPSTREAM, from the overlay.
        envFrom:
        - configMapRef: {name: tailwater-fanouts}
        env:
        - name: POD_NAME
          valueFrom: {fieldRef: {fieldPath: metadata.name}}
        - name: POD_IP
          valueFrom: {fieldRef: {fieldPath: status.podIP}}
        ports:
        - {name: client, containerPort: 2379}
        - {name: metrics, containerPort: 2381}
        startupProbe:
          httpGet: {path: /livez, port: metrics}
          periodSeconds: 2
          failureThreshold: 300
        livenessProbe:
          httpGet: {path: /livez, port: metrics}
          periodSeconds: 10
          timeoutSeconds: 5
        readinessProbe:
          httpGet: {path: "/readyz?exclude=linearizable_read", port: metrics}
          periodSeconds: 2
          timeoutSeconds: 2
          failureThreshold: 2
        lifecycle: {preStop: {sleep: {seconds: 3}}}
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities: {drop: [ALL]}
        resources:
          requests: {cpu: "1", memory: 2Gi}
          limits: {memory: 4Gi}
