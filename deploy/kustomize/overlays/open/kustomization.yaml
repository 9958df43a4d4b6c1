# No TLS: every pod can read and change all keys, even with auth enabled.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
- ../../common
configMapGenerator:
- name: tailwater-members
  literals:
  - SCHEME=http
  - TAILWATER_INITIAL_CLUSTER=tailwater-0=http://tailwater-0.tailwater-peers:2380,tailwater-1=http://tailwater-1.tailwater-peers:2380,tailwater-2=http://tailwater-2.tailwater-peers:2380
  # Otherwise `auth enable` would shut out the fanouts.
  - TAILWATER_ALLOW_UNSAFE=open-peers
- name: tailwater-fanouts
  literals:
  - SCHEME=http
  - TAILWATER_UPSTREAM=http://tailwater-0.tailwater-peers:2380,http://tailwater-1.tailwater-peers:2380,http://tailwater-2.tailwater-peers:2380
