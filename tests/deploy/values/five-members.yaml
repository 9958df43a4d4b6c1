# Members that serve no clients, fanouts that scale by themselves, and everything that looks at them.
allowUnsafe: {openStore: true}
members:
  replicas: 5
  roles: consensus
  clusterToken: five
  priorityClassName: system-cluster-critical
  persistence: {size: 50Gi, storageClass: fast, whenScaled: Delete}
  extraArgs: [--corrupt-check-time=1h]
  extraEnv:
  - {name: TAILWATER_HEARTBEAT_INTERVAL, value: "100"}
fanout:
  autoscaling: {enabled: true, maxReplicas: 40, watchersPerPod: 50000, cpuPercent: null}
  service: {type: LoadBalancer, annotations: {example.com/internal: "true"}}
  podAnnotations: {example.com/team: storage}
  tolerations:
  - {key: dedicated, operator: Equal, value: fanout, effect: NoSchedule}
networkPolicy:
  enabled: true
  clients:
  - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: control-planes}}
  monitoring:
  - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}
monitoring:
  serviceMonitor: {enabled: true, labels: {release: prometheus}}
  prometheusRule: {enabled: true, labels: {release: prometheus}}
  dashboards: {enabled: true}
snapshot:
  enabled: true
  keepDays: 14
  extraContainers:
  - name: upload
    image: example.com/upload:1
    command: [upload, /snapshots/$(JOB_NAME).db]
    env:
    - name: JOB_NAME
      valueFrom: {fieldRef: {fieldPath: "metadata.labels['batch.kubernetes.io/job-name']"}}
    volumeMounts:
    - {name: snapshots, mountPath: /snapshots, readOnly: true}
