# Tests of alerts.yml. Each one lists all alerts that fire.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: brief faults and a stale follower raise no alert
    interval: 1m
    input_series:
      - series: 'up{job="shoal", instance="h1"}'
        values: 1x90
      - series: 'shoal_raft_is_manager{job="shoal", instance="h1"}'
        values: 1x90
      - series: 'shoal_raft_is_leader{job="shoal", instance="h1"}'
        values: 1x90
      - series: 'shoal_node_has_leader{job="shoal", instance="h1"}'
        values: 1x10 0 1x80
      - series: 'shoal_raft_term{job="shoal", instance="h1"}'
        values: 1x10 2x80
      - series: 'shoal_store_nodes_down{job="shoal", instance="h1"}'
        values: 0x10 1 1 0x80
      - series: 'shoal_store_node_conditions{job="shoal", instance="h1", condition="EngineDown"}'
        values: 0x90
      - series: 'shoal_node_engine_up{job="shoal", instance="h1"}'
        values: 1x10 0 1x80
      - series: 'shoal_raft_disk_full{job="shoal", instance="h1"}'
        values: 0x90
      - series: 'shoal_node_disk_used_percent{job="shoal", instance="h1"}'
        values: 89x90
      - series: 'shoal_node_certificate_renewal_timestamp_seconds{job="shoal", instance="h1"}'
        values: 600x11 99999x80
      - series: 'shoal_node_corrupt_files{job="shoal", instance="h1"}'
        values: 0x90
      - series: 'shoal_backup_last_failed{job="shoal", instance="h1"}'
        values: 0x90
      - series: 'shoal_backup_last_success_timestamp_seconds{job="shoal", instance="h1"}'
        values: 0+60x90
      - series: 'shoal_backup_interval_seconds{job="shoal", instance="h1"}'
        values: 60x90
      - series: 'shoal_store_tasks_pending{job="shoal", instance="h1"}'
        values: 0x5 3x5 0x80
      - series: 'shoal_store_tasks_waiting_for_volume{job="shoal", instance="h1"}'
        values: 0x90
      - series: 'shoal_tasks_failed_total{job="shoal", instance="h1"}'
        values: 0x10 3x80
      - series: 'shoal_tasks_rejected_total{job="shoal", instance="h1"}'
        values: 0x90
      - series: 'shoal_mesh_port_unavailable{job="shoal", instance="h1", service="web", port="80"}'
        values: 0x90
      - series: 'shoal_mesh_refused_total{job="shoal", instance="h1", service="web"}'
        values: 0x10 5x80
      - series: 'shoal_overlay_unready{job="shoal", instance="h1"}'
        values: 0x90
      - series: 'shoal_names_unserved{job="shoal", instance="h1"}'
        values: 0x90
      - series: 'shoal_peer_up{job="shoal", instance="h1", datacenter="east"}'
        values: 1x90
      - series: 'shoal_raft_is_leader{job="shoal", instance="stale"}'
        values: 0x90
      - series: 'shoal_store_nodes_down{job="shoal", instance="stale"}'
        values: 2x90
      - series: 'shoal_backup_interval_seconds{job="shoal", instance="stale"}'
        values: 0x90
      - series: 'shoal_backup_last_success_timestamp_seconds{job="shoal", instance="stale"}'
        values: 0x90
      - series: 'shoal_peer_up{job="shoal", instance="stale", datacenter="east"}'
        values: 0x90
      - series: 'up{job="other", instance="db"}'
        values: 0x90
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing"}[90m])
        eval_time: 90m
        exp_samples: []
  - name: a lost quorum raises one alert, not one per node
    interval: 1m
    input_series:
      - series: 'shoal_node_has_leader{job="shoal", instance="h1"}'
        values: 0x30
      - series: 'shoal_node_has_leader{job="shoal", instance="h2"}'
        values: 0x30
    promql_expr_test:
      - expr: count without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="ShoalNoLeader", job="shoal"}', value: 1}
  - name: one node is cut off
    interval: 1m
    input_series:
      - series: 'shoal_node_has_leader{job="shoal", instance="h1"}'
        values: 0x30
      - series: 'shoal_node_has_leader{job="shoal", instance="h2"}'
        values: 1x30
    promql_expr_test:
      - expr: count without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="ShoalNodeDisconnected", job="shoal", instance="h1"}', value: 1}
  - name: a daemon stops
    interval: 1m
    input_series:
      - series: 'up{job="shoal", instance="h1"}'
        values: 1 1 0x30
      - series: 'shoal_raft_is_manager{job="shoal", instance="h1"}'
        values: 0 0 stale
    promql_expr_test:
      - expr: count without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="ShoalNodeNotScraped", job="shoal", instance="h1"}', value: 1}
  - name: the leader sees failed nodes and waiting tasks
    interval: 1m
    input_series:
      - series: 'shoal_raft_is_leader{job="shoal", instance="h1"}'
        values: 1x90
      - series: 'shoal_store_nodes_down{job="shoal", instance="h1"}'
        values: 1x30
      - series: 'shoal_store_node_conditions{job="shoal", instance="h1", condition="EngineDown"}'
        values: 1x30
      - series: 'shoal_store_tasks_pending{job="shoal", instance="h1"}'
        values: 2x30
      - series: 'shoal_store_tasks_waiting_for_volume{job="shoal", instance="h1"}'
        values: 1x30
    promql_expr_test:
      - expr: count without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="ShoalNodesDown", job="shoal"}', value: 1}
          - {labels: '{alertname="ShoalNodeCondition", job="shoal", condition="EngineDown"}', value: 1}
          - {labels: '{alertname="ShoalTasksPending", job="shoal"}', value: 1}
          - {labels: '{alertname="ShoalTasksWaitingForVolume", job="shoal"}', value: 1}
  - name: a manager's disk fails
    interval: 1m
    input_series:
      - series: 'shoal_raft_disk_full{job="shoal", instance="h1"}'
        values: 1x30
      - series: 'shoal_node_disk_used_percent{job="shoal", instance="h1"}'
        values: 100x30
      - series: 'shoal_node_corrupt_files{job="shoal", instance="h1"}'
        values: 1x30
      - series: 'shoal_backup_last_failed{job="shoal", instance="h1"}'
        values: 1x30
      - series: 'shoal_raft_term{job="shoal", instance="h1"}'
        values: 1+1x30
    promql_expr_test:
      - expr: count without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="ShoalRaftDiskFull", job="shoal", instance="h1"}', value: 1}
          - {labels: '{alertname="ShoalDiskNearlyFull", job="shoal", instance="h1"}', value: 1}
          - {labels: '{alertname="ShoalCorruptFiles", job="shoal", instance="h1"}', value: 1}
          - {labels: '{alertname="ShoalBackupFailed", job="shoal", instance="h1"}', value: 1}
          - {labels: '{alertname="ShoalRaftElections", job="shoal"}', value: 1}
  - name: the state reaches 80% of its budget
    interval: 1m
    input_series:
      - series: 'shoal_raft_is_leader{job="shoal", instance="h1"}'
        values: 1x30
      - series: 'shoal_store_size_bytes{job="shoal", instance="h1"}'
        values: 79x10 81x20
      - series: 'shoal_store_budget_bytes{job="shoal", instance="h1"}'
        values: 100x30
    promql_expr_test:
      - expr: count without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="ShoalStateNearlyFull", job="shoal"}', value: 1}
  - name: a renewal and the backups are overdue
    interval: 1m
    input_series:
      - series: 'shoal_node_certificate_renewal_timestamp_seconds{job="shoal", instance="h1"}'
        values: 60x90
      - series: 'shoal_backup_last_success_timestamp_seconds{job="shoal", instance="h1"}'
        values: 0x90
      - series: 'shoal_backup_interval_seconds{job="shoal", instance="h1"}'
        values: 60x90
    promql_expr_test:
      - expr: count without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 80m
        exp_samples:
          - {labels: '{alertname="ShoalCertificateNotRenewed", job="shoal", instance="h1"}', value: 1}
          - {labels: '{alertname="ShoalBackupMissing", job="shoal", instance="h1"}', value: 1}
  - name: the backup of a volume fails
    interval: 1m
    input_series:
      - series: 'shoal_volume_protection_alerts{job="shoal", instance="h1"}'
        values: 1x30
      - series: 'shoal_raft_is_leader{job="shoal", instance="h1"}'
        values: 1x30
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", alertname="ShoalVolumeProtectionFailing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="ShoalVolumeProtectionFailing"}', value: 1}
  - name: the engine is down and tasks fail
    interval: 1m
    input_series:
      - series: 'shoal_node_engine_up{job="shoal", instance="h1"}'
        values: 0x30
      - series: 'shoal_tasks_failed_total{job="shoal", instance="h1"}'
        values: 0+1x30
      - series: 'shoal_tasks_rejected_total{job="shoal", instance="h1"}'
        values: 0+1x30
    promql_expr_test:
      - expr: count without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="ShoalEngineDown", job="shoal", instance="h1"}', value: 1}
          - {labels: '{alertname="ShoalTasksFailing", job="shoal", instance="h1"}', value: 1}
  - name: traffic does not arrive
    interval: 1m
    input_series:
      - series: 'shoal_mesh_port_unavailable{job="shoal", instance="h1", service="web", port="80"}'
        values: 1x30
      - series: 'shoal_mesh_refused_total{job="shoal", instance="h1", service="web"}'
        values: 0+5x30
      - series: 'shoal_overlay_unready{job="shoal", instance="h1"}'
        values: 0x30
      - series: 'shoal_names_unserved{job="shoal", instance="h1"}'
        values: 1x30
      - series: 'shoal_peer_up{job="shoal", instance="h1", datacenter="east"}'
        values: 0x30
    promql_expr_test:
      - expr: count without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="ShoalPortUnavailable", job="shoal", instance="h1", service="web"}', value: 1}
          - {labels: '{alertname="ShoalConnectionsRefused", job="shoal", service="web"}', value: 1}
          - {labels: '{alertname="ShoalOverlayUnready", job="shoal", instance="h1"}', value: 1}
          - {labels: '{alertname="ShoalPeerDatacenterDown", job="shoal", datacenter="east"}', value: 1}
