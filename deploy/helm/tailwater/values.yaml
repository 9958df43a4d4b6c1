# docs/operating/kubernetes.md explains each part, and docs/operating/sizing.md its size. values.schema.json checks each value.
# You must set either tls.enabled or allowUnsafe.openStore.

nameOverride: ""
# What all objects are called; at most 40 characters.
fullnameOverride: ""
clusterDomain: cluster.local

image:
  repository: tailwater
  # The chart's appVersion.
  tag: ""
  # sha256:…; wins over the tag.
  digest: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

serviceAccount:
  create: true
  # The release's name.
  name: ""
  annotations: {}

# Who agrees on writes and keeps history on disk.
members:
  # 3 or 5; 1 is for trying it. The membership follows this number, as long as a majority stays.
  replicas: 3
  # false: add, remove and replace members by hand. Going down to one member needs that.
  heal: true
  # An upgrade that would restart the members is refused while one isn't ready, unless it makes this revision of the release.
  forceRevision: 0
  # all: serve clients too. consensus: nothing that a client does shares a CPU with the writes; needs fanouts.
  roles: all
  # new creates a cluster when all members are empty, and existing never does. "" means new until the first upgrade of a
  # running release. Tools that only render the chart never upgrade: there, set existing once the cluster runs.
  clusterState: ""
  # Part of the ids of the cluster, so that two of them never mix; the release's name.
  clusterToken: ""
  # The data directory in each volume. A restore takes a new name, and so leaves the old data alone.
  directory: data
  # Above this writes are refused. The volume takes twice as much and 2 GiB more.
  quotaBytes: 8589934592
  # Kubernetes' API server compacts by itself; everybody else needs a retention, as 1h.
  autoCompaction:
    mode: periodic
    retention: "0"
  progressInterval: 5s
  # extensive: record how long each call takes.
  metrics: basic
  logLevel: info
  # What clients have to go away in. SIGTERM drains: not ready, leadership handed over, clients sent on, state flushed.
  drainGraceSeconds: 5
  # Before SIGTERM, so that Services have forgotten the pod by then.
  preStopSleepSeconds: 3
  # At least the sum of both and 5.
  terminationGracePeriodSeconds: 60
  persistence:
    # Without a volume of its own a member forgets what it has promised: only for a single one.
    enabled: true
    size: 20Gi
    # null: the default class; "": none.
    storageClass: null
    accessModes: [ReadWriteOnce]
    annotations: {}
    # What becomes of the volumes when the StatefulSet is deleted or scaled down: Retain or Delete.
    whenDeleted: Retain
    whenScaled: Retain
  podDisruptionBudget:
    enabled: true
    maxUnavailable: 1
  # How strictly pods are kept apart: DoNotSchedule, ScheduleAnyway, or "" for not at all.
  spread:
    node: DoNotSchedule
    zone: ScheduleAnyway
  # system-cluster-critical where this cluster lets you.
  priorityClassName: ""
  resources:
    requests: {cpu: "1", memory: 2Gi}
    limits: {memory: 4Gi}
  service:
    type: ClusterIP
    # On a dual-stack cluster: PreferDualStack or RequireDualStack, and an order such as [IPv6, IPv4].
    ipFamilyPolicy: ""
    ipFamilies: []
    annotations: {}
  podAnnotations: {}
  podLabels: {}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  # More flags of `tailwater serve`, as --corrupt-check-time=1h; and variables.
  extraArgs: []
  extraEnv: []

# Who serves watches and lists from memory: no disk, no vote, any number.
fanout:
  enabled: true
  # Deployment, or StatefulSet for clients that list each replica by name.
  kind: Deployment
  # Applies when it changes. Otherwise an upgrade keeps the number that `kubectl scale` has set.
  replicas: 2
  # A replica with far more than its share of connections closes some, so that new ones get load.
  rebalance: true
  # true: every watcher gets a response without events before its connection closes, so every connection can move. Some
  # clients crash on that. false: only watchers that asked for progress get it, and a connection stays while one of the
  # others couldn't resume.
  progressOnClose: false
  # Connections are sent elsewhere after about so long, so that new replicas get some. "0s": never.
  maxConnectionAge: 30m
  windowBytes: 268435456
  watchMemoryBytes: 268435456
  listMemoryBytes: 268435456
  progressInterval: 5s
  metrics: basic
  logLevel: info
  drainGraceSeconds: 5
  preStopSleepSeconds: 3
  terminationGracePeriodSeconds: 30
  # All targets but cpuPercent need prometheus-adapter with deploy/prometheus/adapter.yaml. They are left out if they are
  # null, or if the cluster has no custom metrics API.
  autoscaling:
    enabled: false
    minReplicas: 2
    maxReplicas: 10
    watchersPerPod: 20000
    egressBytesPerSecond: 100M
    # How late live watchers get their events, the 99th percentile.
    deliverySeconds: 100m
    cpuPercent: 70
    scaleDownStabilizationSeconds: 300
  podDisruptionBudget:
    enabled: true
    maxUnavailable: 1
  spread:
    node: ScheduleAnyway
    zone: ScheduleAnyway
  priorityClassName: ""
  resources:
    requests: {cpu: "1", memory: 2Gi}
    limits: {memory: 4Gi}
  service:
    type: ClusterIP
    # On a dual-stack cluster: PreferDualStack or RequireDualStack, and an order such as [IPv6, IPv4].
    ipFamilyPolicy: ""
    ipFamilies: []
    annotations: {}
  podAnnotations: {}
  podLabels: {}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  extraArgs: []
  extraEnv: []

# Fanouts that feed the fanouts, so that members send few streams. What is not said here is as under fanout.
# Enable them from 16 fanouts on, with one relay for each 50 fanouts and at least two.
relay:
  enabled: false
  replicas: 2

# Fanouts that hold some prefixes only and send on what else they are asked for. Each has a name, prefixes, and what is to
# differ from fanout:
# - name: pods
#   prefixes: [/registry/pods/]
#   replicas: 2
scopedFanouts: []

# Nodes without a store that clients connect to instead of the fanouts. Among several cells they stay ready while any cell
# answers, which the home's fanouts don't. Values that are missing here come from fanout.
gateway:
  enabled: false
  replicas: 2

# Makes this release one of several cells behind one endpoint. deploy/helm/cells has two layouts.
cell:
  # The releases of all cells, in this namespace. With TLS they must share their issuers. Give all the same archive.url.
  releases: []
  # HOST:PORT of the home's clients, or that as a URL. Leave it empty in the home.
  home: ""
  # This cell's keys: prefixes, and ranges such as {from: /a, to: /b}. Later, only `tailwater cells move` changes them.
  prefixes: []
  ranges: []
  # per-node or real-time: the order between all cells, which the install of this release sets. Empty leaves it as it is,
  # which is real-time at first. Later, only `tailwater cells order` changes it.
  order: ""

# TLS on every client and peer URL, with a certificate asked of everybody. /metrics and health stay plain.
# Choose it at the install: running members can't change to it, because their URLs would change.
tls:
  enabled: false
  # Secrets with tls.crt, tls.key and ca.crt. server: for clients of all nodes, valid for the names of all Services and pods,
  # for both uses. peer: between nodes, for both uses, from an authority that signs for nobody else. client: for the snapshot
  # and the test of this chart.
  secrets:
    server: ""
    peer: ""
    client: ""
  # Fanouts are verified by the name of their Service. Add the full names of those in other cells, if fullnameOverride or
  # scopedFanouts gives them other names than RELEASE-tailwater-fanout.
  extraServerNames: []
  # cert-manager makes the Secrets if none is named above.
  certManager:
    # true: it makes them even so, under those names.
    enabled: false
    # Without names the chart makes two authorities of its own, one for clients and one for nodes.
    issuerRef: {name: "", kind: Issuer, group: cert-manager.io}
    peerIssuerRef: {name: "", kind: Issuer, group: cert-manager.io}
    duration: 2160h
    renewBefore: 720h
    # More names and addresses that clients reach the nodes by.
    extraDNSNames: []
    extraIPAddresses: []

allowUnsafe:
  # Run without TLS. Every pod that reaches the store can read and change all keys, even with auth enabled.
  # It has no effect with tls.enabled.
  openStore: false
  # Begin an archive in a bucket without archive.keySecret. Everyone who can read the bucket can read all values.
  plainArchive: false
  # With archive.restore, create an empty cluster if the archive is empty. Only a first install needs this.
  emptyArchive: false
  # With archive.restore, take over the archive of a lost release that had another name or namespace.
  otherArchive: false
  # With archive.restore, go on from an older point if the archive lacks later writes.
  incompleteArchive: false

networkPolicy:
  enabled: false
  # Who may reach the client port, as peers of an ingress rule; none: everybody.
  clients: []
  # Who may reach the metrics port; none: everybody.
  monitoring: []

# Objects of the Prometheus operator, and dashboards for Grafana's sidecar.
monitoring:
  serviceMonitor:
    enabled: false
    interval: 30s
    labels: {}
  prometheusRule:
    enabled: false
    labels: {}
    # The URL of the runbook, such as a node's /ui/runbook. Each alert links to its section there.
    runbookUrl: ""
  dashboards:
    enabled: false
    labels: {grafana_dashboard: "1"}
    annotations: {}

# The cluster's history in an object store. docs/operating/backup.md explains it. A fanout writes it if there is one.
archive:
  # s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX; "" keeps no archive.
  # docs/operating/archive-stores.md has the values for each cloud's workload identity.
  url: ""
  # The URL of the store's server, such as an S3-compatible one; "" means the cloud's own.
  endpoint: ""
  # For s3://.
  region: us-east-1
  # For az://.
  storageAccount: ""
  # A Secret with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or GOOGLE_SERVICE_ACCOUNT_KEY, or AZURE_STORAGE_KEY.
  # With a workload identity, leave it empty and set serviceAccount.annotations.
  credentialsSecret: ""
  # "instance" also asks the metadata service, as GKE's workload identity and a machine's identity need.
  credentials: environment
  # Labels of the pods that may write the archive. AKS's workload identity needs azure.workload.identity/use: "true".
  podLabels: {}
  # A Secret whose entry `ca.crt` holds the authorities of the store's certificate; "" means the system's.
  caSecret: ""
  # http://HOST:PORT. If the proxy needs a password, put HTTPS_PROXY into credentialsSecret instead.
  proxy: ""
  # Domains and networks that are reached without the proxy, separated by commas.
  noProxy: ""
  # How often changes are uploaded; "" means 400ms. A longer time costs fewer requests, and a disaster loses more.
  interval: ""
  # A Secret whose entry `key` holds the keys that encrypt the archive. A bucket needs it. Keep a copy outside this cluster.
  keySecret: ""
  # Such as 90d. "" keeps what the archive has recorded, or else 7 days.
  retention: ""
  # 0 sets no limit. "" keeps what the archive has recorded, or else sets none.
  retentionBytes: ""
  # Whether members that are all empty start from the archive by themselves. They refuse an empty archive.
  restore: false

# Snapshots in etcd's format, each read through after it was taken.
snapshot:
  enabled: false
  schedule: "17 */6 * * *"
  timeZone: Etc/UTC
  # Older ones are deleted after one succeeded, by find of the image below; 0: never.
  keepDays: 0
  # Also the image of the shell below, and of uploads for a restore.
  pruneImage: busybox:1.37
  # A pod that mounts the snapshots, for `kubectl cp`.
  shell: false
  persistence:
    # Of your own, instead of one that is made.
    existingClaim: ""
    size: 20Gi
    storageClass: null
  resources:
    requests: {cpu: 100m, memory: 64Mi}
    limits: {memory: 256Mi}
  # Containers that run once the snapshot is good, to carry it elsewhere; it is at /snapshots/$(JOB_NAME).db.
  extraContainers: []

# docs/operating/kubernetes-recovery.md has the steps.
recovery:
  # stop: no member runs. snapshot: Jobs restore a file into members.directory. survivor: one member drops the others.
  mode: ""
  # The number at the end of the survivor's name.
  survivor: null
  # A restore raises the snapshot's revision by the clock, and by at least this much.
  bumpRevision: 0

# Separate clusters behind the same API server, by --etcd-servers-overrides: NOTES prints the flag. Prefer cell, above.
# - resources: [/events, coordination.k8s.io/leases]
#   servers: [http://tailwater-events-fanout.etcd.svc:2379]
cells: []
