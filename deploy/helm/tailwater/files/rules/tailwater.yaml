# Alerts for Prometheus: etcd's by our series, and ours. They know the jobs tailwater-members and tailwater-fanouts; the chart
# puts a release's own in their place. Each runbook_url is relative to the manual; see docs/operating/monitoring.md.
groups:
- name: tailwater-members
  rules:
  - alert: TailwaterNoLeader
    expr: max by (job, namespace) (etcd_server_has_leader{job="tailwater-members"}) < 1
    for: 15s
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.job }}: no member knows a leader, so nothing can be written."
      runbook_url: "docs/operating/runbook.md#no-leader"
  - alert: TailwaterMemberDown
    expr: up{job="tailwater-members"} == 0
    for: 1m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }}: the member does not answer."
      runbook_url: "docs/operating/runbook.md#replace-a-member"
  - alert: TailwaterMemberMissing
    # A pod without an address is no target, so it has no `up`. The other members still know it.
    expr: max by (job, namespace) (sum by (job, namespace, instance) (etcd_network_known_peers{job="tailwater-members"})) + 1 > count by (job, namespace) (up{job="tailwater-members"})
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.job }}: not all {{ $value }} members are scraped. Look for a pod that is Pending or gone."
      runbook_url: "docs/operating/runbook.md#a-member-is-not-scraped"
  - alert: TailwaterNoMembers
    # If several namespaces share the job, one that has lost all targets is remembered for an hour.
    expr: (group by (job, namespace) (last_over_time(up{job="tailwater-members"}[1h])) unless group by (job, namespace) (up{job="tailwater-members"} == 1)) or on (job) absent(up{job="tailwater-members"})
    for: 2m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.job }}: no member answers, or none has a pod."
      runbook_url: "docs/operating/runbook.md#a-member-is-not-scraped"
  - alert: TailwaterFewMembers
    # The size of the membership is what the members report, or the number of targets if none answers.
    expr: sum by (job, namespace) (up{job="tailwater-members"}) <= ((max by (job, namespace) (sum by (job, namespace, instance) (etcd_network_known_peers{job="tailwater-members"})) + 1 or count by (job, namespace) (up{job="tailwater-members"})) > 1) / 2 + 0.5
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.job }}: one more loss, and nothing can be written."
      runbook_url: "docs/operating/runbook.md#replace-a-member"
  - alert: TailwaterMemberCutOff
    expr: etcd_server_has_leader{job="tailwater-members"} == 0 and on (job, namespace) max by (job, namespace) (etcd_server_has_leader{job="tailwater-members"}) == 1
    for: 1m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }}: the others have a leader, this member does not know it."
      runbook_url: "docs/operating/runbook.md#no-leader"
  - alert: TailwaterMemberLags
    expr: tailwater_tail_core_age_seconds{job="tailwater-members"} > 2 and etcd_server_has_leader{job="tailwater-members"} == 1
    for: 1m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }}: the member knows a leader, but its data is {{ $value }} s old."
      runbook_url: "docs/operating/runbook.md#a-node-is-stuck"
  - alert: TailwaterTurnedAway
    expr: max by (job, namespace, kind) (tailwater_turned_away{job="tailwater-members"}) > 0
    for: 1m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.job }}: a member doesn't take part because of its data ({{ $labels.kind }}); `tailwater status` says which, and why."
      runbook_url: "docs/operating/runbook.md#a-disk-came-back-or-was-lost"
  - alert: TailwaterMemberReplaced
    expr: sum by (job, namespace) (increase(tailwater_members_admitted_total{job="tailwater-members"}[1h])) > 0
    labels: {severity: info}
    annotations:
      summary: "{{ $labels.job }}: a member with an empty disk was admitted. Unless you added it, a disk was lost."
      runbook_url: "docs/operating/runbook.md#replace-a-member"
  - alert: TailwaterHealingSlow
    expr: max by (job, namespace) (tailwater_members_healing{job="tailwater-members"}) > 0
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.job }}: a new member hasn't caught up for 15 minutes, so it doesn't vote."
      runbook_url: "docs/operating/runbook.md#replace-a-member"
  - alert: TailwaterArchiveLags
    expr: min by (namespace) (tailwater_archive_lag_seconds{job="tailwater-members"} or tailwater_archive_lag_seconds{job="tailwater-fanouts"}) > 60
    for: 2m
    labels: {severity: critical}
    annotations:
      summary: "The archive lacks the writes of the last {{ $value }} s."
      runbook_url: "docs/operating/runbook.md#the-archive-has-a-problem"
  - alert: TailwaterArchiveBaseOverdue
    expr: tailwater_archive_base_overdue_seconds{job="tailwater-members"} > 3600 or tailwater_archive_base_overdue_seconds{job="tailwater-fanouts"} > 3600
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }}: the archive's next base has been due for {{ $value }} s, so a restore takes ever longer. The node's log says why."
      runbook_url: "docs/operating/runbook.md#the-archive-has-a-problem"
  - alert: TailwaterArchiveGap
    expr: increase(tailwater_archive_gaps_total{job="tailwater-members"}[1h]) > 0 or increase(tailwater_archive_gaps_total{job="tailwater-fanouts"}[1h]) > 0
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }}: the archive has a gap; `tailwater archive list` shows where."
      runbook_url: "docs/operating/runbook.md#the-archive-has-a-problem"
  - alert: TailwaterArchiveLoss
    expr: increase(tailwater_archive_losses_total{job="tailwater-members"}[1h]) > 0 or increase(tailwater_archive_losses_total{job="tailwater-fanouts"}[1h]) > 0
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }}: something has deleted objects of the archive; `tailwater archive check` names them."
      runbook_url: "docs/operating/runbook.md#the-archive-has-a-problem"
  - alert: TailwaterQuotaFull
    expr: max by (namespace, prefix, user, resource) (tailwater_quota_used{job="tailwater-members"} / (tailwater_quota_limit{job="tailwater-members"} > 0)) > 0.9
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.prefix }}{{ $labels.user }}: more than 90 % of its quota of {{ $labels.resource }} is used."
      runbook_url: "docs/operating/runbook.md#a-prefix-or-user-fills-its-quota"
  - alert: TailwaterAuditFails
    expr: tailwater_audit_failing{job="tailwater-members"} > 0 or tailwater_audit_failing{job="tailwater-fanouts"} > 0 or increase(tailwater_audit_lost_lines_total{job="tailwater-members"}[1h]) > 0 or increase(tailwater_audit_lost_lines_total{job="tailwater-fanouts"}[1h]) > 0
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.instance }}: the audit log can't be written, or has lost lines."
      runbook_url: "docs/operating/runbook.md#the-audit-log-cant-be-written"
  - alert: TailwaterMirrorProblem
    expr: max by (job, namespace, etcd) (tailwater_mirror_problem{job="tailwater-members"}) > 0
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "The mirror has a problem with its {{ $labels.etcd }}; `tailwater move --status` names it."
      runbook_url: "docs/operating/runbook.md#a-mirror-has-a-problem"
  - alert: TailwaterLeaderFlaps
    expr: increase(etcd_server_leader_changes_seen_total{job="tailwater-members"}[1h]) > 3
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }}: {{ $value }} changes of leader in an hour."
      runbook_url: "docs/operating/runbook.md#no-leader"
  - alert: TailwaterSlowDisk
    expr: histogram_quantile(0.99, sum by (job, namespace, instance, le) (rate(etcd_disk_wal_fsync_duration_seconds_bucket{job="tailwater-members"}[5m]))) > 0.1
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }}: syncing the raft log takes {{ $value }} s (p99)."
      runbook_url: "docs/operating/runbook.md#a-slow-disk"
  - alert: TailwaterSlowApply
    expr: histogram_quantile(0.99, sum by (job, namespace, instance, le) (rate(tailwater_apply_seconds_bucket{job="tailwater-members"}[5m]))) > 0.25
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }}: applying takes {{ $value }} s (p99)."
      runbook_url: "docs/operating/runbook.md#slow-or-failing-calls"
  - alert: TailwaterSlowPeers
    expr: histogram_quantile(0.99, sum by (job, namespace, instance, To, le) (rate(etcd_network_peer_round_trip_time_seconds_bucket{job="tailwater-members"}[5m]))) > 0.15
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }}: a round trip to member {{ $labels.To }} takes {{ $value }} s (p99)."
      runbook_url: "docs/operating/runbook.md#slow-or-failing-calls"
  - alert: TailwaterFailedProposals
    expr: increase(etcd_server_proposals_failed_total{job="tailwater-members"}[15m]) >= 5
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }}: {{ $value }} writes got no answer in 15 minutes."
      runbook_url: "docs/operating/runbook.md#slow-or-failing-calls"
  - alert: TailwaterSpace
    # Members with --roles=consensus have no quota here: put it in bytes in place of the metric.
    expr: etcd_mvcc_db_total_size_in_bytes{job="tailwater-members"} > 0.8 * etcd_server_quota_backend_bytes{job="tailwater-members"}
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }}: four fifths of the quota are used."
      runbook_url: "docs/operating/runbook.md#a-store-is-near-its-quota"
  - alert: TailwaterNoSpace
    expr: etcd_mvcc_db_total_size_in_bytes{job="tailwater-members"} >= etcd_server_quota_backend_bytes{job="tailwater-members"} or ignoring (kind) tailwater_condition{job="tailwater-members",kind="nospace"} == 1
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.instance }}: the quota is used up; writes are refused, or will be with the next."
      runbook_url: "docs/operating/runbook.md#nospace"
  - alert: TailwaterSpaceSoon
    expr: predict_linear(etcd_mvcc_db_total_size_in_bytes{job="tailwater-members"}[4h], 4 * 3600) > etcd_server_quota_backend_bytes{job="tailwater-members"}
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }}: at this rate the quota is used up within four hours."
      runbook_url: "docs/operating/runbook.md#a-store-is-near-its-quota"
  - alert: TailwaterDataCorruption
    expr: max by (job, namespace) (tailwater_condition{job="tailwater-members",kind="corrupt"}) == 1
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.job }}: members disagree about the data; changes are refused."
      runbook_url: "docs/operating/runbook.md#corrupt"
  - alert: TailwaterFoldStands
    expr: min_over_time(tailwater_eventlog_fold_lag_revisions{job="tailwater-members"}[2h]) > 0
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }}: compacted history is not cleaned up, so compactions free no disk space."
      runbook_url: "docs/operating/runbook.md#writes-are-slowed-down"
  - alert: TailwaterWritesHeldBack
    expr: tailwater_writes_throttled{job="tailwater-members"} == 1 or tailwater_eventlog_write_stall{job="tailwater-members"} == 1
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.instance }}: writes are slowed down or refused until the disk has caught up."
      runbook_url: "docs/operating/runbook.md#writes-are-slowed-down"
  - alert: TailwaterDiskNearlyFull
    expr: tailwater_condition{job="tailwater-members",kind="disk-nearly-full"} == 1
    for: 1m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }}: less than a tenth of its disk is free. A full disk stops the member."
      runbook_url: "docs/operating/runbook.md#disk-full"
  - alert: TailwaterStorageErrors
    expr: increase(tailwater_eventlog_background_errors_total{job="tailwater-members"}[15m]) > 0
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }}: RocksDB failed to write or merge files; check the disk's free space."
      runbook_url: "docs/operating/runbook.md#disk-full"
  - alert: TailwaterFailedCalls
    expr: sum by (job, namespace, grpc_service, grpc_method) (rate(grpc_server_handled_total{job="tailwater-members",grpc_code=~"Unknown|FailedPrecondition|ResourceExhausted|Internal|Unavailable|DataLoss|DeadlineExceeded"}[5m])) / sum by (job, namespace, grpc_service, grpc_method) (rate(grpc_server_handled_total{job="tailwater-members"}[5m])) > 0.05
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.grpc_service }}/{{ $labels.grpc_method }}: {{ $value }} of all calls fail."
      runbook_url: "docs/operating/runbook.md#slow-or-failing-calls"
  - alert: TailwaterSlowCalls
    # Needs --metrics=extensive.
    expr: histogram_quantile(0.99, sum by (job, namespace, instance, grpc_service, grpc_method, le) (rate(grpc_server_handling_seconds_bucket{job="tailwater-members",grpc_type="unary",grpc_method!="Defragment"}[5m]))) > 0.15
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }}: {{ $labels.grpc_service }}/{{ $labels.grpc_method }} takes {{ $value }} s (p99)."
      runbook_url: "docs/operating/runbook.md#slow-or-failing-calls"
  - alert: TailwaterSlowCommit
    expr: histogram_quantile(0.99, sum by (job, namespace, instance, le) (rate(etcd_disk_backend_commit_duration_seconds_bucket{job="tailwater-members"}[5m]))) > 0.25
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }}: a write to the event log takes {{ $value }} s (p99): RocksDB holds writes back, or CPU is short."
      runbook_url: "docs/operating/runbook.md#slow-or-failing-calls"
  - alert: TailwaterFragmented
    expr: etcd_mvcc_db_total_size_in_bytes{job="tailwater-members"} / tailwater_eventlog_disk_bytes{job="tailwater-members"} < 0.3 and tailwater_eventlog_disk_bytes{job="tailwater-members"} > 1e9
    for: 1h
    labels: {severity: info}
    annotations:
      summary: "{{ $labels.instance }}: most of the state on disk is garbage that is not being freed; look for a long backup or transfer, or a slow disk."
      runbook_url: "docs/operating/runbook.md#writes-are-slowed-down"
  - alert: TailwaterCertificateExpires
    expr: tailwater_condition{job="tailwater-members",kind="certificate-expires"} == 1 or tailwater_condition{job="tailwater-fanouts",kind="certificate-expires"} == 1
    for: 1m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }}: a certificate or CA expires soon, or has expired; `tailwater status` says which."
      runbook_url: "docs/operating/runbook.md#a-certificate-expires"
  - alert: TailwaterCertificateRejected
    expr: tailwater_condition{job="tailwater-members",kind="certificate-rejected"} == 1 or tailwater_condition{job="tailwater-fanouts",kind="certificate-rejected"} == 1
    for: 1m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }}: new connections will reject its certificate; `tailwater status` says why."
      runbook_url: "docs/operating/runbook.md#a-certificate-will-be-rejected"
  - alert: TailwaterReloadFailed
    expr: tailwater_condition{job="tailwater-members",kind="reload-failed"} == 1 or tailwater_condition{job="tailwater-fanouts",kind="reload-failed"} == 1
    for: 1m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }}: changed TLS files can't be loaded, so the node won't start again."
      runbook_url: "docs/operating/runbook.md#tls-files-cant-be-reloaded"
- name: tailwater-fanouts
  rules:
  - alert: TailwaterFanoutDown
    expr: up{job="tailwater-fanouts"} == 0
    for: 2m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }}: the fanout does not answer."
      runbook_url: "docs/operating/runbook.md#a-fanout-that-is-not-ready"
  - alert: TailwaterFanoutNotReady
    expr: tailwater_ready{job="tailwater-fanouts"} == 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }}: the fanout has not caught up, or hears from no source."
      runbook_url: "docs/operating/runbook.md#a-fanout-that-is-not-ready"
  - alert: TailwaterFanoutMemory
    expr: process_resident_memory_bytes{job="tailwater-fanouts"} / tailwater_soft_memory_bytes{job="tailwater-fanouts"} > 1
    for: 1m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }}: the fanout is short of memory. Give it more, or split its keys with --prefixes."
      runbook_url: "docs/operating/runbook.md#a-fanout-is-short-of-memory"
  - alert: TailwaterFanoutLags
    # Also when it is not ready.
    expr: scalar(max(etcd_debugging_mvcc_current_revision{job="tailwater-members"})) - tailwater_fanout_revision{job="tailwater-fanouts"} > 1000
    for: 1m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }}: {{ $value }} revisions behind the members."
      runbook_url: "docs/operating/runbook.md#a-lagging-fanout"
  - alert: TailwaterFanoutFar
    expr: tailwater_tail_core_age_seconds{job="tailwater-fanouts"} > 2
    for: 1m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }}: its data is {{ $value }} s old."
      runbook_url: "docs/operating/runbook.md#a-lagging-fanout"
  - alert: TailwaterFanoutRestless
    expr: increase(tailwater_tail_sources_left_total{job="tailwater-fanouts"}[30m]) > 10
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }}: left its source {{ $value }} times in 30 minutes."
      runbook_url: "docs/operating/runbook.md#a-fanout-that-is-not-ready"
  - alert: TailwaterSlowDelivery
    expr: histogram_quantile(0.99, sum by (job, namespace, instance, le) (rate(tailwater_fanout_delivery_seconds_bucket{job="tailwater-fanouts"}[5m]))) > 0.25
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }}: live watchers get their events after {{ $value }} s (p99)."
      runbook_url: "docs/operating/runbook.md#slow-watchers"
  - alert: TailwaterFanoutFailedCalls
    expr: sum by (job, namespace, grpc_service, grpc_method) (rate(grpc_server_handled_total{job="tailwater-fanouts",grpc_code=~"Unknown|FailedPrecondition|ResourceExhausted|Internal|Unavailable|DataLoss|DeadlineExceeded"}[5m])) / sum by (job, namespace, grpc_service, grpc_method) (rate(grpc_server_handled_total{job="tailwater-fanouts"}[5m])) > 0.05
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.grpc_service }}/{{ $labels.grpc_method }}: {{ $value }} of all calls fail."
      runbook_url: "docs/operating/runbook.md#slow-or-failing-calls"
  - alert: TailwaterSlowWatchers
    expr: tailwater_fanout_watch_lag_seconds{job="tailwater-fanouts"} > 60 and tailwater_fanout_streams_behind{job="tailwater-fanouts"} > 10
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }}: more than ten watch streams don't keep up, the slowest by {{ $value }} s."
      runbook_url: "docs/operating/runbook.md#slow-watchers"
  - alert: TailwaterStreamMemory
    expr: tailwater_fanout_stream_bytes{job="tailwater-fanouts"} > 0.7 * tailwater_fanout_stream_bytes_max{job="tailwater-fanouts"}
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }}: watch streams hold most of what they may."
      runbook_url: "docs/operating/runbook.md#slow-watchers"
  - alert: TailwaterListsRefused
    expr: increase(tailwater_fanout_lists_refused_total{job="tailwater-fanouts"}[10m]) > 0
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }}: {{ $value }} lists were refused for want of memory in 10 minutes."
      runbook_url: "docs/operating/runbook.md#refused-lists"
  - alert: TailwaterGatewayEmpty
    expr: tailwater_gateway_replicas{job="tailwater-fanouts",state="ready"} < 2
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.instance }}: fewer than two replicas are left to send calls on to."
      runbook_url: "docs/operating/runbook.md#a-gateway-that-is-not-ready"
  - alert: TailwaterFilesShort
    expr: process_open_fds{job="tailwater-fanouts"} > 0.8 * process_max_fds{job="tailwater-fanouts"} or process_open_fds{job="tailwater-members"} > 0.8 * process_max_fds{job="tailwater-members"} or increase(tailwater_connections_refused_total{job="tailwater-fanouts"}[10m]) > 0 or increase(tailwater_connections_refused_total{job="tailwater-members"}[10m]) > 0
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }}: most of the files and sockets that it may have are open, or it refuses connections for want of them."
      runbook_url: "docs/operating/runbook.md#too-few-open-files"
  - alert: TailwaterCondition
    # The kinds that are left out have alerts of their own.
    expr: tailwater_condition{job="tailwater-members",kind!~"archive|audit-log|calls-fail|cell-away|certificate-expires|certificate-rejected|cleanup-behind|corrupt|disk-nearly-full|healing-slow|lagging|last-replica|leader-changes|lists-refused|member-away|memory|mirror|no-leader|no-tail|nospace|open-files|quarantined|quota-nearly-full|reload-failed|slow-apply|slow-disk|slow-peers|slow-watchers|source-changes|storage-errors|tenant-quota|writes-throttled"} == 1 or tailwater_condition{job="tailwater-fanouts",kind!~"archive|audit-log|calls-fail|cell-away|certificate-expires|certificate-rejected|cleanup-behind|corrupt|disk-nearly-full|healing-slow|lagging|last-replica|leader-changes|lists-refused|member-away|memory|mirror|no-leader|no-tail|nospace|open-files|quarantined|quota-nearly-full|reload-failed|slow-apply|slow-disk|slow-peers|slow-watchers|source-changes|storage-errors|tenant-quota|writes-throttled"} == 1
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} has had the condition {{ $labels.kind }} for 15 minutes; `tailwater status` explains it."
      runbook_url: "docs/operating/runbook.md#conditions"
