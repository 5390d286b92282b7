# Tests of alerts.yml. Each one lists all alerts that fire.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: brief faults, notices and a stale follower raise no alert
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
      - series: 'shoal_problems{job="shoal", instance="h1", kind="node-down", severity="critical"}'
        values: 0x10 1 1 0x80
      - series: 'shoal_problems{job="shoal", instance="h1", kind="update-awaits-promotion", severity="notice"}'
        values: 1x90
      - series: 'shoal_raft_is_leader{job="shoal", instance="stale"}'
        values: 0x90
      - series: 'shoal_problems{job="shoal", instance="stale", kind="node-down", severity="critical"}'
        values: 2x90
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
  - name: each problem raises an alert with its kind and severity, also across a change of the leader
    interval: 1m
    input_series:
      - series: 'shoal_raft_is_leader{job="shoal", instance="h1"}'
        values: 1x17 0x12
      - series: 'shoal_raft_is_leader{job="shoal", instance="h2"}'
        values: 0x17 1x12
      - series: 'shoal_problems{job="shoal", instance="h1", kind="backup-failed", severity="critical"}'
        values: 1x30
      - series: 'shoal_problems{job="shoal", instance="h1", kind="disk-full", severity="warning"}'
        values: 2x30
      - series: 'shoal_problems{job="shoal", instance="h1", kind="node-down", severity="critical"}'
        values: 0x30
      - series: 'shoal_problems{job="shoal", instance="h2", kind="backup-failed", severity="critical"}'
        values: 1x30
      - series: 'shoal_problems{job="shoal", instance="h2", kind="disk-full", severity="warning"}'
        values: 2x30
      - series: 'shoal_problems{job="shoal", instance="h2", kind="node-down", severity="critical"}'
        values: 0x30
    promql_expr_test:
      - expr: count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="ShoalProblem", job="shoal", kind="backup-failed", severity="critical"}', value: 1}
          - {labels: '{alertname="ShoalProblem", job="shoal", kind="disk-full", severity="warning"}', value: 1}
