cell:
  releases: [main, events, leases-a, leases-b]
  home: http://main-tailwater-gateway:2379
  prefixes: [/registry/events]
# Events are rarely read, so the members serve them.
fanout: {enabled: false}
