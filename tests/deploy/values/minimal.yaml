# One member, which keeps nothing.
allowUnsafe: {openStore: true}
members:
  replicas: 1
  persistence: {enabled: false}
  podDisruptionBudget: {enabled: false}
  spread: {node: "", zone: ""}
  preStopSleepSeconds: 0
  service: {type: NodePort}
  resources: {}
fanout: {enabled: false}
