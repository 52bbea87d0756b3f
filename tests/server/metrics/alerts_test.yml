# For each alert, there are series for which it fires and series for which it does not. Each alert has a job that is
# named after it. `promtool test rules` runs these tests. There are few groups, because each needs its own database.
rule_files: [../../../docs/alerts.yml]
evaluation_interval: 1m
tests:
  - name: fire
    interval: 1m
    input_series:
      - {series: 'up{instance="n1:7201", job="raftstate-RaftstateMemberDown"}', values: '0x60'}
      - {series: 'up{instance="n2:7201", job="raftstate-RaftstateMemberDown"}', values: '1x60'}
      - {series: 'up{instance="n3:7201", job="raftstate-RaftstateMemberDown"}', values: '1x60'}
      - {series: 'up{instance="n1:7201", job="raftstate-RaftstateInsufficientMembers"}', values: '0x60'}
      - {series: 'up{instance="n2:7201", job="raftstate-RaftstateInsufficientMembers"}', values: '0x60'}
      - {series: 'up{instance="n3:7201", job="raftstate-RaftstateInsufficientMembers"}', values: '1x60'}
      - {series: 'raftstate_server_has_leader{instance="n1:7201", job="raftstate-RaftstateNoLeader"}', values: '0x60'}
      - {series: 'raftstate_server_is_leader{instance="n1:7201", job="raftstate-RaftstateSeveralLeaders"}', values: '1x60'}
      - {series: 'raftstate_server_is_leader{instance="n2:7201", job="raftstate-RaftstateSeveralLeaders"}', values: '1x60'}
      - {series: 'raftstate_server_leader_changes_seen_total{instance="n1:7201", job="raftstate-RaftstateManyLeaderChanges"}', values: '0+1x60'}
      - {series: 'raftstate_network_peer_connected{To="2", instance="n1:7201", job="raftstate-RaftstatePeerUnreachable"}', values: '0x60'}
      - {series: 'raftstate_server_proposals_failed_total{instance="n1:7201", job="raftstate-RaftstateProposalsFailed", outcome="not_applied"}', values: '0+60x60'}
      - {series: 'raftstate_server_proposals_failed_total{instance="n1:7201", job="raftstate-RaftstateProposalsFailed", outcome="unknown"}', values: '0+60x60'}
      - {series: 'raftstate_server_requests_held{instance="n1:7201", job="raftstate-RaftstateRequestsHeld"}', values: '3x60'}
      - {series: 'raftstate_server_read_indexes_failed_total{instance="n1:7201", job="raftstate-RaftstateReadsNotConfirmed"}', values: '0+60x60'}
      - {series: 'raftstate_server_commit_duration_seconds_bucket{instance="n1:7201", job="raftstate-RaftstateSlowCommits", le="0.0512"}', values: '0+0x60'}
      - {series: 'raftstate_server_commit_duration_seconds_bucket{instance="n1:7201", job="raftstate-RaftstateSlowCommits", le="0.8192"}', values: '0+0x60'}
      - {series: 'raftstate_server_commit_duration_seconds_bucket{instance="n1:7201", job="raftstate-RaftstateSlowCommits", le="1.6384"}', values: '0+1000x60'}
      - {series: 'raftstate_server_commit_duration_seconds_bucket{instance="n1:7201", job="raftstate-RaftstateSlowCommits", le="+Inf"}', values: '0+1000x60'}
      - {series: 'grpc_server_handled_total{grpc_code="OK", grpc_method="Put", grpc_service="raftstate.v1.KV", grpc_type="unary", instance="n1:7201", job="raftstate-RaftstateGrpcErrors"}', values: '0+900x60'}
      - {series: 'grpc_server_handled_total{grpc_code="Unavailable", grpc_method="Put", grpc_service="raftstate.v1.KV", grpc_type="unary", instance="n1:7201", job="raftstate-RaftstateGrpcErrors"}', values: '0+100x60'}
      - {series: 'grpc_server_handled_total{grpc_code="InvalidArgument", grpc_method="Put", grpc_service="raftstate.v1.KV", grpc_type="unary", instance="n1:7201", job="raftstate-RaftstateGrpcErrors"}', values: '0+500x60'}
      - {series: 'raftstate_server_access_refused_total{instance="n1:7201", job="raftstate-RaftstateRefusedUsers", reason="permission_denied"}', values: '0+10x60'}
      - {series: 'raftstate_server_follower_visibility_lag_seconds{To="2", instance="n1:7201", job="raftstate-RaftstateHighLag"}', values: '0.08x60'}
      - {series: 'raftstate_server_follower_lag_seconds{To="2", instance="n1:7201", job="raftstate-RaftstateFollowerLag"}', values: '40x60'}
      - {series: 'raftstate_raft_commit_index{instance="n1:7201", job="raftstate-RaftstateApplyBehind"}', values: '100000x60'}
      - {series: 'raftstate_raft_applied_index{instance="n1:7201", job="raftstate-RaftstateApplyBehind"}', values: '90000x60'}
      - {series: 'raftstate_disk_wal_fsync_duration_seconds_bucket{instance="n1:7201", job="raftstate-RaftstateSlowLogWrites", le="0.0512"}', values: '0+0x60'}
      - {series: 'raftstate_disk_wal_fsync_duration_seconds_bucket{instance="n1:7201", job="raftstate-RaftstateSlowLogWrites", le="0.8192"}', values: '0+0x60'}
      - {series: 'raftstate_disk_wal_fsync_duration_seconds_bucket{instance="n1:7201", job="raftstate-RaftstateSlowLogWrites", le="1.6384"}', values: '0+1000x60'}
      - {series: 'raftstate_disk_wal_fsync_duration_seconds_bucket{instance="n1:7201", job="raftstate-RaftstateSlowLogWrites", le="+Inf"}', values: '0+1000x60'}
      - {series: 'raftstate_server_apply_duration_seconds_bucket{instance="n1:7201", job="raftstate-RaftstateSlowApply", le="0.0512"}', values: '0+0x60'}
      - {series: 'raftstate_server_apply_duration_seconds_bucket{instance="n1:7201", job="raftstate-RaftstateSlowApply", le="0.8192"}', values: '0+0x60'}
      - {series: 'raftstate_server_apply_duration_seconds_bucket{instance="n1:7201", job="raftstate-RaftstateSlowApply", le="1.6384"}', values: '0+1000x60'}
      - {series: 'raftstate_server_apply_duration_seconds_bucket{instance="n1:7201", job="raftstate-RaftstateSlowApply", le="+Inf"}', values: '0+1000x60'}
      - {series: 'raftstate_disk_backend_commit_duration_seconds_bucket{instance="n1:7201", job="raftstate-RaftstateSlowBackendCommits", le="0.0512"}', values: '0+0x60'}
      - {series: 'raftstate_disk_backend_commit_duration_seconds_bucket{instance="n1:7201", job="raftstate-RaftstateSlowBackendCommits", le="0.8192"}', values: '0+0x60'}
      - {series: 'raftstate_disk_backend_commit_duration_seconds_bucket{instance="n1:7201", job="raftstate-RaftstateSlowBackendCommits", le="1.6384"}', values: '0+1000x60'}
      - {series: 'raftstate_disk_backend_commit_duration_seconds_bucket{instance="n1:7201", job="raftstate-RaftstateSlowBackendCommits", le="+Inf"}', values: '0+1000x60'}
      - {series: 'raftstate_disk_wal_write_pending_seconds{instance="n1:7201", job="raftstate-RaftstateLogWriteStuck"}', values: '3+60x60'}
      - {series: 'raftstate_disk_hung{instance="n1:7201", job="raftstate-RaftstateDiskHung"}', values: '1x60'}
      - {series: 'raftstate_disk_slow{instance="n1:7201", job="raftstate-RaftstateDiskSlow"}', values: '1x60'}
      - {series: 'raftstate_disk_checkpoint_age_seconds{instance="n1:7201", job="raftstate-RaftstateCheckpointOld"}', values: '61+60x60'}
      - {series: 'raftstate_disk_free_bytes{instance="n1:7201", job="raftstate-RaftstateDiskLow"}', values: '2000000000x60'}
      - {series: 'raftstate_disk_soft_floor_bytes{instance="n1:7201", job="raftstate-RaftstateDiskLow"}', values: '1073741824x60'}
      - {series: 'raftstate_disk_free_bytes{instance="n1:7201", job="raftstate-RaftstateDiskFillsUp"}', values: '50000000000-500000000x60'}
      - {series: 'raftstate_disk_soft_floor_bytes{instance="n1:7201", job="raftstate-RaftstateDiskFillsUp"}', values: '1073741824x60'}
      - {series: 'raftstate_mvcc_db_total_size_in_use_in_bytes{instance="n1:7201", job="raftstate-RaftstateStateNearQuota"}', values: '810x60'}
      - {series: 'raftstate_server_quota_backend_bytes{instance="n1:7201", job="raftstate-RaftstateStateNearQuota"}', values: '1000x60'}
      - {series: 'raftstate_disk_log_size_in_use_bytes{instance="n1:7201", job="raftstate-RaftstateLogNearLimit"}', values: '810x60'}
      - {series: 'raftstate_disk_log_map_bytes{instance="n1:7201", job="raftstate-RaftstateLogNearLimit"}', values: '1000x60'}
      - {series: 'raftstate_server_alarms{instance="n1:7201", job="raftstate-RaftstateAlarm", kind="disk"}', values: '1x60'}
      - {series: 'raftstate_server_may_read{instance="n1:7201", job="raftstate-RaftstateNodeShowsNothing"}', values: '0x60'}
      - {series: 'raftstate_server_may_lead{instance="n1:7201", job="raftstate-RaftstateNodeMayNotLead"}', values: '0x60'}
      - {series: 'raftstate_disk_log_damaged_entries{instance="n1:7201", job="raftstate-RaftstateLogDamaged"}', values: '2x60'}
      - {series: 'raftstate_server_backups_failed{instance="n1:7201", job="raftstate-RaftstateBackupFailed"}', values: '1x60'}
      - {series: 'raftstate_server_erase_pending{instance="n1:7201", job="raftstate-RaftstateErasePending"}', values: '1x120'}
      - {series: 'process_start_time_seconds{instance="n1:7201", job="raftstate-RaftstateRestarts"}', values: '1000+300x60'}
      - {series: 'raftstate_tls_certificate_remaining_seconds{instance="n1:7201", job="raftstate-RaftstateCertificateExpires"}', values: '864000x60'}
      - {series: 'process_open_fds{instance="n1:7201", job="raftstate-RaftstateOpenFiles"}', values: '810x60'}
      - {series: 'process_max_fds{instance="n1:7201", job="raftstate-RaftstateOpenFiles"}', values: '1000x60'}
      - {series: 'raftstate_server_clients{instance="n1:7201", job="raftstate-RaftstateManyClients"}', values: '810x60'}
      - {series: 'raftstate_server_clients_max{instance="n1:7201", job="raftstate-RaftstateManyClients"}', values: '1000x60'}
      - {series: 'raftstate_server_clients_refused_total{instance="n1:7201", job="raftstate-RaftstateShortOfMemory", limit="client_memory_bytes"}', values: '0+3x60'}
    promql_expr_test:
      - expr: ALERTS{alertname="RaftstateMemberDown", alertstate="firing", job="raftstate-RaftstateMemberDown"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="RaftstateMemberDown", alertstate="firing", instance="n1:7201", job="raftstate-RaftstateMemberDown", severity="warning"}', value: 1}
      - expr: ALERTS{alertname="RaftstateInsufficientMembers", alertstate="firing", job="raftstate-RaftstateInsufficientMembers"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="RaftstateInsufficientMembers", alertstate="firing", job="raftstate-RaftstateInsufficientMembers", severity="critical"}', value: 1}
      - expr: ALERTS{alertname="RaftstateNoLeader", alertstate="firing", job="raftstate-RaftstateNoLeader"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="RaftstateNoLeader", alertstate="firing", instance="n1:7201", job="raftstate-RaftstateNoLeader", severity="critical"}', value: 1}
      - expr: ALERTS{alertname="RaftstateSeveralLeaders", alertstate="firing", job="raftstate-RaftstateSeveralLeaders"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="RaftstateSeveralLeaders", alertstate="firing", job="raftstate-RaftstateSeveralLeaders", severity="critical"}', value: 1}
      - expr: ALERTS{alertname="RaftstateManyLeaderChanges", alertstate="firing", job="raftstate-RaftstateManyLeaderChanges"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="RaftstateManyLeaderChanges", alertstate="firing", instance="n1:7201", job="raftstate-RaftstateManyLeaderChanges", severity="warning"}', value: 1}
      - expr: ALERTS{alertname="RaftstatePeerUnreachable", alertstate="firing", job="raftstate-RaftstatePeerUnreachable"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="RaftstatePeerUnreachable", alertstate="firing", To="2", instance="n1:7201", job="raftstate-RaftstatePeerUnreachable", severity="warning"}', value: 1}
      - expr: ALERTS{alertname="RaftstateProposalsFailed", alertstate="firing", job="raftstate-RaftstateProposalsFailed"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="RaftstateProposalsFailed", alertstate="firing", instance="n1:7201", job="raftstate-RaftstateProposalsFailed", severity="warning"}', value: 1}
      - expr: ALERTS{alertname="RaftstateRequestsHeld", alertstate="firing", job="raftstate-RaftstateRequestsHeld"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="RaftstateRequestsHeld", alertstate="firing", instance="n1:7201", job="raftstate-RaftstateRequestsHeld", severity="warning"}', value: 1}
      - expr: ALERTS{alertname="RaftstateReadsNotConfirmed", alertstate="firing", job="raftstate-RaftstateReadsNotConfirmed"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="RaftstateReadsNotConfirmed", alertstate="firing", instance="n1:7201", job="raftstate-RaftstateReadsNotConfirmed", severity="warning"}', value: 1}
      - expr: ALERTS{alertname="RaftstateSlowCommits", alertstate="firing", job="raftstate-RaftstateSlowCommits"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="RaftstateSlowCommits", alertstate="firing", instance="n1:7201", job="raftstate-RaftstateSlowCommits", severity="warning"}', value: 1}
      - expr: ALERTS{alertname="RaftstateGrpcErrors", alertstate="firing", job="raftstate-RaftstateGrpcErrors"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="RaftstateGrpcErrors", alertstate="firing", grpc_service="raftstate.v1.KV", instance="n1:7201", job="raftstate-RaftstateGrpcErrors", severity="warning"}', value: 1}
      - expr: ALERTS{alertname="RaftstateRefusedUsers", alertstate="firing", job="raftstate-RaftstateRefusedUsers"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="RaftstateRefusedUsers", alertstate="firing", instance="n1:7201", job="raftstate-RaftstateRefusedUsers", reason="permission_denied", severity="warning"}', value: 1}
      - expr: ALERTS{alertname="RaftstateHighLag", alertstate="firing", job="raftstate-RaftstateHighLag"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="RaftstateHighLag", alertstate="firing", To="2", instance="n1:7201", job="raftstate-RaftstateHighLag", severity="warning"}', value: 1}
      - expr: ALERTS{alertname="RaftstateFollowerLag", alertstate="firing", job="raftstate-RaftstateFollowerLag"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="RaftstateFollowerLag", alertstate="firing", To="2", instance="n1:7201", job="raftstate-RaftstateFollowerLag", severity="warning"}', value: 1}
      - expr: ALERTS{alertname="RaftstateApplyBehind", alertstate="firing", job="raftstate-RaftstateApplyBehind"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="RaftstateApplyBehind", alertstate="firing", instance="n1:7201", job="raftstate-RaftstateApplyBehind", severity="warning"}', value: 1}
      - expr: ALERTS{alertname="RaftstateSlowLogWrites", alertstate="firing", job="raftstate-RaftstateSlowLogWrites"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="RaftstateSlowLogWrites", alertstate="firing", instance="n1:7201", job="raftstate-RaftstateSlowLogWrites", severity="warning"}', value: 1}
      - expr: ALERTS{alertname="RaftstateSlowApply", alertstate="firing", job="raftstate-RaftstateSlowApply"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="RaftstateSlowApply", alertstate="firing", instance="n1:7201", job="raftstate-RaftstateSlowApply", severity="warning"}', value: 1}
      - expr: ALERTS{alertname="RaftstateSlowBackendCommits", alertstate="firing", job="raftstate-RaftstateSlowBackendCommits"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="RaftstateSlowBackendCommits", alertstate="firing", instance="n1:7201", job="raftstate-RaftstateSlowBackendCommits", severity="warning"}', value: 1}
      - expr: ALERTS{alertname="RaftstateLogWriteStuck", alertstate="firing", job="raftstate-RaftstateLogWriteStuck"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="RaftstateLogWriteStuck", alertstate="firing", instance="n1:7201", job="raftstate-RaftstateLogWriteStuck", severity="critical"}', value: 1}
      - expr: ALERTS{alertname="RaftstateDiskHung", alertstate="firing", job="raftstate-RaftstateDiskHung"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="RaftstateDiskHung", alertstate="firing", instance="n1:7201", job="raftstate-RaftstateDiskHung", severity="critical"}', value: 1}
      - expr: ALERTS{alertname="RaftstateDiskSlow", alertstate="firing", job="raftstate-RaftstateDiskSlow"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="RaftstateDiskSlow", alertstate="firing", instance="n1:7201", job="raftstate-RaftstateDiskSlow", severity="warning"}', value: 1}
      - expr: ALERTS{alertname="RaftstateCheckpointOld", alertstate="firing", job="raftstate-RaftstateCheckpointOld"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="RaftstateCheckpointOld", alertstate="firing", instance="n1:7201", job="raftstate-RaftstateCheckpointOld", severity="warning"}', value: 1}
      - expr: ALERTS{alertname="RaftstateDiskLow", alertstate="firing", job="raftstate-RaftstateDiskLow"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="RaftstateDiskLow", alertstate="firing", instance="n1:7201", job="raftstate-RaftstateDiskLow", severity="warning"}', value: 1}
      - expr: ALERTS{alertname="RaftstateDiskFillsUp", alertstate="firing", job="raftstate-RaftstateDiskFillsUp"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="RaftstateDiskFillsUp", alertstate="firing", instance="n1:7201", job="raftstate-RaftstateDiskFillsUp", severity="critical"}', value: 1}
      - expr: ALERTS{alertname="RaftstateStateNearQuota", alertstate="firing", job="raftstate-RaftstateStateNearQuota"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="RaftstateStateNearQuota", alertstate="firing", instance="n1:7201", job="raftstate-RaftstateStateNearQuota", severity="warning"}', value: 1}
      - expr: ALERTS{alertname="RaftstateLogNearLimit", alertstate="firing", job="raftstate-RaftstateLogNearLimit"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="RaftstateLogNearLimit", alertstate="firing", instance="n1:7201", job="raftstate-RaftstateLogNearLimit", severity="warning"}', value: 1}
      - expr: ALERTS{alertname="RaftstateAlarm", alertstate="firing", job="raftstate-RaftstateAlarm"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="RaftstateAlarm", alertstate="firing", instance="n1:7201", job="raftstate-RaftstateAlarm", kind="disk", severity="warning"}', value: 1}
      - expr: ALERTS{alertname="RaftstateNodeShowsNothing", alertstate="firing", job="raftstate-RaftstateNodeShowsNothing"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="RaftstateNodeShowsNothing", alertstate="firing", instance="n1:7201", job="raftstate-RaftstateNodeShowsNothing", severity="critical"}', value: 1}
      - expr: ALERTS{alertname="RaftstateNodeMayNotLead", alertstate="firing", job="raftstate-RaftstateNodeMayNotLead"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="RaftstateNodeMayNotLead", alertstate="firing", instance="n1:7201", job="raftstate-RaftstateNodeMayNotLead", severity="warning"}', value: 1}
      - expr: ALERTS{alertname="RaftstateLogDamaged", alertstate="firing", job="raftstate-RaftstateLogDamaged"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="RaftstateLogDamaged", alertstate="firing", instance="n1:7201", job="raftstate-RaftstateLogDamaged", severity="critical"}', value: 1}
      - expr: ALERTS{alertname="RaftstateBackupFailed", alertstate="firing", job="raftstate-RaftstateBackupFailed"}
        eval_time: 2m
        exp_samples:
          - {labels: 'ALERTS{alertname="RaftstateBackupFailed", alertstate="firing", job="raftstate-RaftstateBackupFailed", severity="warning"}', value: 1}
      - expr: ALERTS{alertname="RaftstateErasePending", alertstate="firing", job="raftstate-RaftstateErasePending"}
        eval_time: 90m
        exp_samples:
          - {labels: 'ALERTS{alertname="RaftstateErasePending", alertstate="firing", instance="n1:7201", job="raftstate-RaftstateErasePending", severity="warning"}', value: 1}
      - expr: ALERTS{alertname="RaftstateRestarts", alertstate="firing", job="raftstate-RaftstateRestarts"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="RaftstateRestarts", alertstate="firing", instance="n1:7201", job="raftstate-RaftstateRestarts", severity="warning"}', value: 1}
      - expr: ALERTS{alertname="RaftstateOpenFiles", alertstate="firing", job="raftstate-RaftstateOpenFiles"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="RaftstateOpenFiles", alertstate="firing", instance="n1:7201", job="raftstate-RaftstateOpenFiles", severity="warning"}', value: 1}
      - expr: ALERTS{alertname="RaftstateManyClients", alertstate="firing", job="raftstate-RaftstateManyClients"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="RaftstateManyClients", alertstate="firing", instance="n1:7201", job="raftstate-RaftstateManyClients", severity="warning"}', value: 1}
      - expr: ALERTS{alertname="RaftstateShortOfMemory", alertstate="firing", job="raftstate-RaftstateShortOfMemory"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="RaftstateShortOfMemory", alertstate="firing", instance="n1:7201", job="raftstate-RaftstateShortOfMemory", limit="client_memory_bytes", severity="warning"}', value: 1}
      - expr: ALERTS{alertname="RaftstateCertificateExpires", alertstate="firing", job="raftstate-RaftstateCertificateExpires"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="RaftstateCertificateExpires", alertstate="firing", instance="n1:7201", job="raftstate-RaftstateCertificateExpires", severity="warning"}', value: 1}
  - name: quiet
    interval: 1m
    input_series:
      - {series: 'up{instance="n1:7201", job="raftstate-RaftstateMemberDown"}', values: '1x60'}
      - {series: 'up{instance="n2:7201", job="raftstate-RaftstateMemberDown"}', values: '1x60'}
      - {series: 'up{instance="n3:7201", job="raftstate-RaftstateMemberDown"}', values: '1x60'}
      - {series: 'up{instance="n1:7201", job="raftstate-RaftstateInsufficientMembers"}', values: '0x60'}
      - {series: 'up{instance="n2:7201", job="raftstate-RaftstateInsufficientMembers"}', values: '1x60'}
      - {series: 'up{instance="n3:7201", job="raftstate-RaftstateInsufficientMembers"}', values: '1x60'}
      - {series: 'raftstate_server_has_leader{instance="n1:7201", job="raftstate-RaftstateNoLeader"}', values: '1x60'}
      - {series: 'raftstate_server_is_leader{instance="n1:7201", job="raftstate-RaftstateSeveralLeaders"}', values: '1x60'}
      - {series: 'raftstate_server_is_leader{instance="n2:7201", job="raftstate-RaftstateSeveralLeaders"}', values: '0x60'}
      - {series: 'raftstate_server_leader_changes_seen_total{instance="n1:7201", job="raftstate-RaftstateManyLeaderChanges"}', values: '0+0x10 1+0x50'}
      - {series: 'raftstate_network_peer_connected{To="2", instance="n1:7201", job="raftstate-RaftstatePeerUnreachable"}', values: '1x60'}
      - {series: 'raftstate_server_proposals_failed_total{instance="n1:7201", job="raftstate-RaftstateProposalsFailed", outcome="not_applied"}', values: '0+1x60'}
      - {series: 'raftstate_server_proposals_failed_total{instance="n1:7201", job="raftstate-RaftstateProposalsFailed", outcome="unknown"}', values: '0+1x60'}
      - {series: 'raftstate_server_requests_held{instance="n1:7201", job="raftstate-RaftstateRequestsHeld"}', values: '3 0x60'}
      - {series: 'raftstate_server_read_indexes_failed_total{instance="n1:7201", job="raftstate-RaftstateReadsNotConfirmed"}', values: '0+1x60'}
      - {series: 'raftstate_server_commit_duration_seconds_bucket{instance="n1:7201", job="raftstate-RaftstateSlowCommits", le="0.0512"}', values: '0+1000x60'}
      - {series: 'raftstate_server_commit_duration_seconds_bucket{instance="n1:7201", job="raftstate-RaftstateSlowCommits", le="0.8192"}', values: '0+1000x60'}
      - {series: 'raftstate_server_commit_duration_seconds_bucket{instance="n1:7201", job="raftstate-RaftstateSlowCommits", le="1.6384"}', values: '0+1000x60'}
      - {series: 'raftstate_server_commit_duration_seconds_bucket{instance="n1:7201", job="raftstate-RaftstateSlowCommits", le="+Inf"}', values: '0+1000x60'}
      - {series: 'grpc_server_handled_total{grpc_code="OK", grpc_method="Put", grpc_service="raftstate.v1.KV", grpc_type="unary", instance="n1:7201", job="raftstate-RaftstateGrpcErrors"}', values: '0+900x60'}
      - {series: 'grpc_server_handled_total{grpc_code="Unavailable", grpc_method="Put", grpc_service="raftstate.v1.KV", grpc_type="unary", instance="n1:7201", job="raftstate-RaftstateGrpcErrors"}', values: '0+10x60'}
      - {series: 'grpc_server_handled_total{grpc_code="InvalidArgument", grpc_method="Put", grpc_service="raftstate.v1.KV", grpc_type="unary", instance="n1:7201", job="raftstate-RaftstateGrpcErrors"}', values: '0+500x60'}
      - {series: 'raftstate_server_access_refused_total{instance="n1:7201", job="raftstate-RaftstateRefusedUsers", reason="permission_denied"}', values: '0x25 50x35'}
      - {series: 'raftstate_server_follower_visibility_lag_seconds{To="2", instance="n1:7201", job="raftstate-RaftstateHighLag"}', values: '0.02x60'}
      - {series: 'raftstate_server_follower_lag_seconds{To="2", instance="n1:7201", job="raftstate-RaftstateFollowerLag"}', values: '2x60'}
      - {series: 'raftstate_raft_commit_index{instance="n1:7201", job="raftstate-RaftstateApplyBehind"}', values: '100000x60'}
      - {series: 'raftstate_raft_applied_index{instance="n1:7201", job="raftstate-RaftstateApplyBehind"}', values: '99990x60'}
      - {series: 'raftstate_disk_wal_fsync_duration_seconds_bucket{instance="n1:7201", job="raftstate-RaftstateSlowLogWrites", le="0.0512"}', values: '0+1000x60'}
      - {series: 'raftstate_disk_wal_fsync_duration_seconds_bucket{instance="n1:7201", job="raftstate-RaftstateSlowLogWrites", le="0.8192"}', values: '0+1000x60'}
      - {series: 'raftstate_disk_wal_fsync_duration_seconds_bucket{instance="n1:7201", job="raftstate-RaftstateSlowLogWrites", le="1.6384"}', values: '0+1000x60'}
      - {series: 'raftstate_disk_wal_fsync_duration_seconds_bucket{instance="n1:7201", job="raftstate-RaftstateSlowLogWrites", le="+Inf"}', values: '0+1000x60'}
      - {series: 'raftstate_server_apply_duration_seconds_bucket{instance="n1:7201", job="raftstate-RaftstateSlowApply", le="0.0512"}', values: '0+1000x60'}
      - {series: 'raftstate_server_apply_duration_seconds_bucket{instance="n1:7201", job="raftstate-RaftstateSlowApply", le="0.8192"}', values: '0+1000x60'}
      - {series: 'raftstate_server_apply_duration_seconds_bucket{instance="n1:7201", job="raftstate-RaftstateSlowApply", le="1.6384"}', values: '0+1000x60'}
      - {series: 'raftstate_server_apply_duration_seconds_bucket{instance="n1:7201", job="raftstate-RaftstateSlowApply", le="+Inf"}', values: '0+1000x60'}
      - {series: 'raftstate_disk_backend_commit_duration_seconds_bucket{instance="n1:7201", job="raftstate-RaftstateSlowBackendCommits", le="0.0512"}', values: '0+1000x60'}
      - {series: 'raftstate_disk_backend_commit_duration_seconds_bucket{instance="n1:7201", job="raftstate-RaftstateSlowBackendCommits", le="0.8192"}', values: '0+1000x60'}
      - {series: 'raftstate_disk_backend_commit_duration_seconds_bucket{instance="n1:7201", job="raftstate-RaftstateSlowBackendCommits", le="1.6384"}', values: '0+1000x60'}
      - {series: 'raftstate_disk_backend_commit_duration_seconds_bucket{instance="n1:7201", job="raftstate-RaftstateSlowBackendCommits", le="+Inf"}', values: '0+1000x60'}
      - {series: 'raftstate_disk_wal_write_pending_seconds{instance="n1:7201", job="raftstate-RaftstateLogWriteStuck"}', values: '0.01x60'}
      - {series: 'raftstate_disk_hung{instance="n1:7201", job="raftstate-RaftstateDiskHung"}', values: '0x60'}
      - {series: 'raftstate_disk_slow{instance="n1:7201", job="raftstate-RaftstateDiskSlow"}', values: '0x60'}
      - {series: 'raftstate_disk_checkpoint_age_seconds{instance="n1:7201", job="raftstate-RaftstateCheckpointOld"}', values: '1x60'}
      - {series: 'raftstate_disk_free_bytes{instance="n1:7201", job="raftstate-RaftstateDiskLow"}', values: '50000000000x60'}
      - {series: 'raftstate_disk_soft_floor_bytes{instance="n1:7201", job="raftstate-RaftstateDiskLow"}', values: '1073741824x60'}
      - {series: 'raftstate_disk_free_bytes{instance="n1:7201", job="raftstate-RaftstateDiskFillsUp"}', values: '50000000000-1000000x60'}
      - {series: 'raftstate_disk_soft_floor_bytes{instance="n1:7201", job="raftstate-RaftstateDiskFillsUp"}', values: '1073741824x60'}
      - {series: 'raftstate_mvcc_db_total_size_in_use_in_bytes{instance="n1:7201", job="raftstate-RaftstateStateNearQuota"}', values: '790x60'}
      - {series: 'raftstate_server_quota_backend_bytes{instance="n1:7201", job="raftstate-RaftstateStateNearQuota"}', values: '1000x60'}
      - {series: 'raftstate_disk_log_size_in_use_bytes{instance="n1:7201", job="raftstate-RaftstateLogNearLimit"}', values: '790x60'}
      - {series: 'raftstate_disk_log_map_bytes{instance="n1:7201", job="raftstate-RaftstateLogNearLimit"}', values: '1000x60'}
      - {series: 'raftstate_server_alarms{instance="n1:7201", job="raftstate-RaftstateAlarm", kind="disk"}', values: '0x60'}
      - {series: 'raftstate_server_may_read{instance="n1:7201", job="raftstate-RaftstateNodeShowsNothing"}', values: '1x60'}
      - {series: 'raftstate_server_may_lead{instance="n1:7201", job="raftstate-RaftstateNodeMayNotLead"}', values: '1x60'}
      - {series: 'raftstate_disk_log_damaged_entries{instance="n1:7201", job="raftstate-RaftstateLogDamaged"}', values: '2x3 0x57'}
      - {series: 'raftstate_server_backups_failed{instance="n1:7201", job="raftstate-RaftstateBackupFailed"}', values: '0x60'}
      - {series: 'raftstate_server_erase_pending{instance="n1:7201", job="raftstate-RaftstateErasePending"}', values: '1x30 0x90'}
      - {series: 'process_start_time_seconds{instance="n1:7201", job="raftstate-RaftstateRestarts"}', values: '1000x30 5000x30'}
      - {series: 'raftstate_tls_certificate_remaining_seconds{instance="n1:7201", job="raftstate-RaftstateCertificateExpires"}', values: '1728000x60'}
      - {series: 'process_open_fds{instance="n1:7201", job="raftstate-RaftstateOpenFiles"}', values: '700x60'}
      - {series: 'process_max_fds{instance="n1:7201", job="raftstate-RaftstateOpenFiles"}', values: '1000x60'}
      - {series: 'raftstate_server_clients{instance="n1:7201", job="raftstate-RaftstateManyClients"}', values: '700x60'}
      - {series: 'raftstate_server_clients_max{instance="n1:7201", job="raftstate-RaftstateManyClients"}', values: '1000x60'}
      - {series: 'raftstate_server_clients_refused_total{instance="n1:7201", job="raftstate-RaftstateShortOfMemory", limit="client_memory_bytes"}', values: '5x60'}
    promql_expr_test:
      - expr: ALERTS{alertname="RaftstateMemberDown", alertstate="firing", job="raftstate-RaftstateMemberDown"}
        eval_time: 30m
        exp_samples: []
      - expr: ALERTS{alertname="RaftstateInsufficientMembers", alertstate="firing", job="raftstate-RaftstateInsufficientMembers"}
        eval_time: 30m
        exp_samples: []
      - expr: ALERTS{alertname="RaftstateNoLeader", alertstate="firing", job="raftstate-RaftstateNoLeader"}
        eval_time: 30m
        exp_samples: []
      - expr: ALERTS{alertname="RaftstateSeveralLeaders", alertstate="firing", job="raftstate-RaftstateSeveralLeaders"}
        eval_time: 30m
        exp_samples: []
      - expr: ALERTS{alertname="RaftstateManyLeaderChanges", alertstate="firing", job="raftstate-RaftstateManyLeaderChanges"}
        eval_time: 30m
        exp_samples: []
      - expr: ALERTS{alertname="RaftstatePeerUnreachable", alertstate="firing", job="raftstate-RaftstatePeerUnreachable"}
        eval_time: 30m
        exp_samples: []
      - expr: ALERTS{alertname="RaftstateProposalsFailed", alertstate="firing", job="raftstate-RaftstateProposalsFailed"}
        eval_time: 30m
        exp_samples: []
      - expr: ALERTS{alertname="RaftstateRequestsHeld", alertstate="firing", job="raftstate-RaftstateRequestsHeld"}
        eval_time: 30m
        exp_samples: []
      - expr: ALERTS{alertname="RaftstateReadsNotConfirmed", alertstate="firing", job="raftstate-RaftstateReadsNotConfirmed"}
        eval_time: 30m
        exp_samples: []
      - expr: ALERTS{alertname="RaftstateSlowCommits", alertstate="firing", job="raftstate-RaftstateSlowCommits"}
        eval_time: 30m
        exp_samples: []
      - expr: ALERTS{alertname="RaftstateGrpcErrors", alertstate="firing", job="raftstate-RaftstateGrpcErrors"}
        eval_time: 30m
        exp_samples: []
      - expr: ALERTS{alertname="RaftstateRefusedUsers", alertstate="firing", job="raftstate-RaftstateRefusedUsers"}
        eval_time: 30m
        exp_samples: []
      - expr: ALERTS{alertname="RaftstateHighLag", alertstate="firing", job="raftstate-RaftstateHighLag"}
        eval_time: 30m
        exp_samples: []
      - expr: ALERTS{alertname="RaftstateFollowerLag", alertstate="firing", job="raftstate-RaftstateFollowerLag"}
        eval_time: 30m
        exp_samples: []
      - expr: ALERTS{alertname="RaftstateApplyBehind", alertstate="firing", job="raftstate-RaftstateApplyBehind"}
        eval_time: 30m
        exp_samples: []
      - expr: ALERTS{alertname="RaftstateSlowLogWrites", alertstate="firing", job="raftstate-RaftstateSlowLogWrites"}
        eval_time: 30m
        exp_samples: []
      - expr: ALERTS{alertname="RaftstateSlowApply", alertstate="firing", job="raftstate-RaftstateSlowApply"}
        eval_time: 30m
        exp_samples: []
      - expr: ALERTS{alertname="RaftstateSlowBackendCommits", alertstate="firing", job="raftstate-RaftstateSlowBackendCommits"}
        eval_time: 30m
        exp_samples: []
      - expr: ALERTS{alertname="RaftstateLogWriteStuck", alertstate="firing", job="raftstate-RaftstateLogWriteStuck"}
        eval_time: 30m
        exp_samples: []
      - expr: ALERTS{alertname="RaftstateDiskHung", alertstate="firing", job="raftstate-RaftstateDiskHung"}
        eval_time: 30m
        exp_samples: []
      - expr: ALERTS{alertname="RaftstateDiskSlow", alertstate="firing", job="raftstate-RaftstateDiskSlow"}
        eval_time: 30m
        exp_samples: []
      - expr: ALERTS{alertname="RaftstateCheckpointOld", alertstate="firing", job="raftstate-RaftstateCheckpointOld"}
        eval_time: 30m
        exp_samples: []
      - expr: ALERTS{alertname="RaftstateDiskLow", alertstate="firing", job="raftstate-RaftstateDiskLow"}
        eval_time: 30m
        exp_samples: []
      - expr: ALERTS{alertname="RaftstateDiskFillsUp", alertstate="firing", job="raftstate-RaftstateDiskFillsUp"}
        eval_time: 30m
        exp_samples: []
      - expr: ALERTS{alertname="RaftstateStateNearQuota", alertstate="firing", job="raftstate-RaftstateStateNearQuota"}
        eval_time: 30m
        exp_samples: []
      - expr: ALERTS{alertname="RaftstateLogNearLimit", alertstate="firing", job="raftstate-RaftstateLogNearLimit"}
        eval_time: 30m
        exp_samples: []
      - expr: ALERTS{alertname="RaftstateAlarm", alertstate="firing", job="raftstate-RaftstateAlarm"}
        eval_time: 30m
        exp_samples: []
      - expr: ALERTS{alertname="RaftstateNodeShowsNothing", alertstate="firing", job="raftstate-RaftstateNodeShowsNothing"}
        eval_time: 30m
        exp_samples: []
      - expr: ALERTS{alertname="RaftstateNodeMayNotLead", alertstate="firing", job="raftstate-RaftstateNodeMayNotLead"}
        eval_time: 30m
        exp_samples: []
      - expr: ALERTS{alertname="RaftstateLogDamaged", alertstate="firing", job="raftstate-RaftstateLogDamaged"}
        eval_time: 30m
        exp_samples: []
      - expr: ALERTS{alertname="RaftstateBackupFailed", alertstate="firing", job="raftstate-RaftstateBackupFailed"}
        eval_time: 30m
        exp_samples: []
      - expr: ALERTS{alertname="RaftstateErasePending", alertstate="firing", job="raftstate-RaftstateErasePending"}
        eval_time: 90m
        exp_samples: []
      - expr: ALERTS{alertname="RaftstateRestarts", alertstate="firing", job="raftstate-RaftstateRestarts"}
        eval_time: 30m
        exp_samples: []
      - expr: ALERTS{alertname="RaftstateOpenFiles", alertstate="firing", job="raftstate-RaftstateOpenFiles"}
        eval_time: 30m
        exp_samples: []
      - expr: ALERTS{alertname="RaftstateManyClients", alertstate="firing", job="raftstate-RaftstateManyClients"}
        eval_time: 30m
        exp_samples: []
      - expr: ALERTS{alertname="RaftstateShortOfMemory", alertstate="firing", job="raftstate-RaftstateShortOfMemory"}
        eval_time: 30m
        exp_samples: []
      - expr: ALERTS{alertname="RaftstateCertificateExpires", alertstate="firing", job="raftstate-RaftstateCertificateExpires"}
        eval_time: 30m
        exp_samples: []
  - name: fire, after a day
    interval: 1m
    input_series:
      - {series: 'raftstate_server_version{instance="n1:7201", job="raftstate-RaftstateVersionsDiffer", server_version="0.8.0"}', values: '1x3000'}
      - {series: 'raftstate_server_version{instance="n2:7201", job="raftstate-RaftstateVersionsDiffer", server_version="0.9.0"}', values: '1x3000'}
      - {series: 'raftstate_server_backup_age_seconds{instance="n1:7201", job="raftstate-RaftstateBackupOld"}', values: '0+60x3000'}
      - {series: 'raftstate_server_backups_failed{instance="n1:7201", job="raftstate-RaftstateBackupMissing"}', values: '0x3000'}
    promql_expr_test:
      - expr: ALERTS{alertname="RaftstateVersionsDiffer", alertstate="firing", job="raftstate-RaftstateVersionsDiffer"}
        eval_time: 25h
        exp_samples:
          - {labels: 'ALERTS{alertname="RaftstateVersionsDiffer", alertstate="firing", job="raftstate-RaftstateVersionsDiffer", severity="warning"}', value: 1}
      - expr: ALERTS{alertname="RaftstateBackupOld", alertstate="firing", job="raftstate-RaftstateBackupOld"}
        eval_time: 27h
        exp_samples:
          - {labels: 'ALERTS{alertname="RaftstateBackupOld", alertstate="firing", job="raftstate-RaftstateBackupOld", severity="warning"}', value: 1}
      - expr: ALERTS{alertname="RaftstateBackupMissing", alertstate="firing", job="raftstate-RaftstateBackupMissing"}
        eval_time: 27h
        exp_samples:
          - {labels: 'ALERTS{alertname="RaftstateBackupMissing", alertstate="firing", job="raftstate-RaftstateBackupMissing", severity="warning"}', value: 1}
  - name: quiet, after a day
    interval: 1m
    input_series:
      - {series: 'raftstate_server_version{instance="n1:7201", job="raftstate-RaftstateVersionsDiffer", server_version="0.9.0"}', values: '1x3000'}
      - {series: 'raftstate_server_version{instance="n2:7201", job="raftstate-RaftstateVersionsDiffer", server_version="0.9.0"}', values: '1x3000'}
      - {series: 'raftstate_server_backup_age_seconds{instance="n1:7201", job="raftstate-RaftstateBackupOld"}', values: '0+30x3000'}
      - {series: 'raftstate_server_backups_failed{instance="n1:7201", job="raftstate-RaftstateBackupMissing"}', values: '0x3000'}
      - {series: 'raftstate_server_backups_failed{instance="n2:7201", job="raftstate-RaftstateBackupMissing"}', values: '0x3000'}
      - {series: 'raftstate_server_backup_age_seconds{instance="n1:7201", job="raftstate-RaftstateBackupMissing"}', values: '_x1440 0+60x1560'}
    promql_expr_test:
      - expr: ALERTS{alertname="RaftstateVersionsDiffer", alertstate="firing", job="raftstate-RaftstateVersionsDiffer"}
        eval_time: 25h
        exp_samples: []
      - expr: ALERTS{alertname="RaftstateBackupOld", alertstate="firing", job="raftstate-RaftstateBackupOld"}
        eval_time: 27h
        exp_samples: []
      - expr: ALERTS{alertname="RaftstateBackupMissing", alertstate="firing", job="raftstate-RaftstateBackupMissing"}
        eval_time: 27h
        exp_samples: []
  - name: fire, queues
    interval: 1m
    input_series:
      - {series: 'raftstate_queue_oldest_seconds{job="raftstate-RaftstateQueueStuck", queue="mail"}', values: '0+60x40'}
    promql_expr_test:
      - expr: ALERTS{alertname="RaftstateQueueStuck", alertstate="firing", job="raftstate-RaftstateQueueStuck"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="RaftstateQueueStuck", alertstate="firing", job="raftstate-RaftstateQueueStuck", queue="mail", severity="warning"}', value: 1}
  - name: quiet, queues
    interval: 1m
    input_series:
      - {series: 'raftstate_queue_oldest_seconds{job="raftstate-RaftstateQueueStuck", queue="mail"}', values: '30x40'}
    promql_expr_test:
      - expr: ALERTS{alertname="RaftstateQueueStuck", alertstate="firing", job="raftstate-RaftstateQueueStuck"}
        eval_time: 30m
        exp_samples: []
  - name: fire, held jobs
    interval: 1m
    input_series:
      - {series: 'raftstate_queue_held_jobs{job="raftstate-RaftstateJobsHeld", queue="mail"}', values: '1x40'}
    promql_expr_test:
      - expr: ALERTS{alertname="RaftstateJobsHeld", alertstate="firing", job="raftstate-RaftstateJobsHeld"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="RaftstateJobsHeld", alertstate="firing", job="raftstate-RaftstateJobsHeld", queue="mail", severity="warning"}', value: 1}
  - name: quiet, held jobs
    interval: 1m
    input_series:
      - {series: 'raftstate_queue_held_jobs{job="raftstate-RaftstateJobsHeld", queue="mail"}', values: '0x40'}
    promql_expr_test:
      - expr: ALERTS{alertname="RaftstateJobsHeld", alertstate="firing", job="raftstate-RaftstateJobsHeld"}
        eval_time: 30m
        exp_samples: []
  - name: fire, work that was not undone
    interval: 1m
    input_series:
      - {series: 'raftstate_queue_warned_jobs{job="raftstate-RaftstateWorkNotUndone", queue="mail"}', values: '2x10 3x30'}
    promql_expr_test:
      - expr: ALERTS{alertname="RaftstateWorkNotUndone", alertstate="firing", job="raftstate-RaftstateWorkNotUndone"}
        eval_time: 30m
        exp_samples:
          - {labels: 'ALERTS{alertname="RaftstateWorkNotUndone", alertstate="firing", job="raftstate-RaftstateWorkNotUndone", queue="mail", severity="warning"}', value: 1}
  - name: quiet, work that was not undone
    interval: 1m
    input_series:
      - {series: 'raftstate_queue_warned_jobs{job="raftstate-RaftstateWorkNotUndone", queue="mail"}', values: '3x10 2x30'}
    promql_expr_test:
      - expr: ALERTS{alertname="RaftstateWorkNotUndone", alertstate="firing", job="raftstate-RaftstateWorkNotUndone"}
        eval_time: 30m
        exp_samples: []
