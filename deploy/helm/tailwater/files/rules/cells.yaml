- name: tailwater-cells
  rules:
  - alert: TailwaterCellAway
    expr: min by (cell) (tailwater_cell_up{job="tailwater-members"} or tailwater_cell_up{job="tailwater-fanouts"}) == 0
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "The cell {{ $labels.cell }} has no leader, or a node can't reach it. Calls for its keys fail."
      runbook_url: "docs/operating/runbook.md#a-cell-is-detached-or-away"
