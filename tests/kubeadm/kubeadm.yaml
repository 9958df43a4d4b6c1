# The cluster before the move. etcd and the API server have kubeadm's defaults.
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: {advertiseAddress: 10.0.0.1}
skipPhases: [preflight, addon, show-join-command]
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: VERSION
controlPlaneEndpoint: 10.0.0.1:6443
controllerManager:
  extraArgs:
  # The default is below /usr, which the nodes share with the machine.
  - {name: flex-volume-plugin-dir, value: /var/lib/kubelet/volume-plugins}
---
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
cgroupDriver: cgroupfs
failSwapOn: false
oomScoreAdj: 0
volumePluginDir: /var/lib/kubelet/volume-plugins
# The disk and the memory are shared with the machine, so never evict a pod or delete an image.
evictionHard: {memory.available: "0%", nodefs.available: "0%", nodefs.inodesFree: "0%", imagefs.available: "0%"}
imageGCHighThresholdPercent: 100
localStorageCapacityIsolation: false
