# Five members with TLS, a namespace, and an image of your own. For a new cluster: to grow one that runs, see docs/operating/maintenance.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: etcd
resources:
- ../tls
replicas:
- {name: tailwater, count: 5}
configMapGenerator:
- name: tailwater-members
  behavior: merge
  literals:
  - TAILWATER_INITIAL_CLUSTER=tailwater-0=https://tailwater-0.tailwater-peers:2380,tailwater-1=https://tailwater-1.tailwater-peers:2380,tailwater-2=https://tailwater-2.tailwater-peers:2380,tailwater-3=https://tailwater-3.tailwater-peers:2380,tailwater-4=https://tailwater-4.tailwater-peers:2380
- name: tailwater-fanouts
  behavior: merge
  literals:
  - TAILWATER_UPSTREAM=https://tailwater-0.tailwater-peers:2380,https://tailwater-1.tailwater-peers:2380,https://tailwater-2.tailwater-peers:2380,https://tailwater-3.tailwater-peers:2380,https://tailwater-4.tailwater-peers:2380
images:
- {name: tailwater, newName: registry.example.com/tailwater, newTag: 0.6.0}
