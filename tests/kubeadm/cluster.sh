# shellcheck shell=bash
# Sets up a kubeadm control plane on real etcd, for run.sh. The nodes can't pull images, so these are made from programs.
: "${here:?}" "${root:?}"

on() { "$here/node.sh" "$1" run "${@:2}"; }

# pack NAME CONFIG: turns $WORK/root into an image of one layer in $WORK/images.
pack() {
  local folder
  folder=$(mktemp -d -p "$WORK/images")
  tar -C "$WORK/root" --numeric-owner -cf "$folder/layer.tar" .
  printf '{"architecture":"%s","os":"linux","config":%s,"rootfs":{"type":"layers","diff_ids":["sha256:%s"]}}' \
    "$(dpkg --print-architecture)" "$2" "$(openssl sha256 -r <"$folder/layer.tar" | cut -d' ' -f1)" >"$folder/config.json"
  printf '[{"Config":"config.json","RepoTags":["%s"],"Layers":["layer.tar"]}]' "$1" >"$folder/manifest.json"
  rm -r "${WORK:?}/root"
}

# pack_program NAME PROGRAM [ARGUMENT]
pack_program() {
  local library
  install -D "$2" "$WORK/root/usr/bin/$(basename "$2")"
  # Some Go programs need the loader although ldd calls them static.
  for library in $({ ldd "$2" || true; ldd /bin/sh; } 2>/dev/null | grep -o '/[^ ]*'); do
    install -D "$library" "$WORK/root$library"
  done
  pack "$1" "{\"Env\":[\"PATH=/usr/bin\"],\"Entrypoint\":[\"${2##*/}\"],\"Cmd\":[\"${3:-}\"]}"
}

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
  # As in the last stage of deploy/Dockerfile.
  "$root/deploy/rootfs.sh" make "$WORK/bin/tailwater" "$WORK/root"
  pack "$1" '{"Env":["PATH=/usr/bin"],"User":"65532:65532","WorkingDir":"/var/lib/tailwater","Entrypoint":["tailwater"]}'
}

# boot N: a node with the images, and a kubelet that is restarted as by systemd.
boot() {
  local folder
  "$here/node.sh" "$1" up
  for folder in "$WORK"/images/*; do
    tar -C "$folder" -cf - manifest.json config.json layer.tar | on "$1" ctr --namespace k8s.io images import - >/dev/null
  done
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
