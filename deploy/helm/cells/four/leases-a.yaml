cell:
  releases: [main, events, leases-a, leases-b]
  home: main-tailwater-gateway:2379
  # Kubernetes compares revisions only within a resource, and takes a list's from all its cells.
  order: per-node
  # Choose a name that half of your nodes come before, here and in leases-b.yaml.
  ranges: [{from: /registry/leases, to: /registry/leases/kube-node-lease/node-5}]
# With TLS, the authorities that the chart has made for the home sign for this cell too.
tls:
  certManager:
    issuerRef: {name: main-tailwater-client-ca}
    peerIssuerRef: {name: main-tailwater-peer-ca}
