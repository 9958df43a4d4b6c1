# /etc/kubernetes/manifests/etcd.yaml as kubeadm makes it with stacked.yaml, for those who write it by hand. Put the
# node's name for NODE, and its address for 10.0.0.1; certificates as `kubeadm init phase certs etcd-ca`, `etcd-server`,
# `etcd-peer` and `apiserver-etcd-client` make them. An IPv6 address needs brackets in URLs.
apiVersion: v1
kind: Pod
metadata:
  name: etcd
  namespace: kube-system
  labels: {component: etcd, tier: control-plane}
  annotations:
    kubeadm.kubernetes.io/etcd.advertise-client-urls: https://10.0.0.1:2379
spec:
  hostNetwork: true
  priority: 2000001000
  priorityClassName: system-node-critical
  securityContext:
    # The certificates and the data directory are root's.
    runAsUser: 0
    runAsGroup: 0
    seccompProfile: {type: RuntimeDefault}
  # SIGTERM hands leadership over and drains for up to 5 s.
  terminationGracePeriodSeconds: 30
  containers:
  - name: etcd
    image: registry.example.com/tailwater/etcd:0.6.0
    command:
    - etcd
    - --advertise-client-urls=https://10.0.0.1:2379
    - --cert-file=/etc/kubernetes/pki/etcd/server.crt
    - --client-cert-auth=true
    - --data-dir=/var/lib/tailwater-etcd
    - --feature-gates=InitialCorruptCheck=true
    - --initial-advertise-peer-urls=https://10.0.0.1:2380
    - --initial-cluster=NODE=https://10.0.0.1:2380
    - --key-file=/etc/kubernetes/pki/etcd/server.key
    - --listen-client-urls=https://127.0.0.1:2379,https://10.0.0.1:2379
    - --listen-metrics-urls=http://127.0.0.1:2381
    - --listen-peer-urls=https://10.0.0.1:2380
    - --name=NODE
    - --peer-cert-file=/etc/kubernetes/pki/etcd/peer.crt
    - --peer-client-cert-auth=true
    - --peer-key-file=/etc/kubernetes/pki/etcd/peer.key
    - --peer-trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt
    - --snapshot-count=10000
    - --trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt
    - --watch-progress-notify-interval=5s
    - --quota-backend-bytes=8589934592
    - --corrupt-check-time=1h
    - --peer-cert-allowed-hostname=localhost
    ports:
    - {name: probe-port, containerPort: 2381}
    livenessProbe:
      httpGet: {host: 127.0.0.1, path: /livez, port: probe-port, scheme: HTTP}
      initialDelaySeconds: 10
      periodSeconds: 10
      timeoutSeconds: 15
      failureThreshold: 8
    readinessProbe:
      httpGet: {host: 127.0.0.1, path: /readyz, port: probe-port, scheme: HTTP}
      periodSeconds: 1
      timeoutSeconds: 15
      failureThreshold: 3
    startupProbe:
      httpGet: {host: 127.0.0.1, path: /readyz, port: probe-port, scheme: HTTP}
      initialDelaySeconds: 10
      periodSeconds: 10
      timeoutSeconds: 15
      failureThreshold: 24
    resources:
      requests: {cpu: 100m, memory: 512Mi}
    securityContext:
      allowPrivilegeEscalation: false
      readOnlyRootFilesystem: true
      capabilities: {drop: [ALL]}
    volumeMounts:
    - {name: etcd-data, mountPath: /var/lib/tailwater-etcd}
    - {name: etcd-certs, mountPath: /etc/kubernetes/pki/etcd, readOnly: true}
  volumes:
  - name: etcd-data
    hostPath: {path: /var/lib/tailwater-etcd, type: DirectoryOrCreate}
  - name: etcd-certs
    hostPath: {path: /etc/kubernetes/pki/etcd, type: DirectoryOrCreate}
