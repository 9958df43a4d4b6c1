# The smallest form of the chart: three members and fanouts, without TLS.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
- members.yaml
- fanouts.yaml
configMapGenerator:
- name: tailwater-members
  literals:
  - TAILWATER_INITIAL_CLUSTER=tailwater-0=http://tailwater-0.tailwater-peers:2380,tailwater-1=http://tailwater-1.tailwater-peers:2380,tailwater-2=http://tailwater-2.tailwater-peers:2380
- name: tailwater-fanouts
  literals:
  - TAILWATER_UPSTREAM=http://tailwater-0.tailwater-peers:2380,http://tailwater-1.tailwater-peers:2380,http://tailwater-2.tailwater-peers:2380
images:
- {name: tailwater, newTag: 0.6.0}
