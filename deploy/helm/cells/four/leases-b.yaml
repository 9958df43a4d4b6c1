cell:
  releases: [main, events, leases-a, leases-b]
  home: http://main-tailwater-gateway:2379
  # "0" follows "/", so this range ends after the last lease.
  ranges: [{from: /registry/leases/kube-node-lease/node-5, to: /registry/leases0}]
