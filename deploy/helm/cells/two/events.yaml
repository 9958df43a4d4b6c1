cell:
  releases: [main, events]
  home: main-tailwater-gateway:2379
  # Kubernetes compares revisions only within a resource, and takes a list's from all its cells.
  order: per-node
  prefixes: [/registry/events]
# Events are rarely read, so the members serve them.
fanout: {enabled: false}
# With TLS, the authorities that the chart has made for the home sign for this cell too.
tls:
  certManager:
    issuerRef: {name: main-tailwater-client-ca}
    peerIssuerRef: {name: main-tailwater-peer-ca}
