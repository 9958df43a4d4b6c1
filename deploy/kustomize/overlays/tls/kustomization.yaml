# TLS on every client and peer URL, with a certificate asked of everybody. For a new cluster.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
- ../../common
# Without cert-manager, remove this line, and create the Secrets tailwater-server and tailwater-peer yourself.
- certificates.yaml
patches:
- path: nodes.yaml
  target: {kind: StatefulSet|Deployment}
- path: flags.yaml
  target: {kind: StatefulSet|Deployment}
configMapGenerator:
- name: tailwater-members
  literals:
  - SCHEME=https
  - TAILWATER_INITIAL_CLUSTER=tailwater-0=https://tailwater-0.tailwater-peers:2380,tailwater-1=https://tailwater-1.tailwater-peers:2380,tailwater-2=https://tailwater-2.tailwater-peers:2380
- name: tailwater-fanouts
  literals:
  - SCHEME=https
  - TAILWATER_UPSTREAM=https://tailwater-0.tailwater-peers:2380,https://tailwater-1.tailwater-peers:2380,https://tailwater-2.tailwater-peers:2380
