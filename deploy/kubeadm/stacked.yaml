# kubeadm init --config stacked.yaml: the control plane's own etcd is Tailwater. kubeadm writes the static pod of
# /etc/kubernetes/manifests/etcd.yaml with the command `etcd` and etcd's flags, which this image takes; it adds and promotes
# the members of further control-plane nodes as it does with etcd.
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
patches:
  # etcd+strategic.yaml of this directory.
  directory: /etc/kubernetes/patches
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
etcd:
  local:
    # The image is imageRepository/etcd:imageTag, so push it by that name.
    imageRepository: registry.example.com/tailwater
    imageTag: 0.6.0
    dataDir: /var/lib/tailwater-etcd
    extraArgs:
    - {name: quota-backend-bytes, value: "8589934592"}
    - {name: corrupt-check-time, value: 1h}
    # kubeadm signs for members and clients with one authority. Only the members' certificates have this name.
    - {name: peer-cert-allowed-hostname, value: localhost}
