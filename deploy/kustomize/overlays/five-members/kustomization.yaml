# Five members, a namespace, and an image of your own. For a new cluster: to grow one that runs, see docs/operating/maintenance.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: tailwater
resources:
- ../../base
replicas:
- {name: tailwater, count: 5}
configMapGenerator:
- name: tailwater-members
  behavior: merge
  literals:
  - TAILWATER_INITIAL_CLUSTER=tailwater-0=http://tailwater-0.tailwater-peers:2380,tailwater-1=http://tailwater-1.tailwater-peers:2380,tailwater-2=http://tailwater-2.tailwater-peers:2380,tailwater-3=http://tailwater-3.tailwater-peers:2380,tailwater-4=http://tailwater-4.tailwater-peers:2380
- name: tailwater-fanouts
  behavior: merge
  literals:
  - TAILWATER_UPSTREAM=http://tailwater-0.tailwater-peers:2380,http://tailwater-1.tailwater-peers:2380,http://tailwater-2.tailwater-peers:2380,http://tailwater-3.tailwater-peers:2380,http://tailwater-4.tailwater-peers:2380
images:
- {name: tailwater, newName: registry.example.com/tailwater, newTag: 0.6.0}
