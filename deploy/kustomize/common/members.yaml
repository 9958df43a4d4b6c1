# Three members, each with a volume of its own, that serve clients too. docs/operating/running.md says what is what.
apiVersion: v1
kind: Service
metadata:
  name: tailwater-peers
spec:
  clusterIP: None
  # Members need each other before they are ready.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: tailwater, app.kubernetes.io/component: member}
  ports:
  - {name: client, port: 2379, targetPort: client}
  - {name: peer, port: 2380, targetPort: peer}
  - {name: metrics, port: 2381, targetPort: metrics}
---
apiVersion: v1
kind: Service
metadata:
  name: tailwater
spec:
  selector: {app.kubernetes.io/name: tailwater, app.kubernetes.io/component: member}
  ports:
  - {name: client, port: 2379, targetPort: client}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: tailwater
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: tailwater, app.kubernetes.io/component: member}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: tailwater
spec:
  replicas: 3
  serviceName: tailwater-peers
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app.kubernetes.io/name: tailwater, app.kubernetes.io/component: member}
  template:
    metadata:
      labels: {app.kubernetes.io/name: tailwater, app.kubernetes.io/component: member}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
      - maxSkew: 1
        topologyKey: kubernetes.io/hostname
        whenUnsatisfiable: DoNotSchedule
        labelSelector:
          matchLabels: {app.kubernetes.io/name: tailwater, app.kubernetes.io/component: member}
      # Above the sleep, --drain-grace and 5 s; the leader hands over when SIGTERM comes.
      terminationGracePeriodSeconds: 60
      containers:
      - name: tailwater
        image: tailwater
        args:
        - serve
        - --name=$(POD_NAME)
        - --data-dir=/var/lib/tailwater/data
        - --listen-client-urls=$(SCHEME)://0.0.0.0:2379
        - --advertise-client-urls=$(SCHEME)://$(POD_NAME).tailwater-peers:2379
        - --listen-peer-urls=$(SCHEME)://0.0.0.0:2380
        - --initial-advertise-peer-urls=$(SCHEME)://$(POD_NAME).tailwater-peers:2380
        - --listen-metrics-urls=http://0.0.0.0:2381
        - --quota-backend-bytes=8589934592
        - --watch-progress-notify-interval=5s
        - --drain-grace=5s
        # SCHEME and TAILWATER_INITIAL_CLUSTER, from the overlay.
        envFrom:
        - configMapRef: {name: tailwater-members}
        # TAILWATER_INITIAL_CLUSTER_STATE=existing. Create it once the cluster runs: see docs/operating/kubernetes.md.
        - configMapRef: {name: tailwater-state, optional: true}
        env:
        - name: POD_NAME
          valueFrom: {fieldRef: {fieldPath: metadata.name}}
        ports:
        - {name: client, containerPort: 2379}
        - {name: peer, containerPort: 2380}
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
          httpGet: {path: /readyz, port: metrics}
          periodSeconds: 5
          timeoutSeconds: 10
          failureThreshold: 2
        lifecycle: {preStop: {sleep: {seconds: 3}}}
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities: {drop: [ALL]}
        resources:
          requests: {cpu: "1", memory: 2Gi}
          limits: {memory: 4Gi}
        volumeMounts:
        - {name: data, mountPath: /var/lib/tailwater}
  volumeClaimTemplates:
  - apiVersion: v1
    kind: PersistentVolumeClaim
    metadata:
      name: data
    spec:
      accessModes: [ReadWriteOnce]
      resources: {requests: {storage: 20Gi}}
