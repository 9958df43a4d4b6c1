# All tiers, two cells behind the same API server, and everything that Prometheus and Grafana get.
allowUnsafe: {openStore: true}
members: {metrics: extensive}
relay: {enabled: true, replicas: 1, podDisruptionBudget: {enabled: false}}
fanout: {replicas: 1, metrics: extensive}
scopedFanouts:
- name: pods
  prefixes: [/registry/pods/]
  windowBytes: 536870912
  autoscaling: {enabled: true}
- name: events
  prefixes: [/registry/events/, /registry/leases/]
  replicas: 1
  resources: {requests: {memory: 1Gi}}
monitoring:
  serviceMonitor: {enabled: true}
  prometheusRule: {enabled: true}
  dashboards: {enabled: true}
cells:
- resources: [/events]
  servers: ["http://events-0.example.com:2379", "http://events-1.example.com:2379"]
- resources: [coordination.k8s.io/leases]
  servers: ["http://leases.example.com:2379"]
