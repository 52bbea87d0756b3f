# Alert rules over the metrics of raftstate's nodes (docs/reference/metrics.md), for Prometheus.
#
#   rule_files: [alerts.yml]
#   scrape_configs:
#     - job_name: raftstate              # any name that contains "raftstate"; one job per cluster
#       scrape_interval: 15s
#       static_configs:
#         - targets: ["host1:7201", "host2:7201", "host3:7201"]
#
# Each alert has a summary of the problem and an action. `critical`: the cluster is down, or one failure away from it.
# `raftstate status` and `raftstate doctor --url ...` show more.
groups:
  - name: raftstate-cluster
    rules:
      - alert: RaftstateMemberDown
        expr: up{job=~".*raftstate.*"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer scrapes."
          action: "Check whether the node runs and what it logged last, then restart it. If its data is lost, replace it (raftstate member replace)."
      - alert: RaftstateInsufficientMembers
        expr: sum by (job) (up{job=~".*raftstate.*"} == bool 1) <= floor(count by (job) (up{job=~".*raftstate.*"}) / 2)
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Only {{ $value }} nodes of {{ $labels.job }} answer. That is no majority, so writes fail."
          action: "Start the nodes that are down. No acknowledged write is lost. If a majority is lost for good, raftstate status names the node for raftstate recover."
      - alert: RaftstateNoLeader
        expr: raftstate_server_has_leader == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} knows no leader, so its clients wait and then fail."
          action: "If only one node is affected, check its network. If all are, check that a majority runs and that the nodes reach each other's peer ports. A vote also needs a disk (RaftstateDiskHung)."
      - alert: RaftstateSeveralLeaders
        expr: sum by (job) (raftstate_server_is_leader) > 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} nodes of {{ $labels.job }} report that they are the leader."
          action: "A leader that is cut off steps down within a second. Check that the job covers only one cluster. If it does, report a bug."
      - alert: RaftstateManyLeaderChanges
        expr: increase(raftstate_server_leader_changes_seen_total[15m]) >= 4
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} saw {{ $value | humanize }} changes of leader within 15 minutes."
          action: "Look for a slow disk (RaftstateSlowLogWrites), a busy processor or packet loss. On a slow network, raise election_timeout_ms."
      - alert: RaftstatePeerUnreachable
        expr: raftstate_network_peer_connected == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has no connection to member {{ $labels.To }}."
          action: "Check whether that member runs, and whether its peer address is reachable from this node."
      - alert: RaftstateVersionsDiffer
        expr: count by (job) (count by (job, server_version) (raftstate_server_version)) > 1
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: "Nodes of {{ $labels.job }} have run {{ $value }} versions for a day."
          action: "Finish the upgrade. New features stay off until all nodes support them."

  - name: raftstate-requests
    rules:
      - alert: RaftstateProposalsFailed
        expr: sum without (outcome) (rate(raftstate_server_proposals_failed_total[5m])) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} fails {{ $value | humanize }} writes per second."
          action: "Look for elections, a lost majority, a full disk or a full quota (RaftstateAlarm)."
      - alert: RaftstateRequestsHeld
        expr: raftstate_server_requests_held > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} requests wait for a leader at {{ $labels.instance }}."
          action: "See RaftstateNoLeader."
      - alert: RaftstateReadsNotConfirmed
        expr: rate(raftstate_server_read_indexes_failed_total[5m]) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses {{ $value | humanize }} reads per second, because it can't confirm them in time."
          action: "Check its alarms (RaftstateAlarm), whether it reaches the leader, and its lag (RaftstateHighLag)."
      - alert: RaftstateSlowCommits
        expr: histogram_quantile(0.99, rate(raftstate_server_commit_duration_seconds_bucket[5m])) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "1 % of the writes through {{ $labels.instance }} take longer than {{ $value | humanizeDuration }}."
          action: "A write waits for the disks and networks of a majority. Check RaftstateSlowLogWrites on each node, then the processors."
      - alert: RaftstateGrpcErrors
        expr: >-
          sum without (grpc_code, grpc_method, grpc_type) (rate(grpc_server_handled_total{job=~".*raftstate.*",
          grpc_code=~"Unknown|Internal|Unavailable|DataLoss|ResourceExhausted"}[5m]))
          / sum without (grpc_code, grpc_method, grpc_type) (rate(grpc_server_handled_total{job=~".*raftstate.*"}[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the calls to {{ $labels.grpc_service }} on {{ $labels.instance }} fail."
          action: "Group grpc_server_handled_total by grpc_code, and look up the code in docs/reference/errors.md."
      - alert: RaftstateRefusedUsers
        expr: increase(raftstate_server_access_refused_total[5m]) > 5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} keeps refusing requests: {{ $labels.reason }}."
          action: "A program has an old token or lacks a right, or a stranger tries tokens. The program's own error names what is missing; see docs/operations/security.md."

  - name: raftstate-followers
    rules:
      # For nodes that are far apart, add half of their round trip to this limit.
      - alert: RaftstateHighLag
        expr: raftstate_server_follower_visibility_lag_seconds > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Member {{ $labels.To }} shows writes up to {{ $value | humanizeDuration }} after the leader {{ $labels.instance }} has acknowledged them."
          action: "Its bounded reads wait, and its watches are late. Check its processor, disk and network; `raftstate lag` measures what clients see."
      # This compares logs, so it also fires for a member whose lag is unknown.
      - alert: RaftstateFollowerLag
        expr: raftstate_server_follower_lag_seconds > 30
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The log of member {{ $labels.To }} is {{ $value | humanizeDuration }} behind the leader {{ $labels.instance }}."
          action: "Check whether it runs, then its disk and network. If it is too far behind for the log, it gets a snapshot automatically."
      - alert: RaftstateApplyBehind
        expr: raftstate_raft_commit_index - raftstate_raft_applied_index > 5000
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} committed entries still to apply, and its reads wait for them."
          action: "Check its processor and its checkpoints (RaftstateCheckpointOld): a slow disk holds up applying."

  - name: raftstate-disk
    rules:
      - alert: RaftstateDiskHung
        expr: raftstate_disk_hung == 1
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} hangs: a write of the log or the state does not end."
          action: "Check the kernel log, or replace the node on another disk (raftstate member replace). A restart does not help."
      - alert: RaftstateDiskSlow
        expr: avg_over_time(raftstate_disk_slow[2m]) > 0.5
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is slow. Writes wait for it whenever the majority needs this node."
          action: "Run raftstate status to see how slow. Look for throttling and for other programs on the disk, or use a faster one."
      - alert: RaftstateSlowLogWrites
        expr: histogram_quantile(0.99, rate(raftstate_disk_wal_fsync_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "1 % of the log writes on {{ $labels.instance }} take longer than {{ $value | humanizeDuration }}."
          action: "Run raftstate doctor on its data directory. Look for other programs that use the disk, or use a faster one. A leader hands over to a faster node when a write takes 400 ms."
      - alert: RaftstateLogWriteStuck
        expr: raftstate_disk_wal_write_pending_seconds > 2
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "A log write on {{ $labels.instance }} has been running for {{ $value | humanizeDuration }}."
          action: "The disk does not respond. Check the kernel log, and replace the node on another disk. The other nodes keep working."
      - alert: RaftstateSlowApply
        expr: histogram_quantile(0.99, rate(raftstate_server_apply_duration_seconds_bucket[5m])) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "1 % of the state transactions on {{ $labels.instance }} take longer than {{ $value | humanizeDuration }}."
          action: "Check its processor and memory: a state larger than the page cache is read from disk. Also look for transactions over many keys."
      - alert: RaftstateSlowBackendCommits
        expr: histogram_quantile(0.99, rate(raftstate_disk_backend_commit_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "1 % of the state commits on {{ $labels.instance }} take longer than {{ $value | humanizeDuration }}."
          action: "These commits don't sync, so the kernel is throttling them: it can't write dirty pages back fast enough. Use a faster disk, or write less."
      - alert: RaftstateCheckpointOld
        expr: raftstate_disk_checkpoint_age_seconds > 60
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The last durable checkpoint of {{ $labels.instance }} is {{ $value | humanizeDuration }} old. Normally there is a new one every second."
          action: "The disk syncs the state too slowly, or readers use all slots: check the node's log output. Meanwhile its Raft log grows, and a restart takes longer."
      - alert: RaftstateDiskLow
        expr: raftstate_disk_free_bytes < raftstate_disk_soft_floor_bytes + 3 * 1024 * 1024 * 1024
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanize1024 }}B of disk left."
          action: "Free or add some space. Below disk_soft_floor_bytes the node refuses puts, below disk_hard_floor_bytes all writes."
      - alert: RaftstateDiskFillsUp
        expr: predict_linear(raftstate_disk_free_bytes[1h], 4 * 3600) < raftstate_disk_soft_floor_bytes
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "At this rate, the disk of {{ $labels.instance }} will be too full for puts within four hours."
          action: "Find out who writes so much. Free or add some space, or compact the history (raftstate compact), so that the state reuses its room."
      - alert: RaftstateStateNearQuota
        expr: raftstate_mvcc_db_total_size_in_use_in_bytes / raftstate_server_quota_backend_bytes > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The state of {{ $labels.instance }} uses {{ $value | humanizePercentage }} of its quota. At the quota, puts are refused."
          action: "Delete unneeded keys, and compact the history (raftstate compact). Or raise quota_bytes, or state_map_bytes if that is not set, on all nodes."
      - alert: RaftstateLogNearLimit
        expr: raftstate_disk_log_size_in_use_bytes / raftstate_disk_log_map_bytes > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The log of {{ $labels.instance }} uses {{ $value | humanizePercentage }} of its maximum size."
          action: "The log is truncated after each checkpoint, so check RaftstateCheckpointOld first. Otherwise raise log_map_bytes and restart the node."

  - name: raftstate-node
    rules:
      - alert: RaftstateAlarm
        expr: raftstate_server_alarms > 0
        for: 15s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reports a problem: {{ $labels.kind }}."
          action: "Run raftstate status. It explains the problem and says what to do."
      - alert: RaftstateNodeShowsNothing
        expr: raftstate_server_may_read == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} refuses reads, because its data is damaged or incomplete."
          action: "The node repairs itself from the others if it can. Run raftstate status to see the problem and the progress."
      - alert: RaftstateNodeMayNotLead
        expr: raftstate_server_may_lead == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} can't become the leader, so the cluster survives one failure less."
          action: "Run raftstate status to see why."
      - alert: RaftstateLogDamaged
        expr: raftstate_disk_log_damaged_entries > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} log records on {{ $labels.instance }} are damaged, and have not been repaired for five minutes."
          action: "The node fetches them from the other nodes: check that those run and are reachable. Check the disk, and replace the node if it happens again."
      - alert: RaftstateBackupMissing
        # Every node reports the first metric. The second one appears with the first backup.
        expr: count by (job) (raftstate_server_backups_failed) unless on (job) raftstate_server_backup_age_seconds
        for: 26h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has never had a backup."
          action: "Set up raftstate backup as a service, or see what that service logged last. Remove this rule if the cluster needs no backups."
      - alert: RaftstateBackupOld
        expr: min by (job) (raftstate_server_backup_age_seconds) > 26 * 3600
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ if gt $value 1e12 }}{{ $labels.job }} was restored, and has had no backup since.{{ else }}The last backup of {{ $labels.job }} ended {{ $value | humanizeDuration }} ago.{{ end }}"
          action: "See what the backup's service logged last, and whether its place is full. Run raftstate backup by hand. Change the 26 hours if you back up less often than daily."
      - alert: RaftstateBackupFailed
        expr: max by (job) (raftstate_server_backups_failed) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The last backup of {{ $labels.job }} failed."
          action: "Run raftstate doctor --url ... to see where and why. The alert ends when a backup into the same place succeeds, or when you delete the note that doctor names."
      - alert: RaftstateErasePending
        expr: raftstate_server_erase_pending > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} still has data in its files that was erased an hour ago."
          action: "Run raftstate status to see what it waits for: disk space for a second copy of the state, or followers that have not received the erase."
      - alert: RaftstateRestarts
        expr: changes(process_start_time_seconds{job=~".*raftstate.*"}[1h]) > 3
        for: 0m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} was started {{ $value }} times within an hour."
          action: "Its log says why it stopped: a node halts rather than continue with a failed disk or damaged data."
      - alert: RaftstateOpenFiles
        expr: process_open_fds{job=~".*raftstate.*"} / process_max_fds{job=~".*raftstate.*"} > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its file descriptors."
          action: "Raise the limit (ulimit -n, LimitNOFILE=), or look for clients that open too many connections."
      - alert: RaftstateManyClients
        expr: raftstate_server_clients / raftstate_server_clients_max > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanizePercentage }} of the clients that its open files allow."
          action: "Raise the limit (ulimit -n, LimitNOFILE=), and restart the nodes one by one (raftstate may-stop)."
      - alert: RaftstateShortOfMemory
        expr: increase(raftstate_server_clients_refused_total{limit="client_memory_bytes"}[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} keeps refusing calls or closing streams, because clients fill its memory."
          action: "Make fewer calls with large values at once, or raise client_memory_bytes. See docs/reference/limits.md."
      - alert: RaftstateCertificateExpires
        expr: raftstate_tls_certificate_remaining_seconds < 14 * 86400
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}. From then on nobody connects to it."
          action: "Issue a new one (raftstate certs issue), and copy it over the old one. The node takes it without a restart."
      # `raftstate queue metrics --listen HOST:PORT` serves this metric; see docs/operations/monitoring.md.
      - alert: RaftstateQueueStuck
        expr: raftstate_queue_oldest_seconds > 600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A job of the queue {{ $labels.queue }} has waited for a worker for {{ $value | humanizeDuration }}."
          action: "Run raftstate queue list. If the queue has no workers, start them; if all are busy, add some."
      - alert: RaftstateJobsHeld
        expr: raftstate_queue_held_jobs > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The queue {{ $labels.queue }} has jobs on hold ({{ $value }}), because new code would replay them wrongly."
          action: "Run raftstate queue held {{ $labels.queue }} for the reasons. Roll back the deploy, or answer with the command that it prints."
      # A warning stays as long as its job is kept. So this fires for a day after each new one.
      - alert: RaftstateWorkNotUndone
        expr: raftstate_queue_warned_jobs > min_over_time(raftstate_queue_warned_jobs[1d])
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A job of the queue {{ $labels.queue }} has left work that may not have been undone, such as a payment."
          action: "The web UI's Home page and raftstate queue show name the steps. Check what is still in effect, and undo it by hand."
