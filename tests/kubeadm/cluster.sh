# shellcheck shell=bash
# Sets up a kubeadm control plane on real etcd, for run.sh.
: "${here:?}" "${root:?}"
source "$root/tests/kubeadm/images.sh"

on() { "$here/node.sh" "$1" run "${@:2}"; }

version_in() { "$1/kubeadm" version -o short; }

# pack_kubernetes DIRECTORY: every image that its kubeadm asks for. The add-ons never run, and its pause
# image only runs as the Job with which an upgrade checks the cluster.
pack_kubernetes() {
  local image name
  for image in $("$1/kubeadm" config images list --kubernetes-version "$(version_in "$1")"); do
    name=$(basename "${image%:*}")
    case $name in
      etcd) pack_program "$image" "$ETCD_DIR/etcd" ;;
      kube-proxy | coredns | pause) pack_program "$image" /bin/true ;;
      *) pack_program "$image" "$1/$name" ;;
    esac
  done
}

# pack_images TAILWATER_IMAGE
pack_images() {
  mkdir "$WORK/images"
  pack_program pause:local /bin/sleep inf
  pack_kubernetes "$KUBERNETES_DIR"
  pack_kubernetes "$UPGRADE_DIR"
  pack_tailwater "$1" "$WORK/bin/tailwater"
}

# boot N: a node with the images, and a kubelet that is restarted as by systemd.
boot() {
  "$here/node.sh" "$1" up
  load_images on "$1" ctr --namespace k8s.io images import -
  "$here/node.sh" "$1" start kubelet sh -c "while sleep 1; do
    [ -e /var/lib/kubelet/config.yaml ] && kubelet --config=/var/lib/kubelet/config.yaml --node-ip=10.0.0.$1 \
      --kubeconfig=/etc/kubernetes/kubelet.conf --bootstrap-kubeconfig=/etc/kubernetes/bootstrap-kubelet.conf
  done"
}

# join_command N: prints the command that adds node N to the control plane.
join_command() {
  local key command
  key=$(on 1 kubeadm init phase upload-certs --upload-certs --config "$WORK/kubeadm.yaml" | tail -n 1)
  command=$(on 1 kubeadm token create --print-join-command --certificate-key "$key")
  echo "$command --apiserver-advertise-address=10.0.0.$1 --skip-phases=preflight"
}

set_up_cluster() {
  local node
  sed "s/VERSION/$(version_in "$KUBERNETES_DIR")/" "$here/kubeadm.yaml" >"$WORK/kubeadm.yaml"
  boot 1
  on 1 kubeadm init --config "$WORK/kubeadm.yaml" --skip-token-print
  for node in $(seq 2 "$NODES"); do
    boot "$node"
    on "$node" sh -c "$(join_command "$node")"
  done
}
