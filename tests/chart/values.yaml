# What all tests change in the chart's defaults.
image: {tag: test}
tls:
  enabled: true
  secrets: {server: server, peer: peer, client: client}
members:
  resources: {requests: {cpu: 10m, memory: 64Mi}}
fanout:
  resources: {requests: {cpu: 10m, memory: 64Mi}}
snapshot:
  pruneImage: tailwater-tools:test
  resources: {requests: {cpu: 10m}}
