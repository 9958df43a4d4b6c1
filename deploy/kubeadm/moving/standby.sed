# Turns kubeadm's etcd.yaml into the standby's pod: the same image and settings, with other ports and another directory.
s/\([: ]\)\(2379\|2380\|2381\)\b/\12\2/g
s|/var/lib/etcd$|/var/lib/etcd-standby|
# Without restored data, the pod must not start.
s/type: DirectoryOrCreate/type: Directory/
# kubeadm must not take it for a member of its etcd.
s/^  name: etcd$/&-standby/
s/component: etcd/&-standby/
