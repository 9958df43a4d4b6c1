# kubeadm init --config external.yaml: members run elsewhere, by systemd or the chart. Name all of them, or fanouts, or a
# load balancer; kubeadm asks each for /version. The client certificate is one that their --trusted-ca-file has signed.
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
etcd:
  external:
    endpoints:
    - https://10.0.0.1:2379
    - https://10.0.0.2:2379
    - https://10.0.0.3:2379
    caFile: /etc/kubernetes/pki/etcd/ca.crt
    certFile: /etc/kubernetes/pki/apiserver-etcd-client.crt
    keyFile: /etc/kubernetes/pki/apiserver-etcd-client.key
apiServer:
  extraArgs:
  # Only for events and leases in separate clusters. Several cells behind one endpoint need no such flag.
  - name: etcd-servers-overrides
    value: /events#https://10.0.1.1:2379;https://10.0.1.2:2379,coordination.k8s.io/leases#https://10.0.2.1:2379
