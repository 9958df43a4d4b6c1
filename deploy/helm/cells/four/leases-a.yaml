cell:
  releases: [main, events, leases-a, leases-b]
  home: http://main-tailwater-gateway:2379
  # Choose a name that half of your nodes come before, here and in leases-b.yaml.
  ranges: [{from: /registry/leases, to: /registry/leases/kube-node-lease/node-5}]
