# Turns kubeadm's etcd.yaml into a pod that runs Tailwater on the mirror's data. `render` of env.sh fills in the image.
s|image: .*|image: @IMAGE@|
s|/var/lib/etcd$|/var/lib/tailwater-etcd|
# As in patches/etcd+strategic.yaml.
s|^  securityContext:|&\n    runAsUser: 0\n    runAsGroup: 0|
