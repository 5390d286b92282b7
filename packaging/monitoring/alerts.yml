# Prometheus alert rules for Shoal. Each cluster must have its own `job` label.
# Test changes with: promtool test rules alerts.test.yml
#
# The managers decide what is a problem, and export the result as `shoal_problems`. Other rules are
# only for failures that keep them from doing so.
groups:
  - name: shoal
    rules:
      - alert: ShoalProblem
        expr: max by (job, kind, severity) (shoal_problems{severity!="notice"} and on (job, instance) shoal_raft_is_leader == 1) > 0
        for: 5m
        annotations:
          summary: "{{ $value }} problem(s) of the kind {{ $labels.kind }}"
          description: "`shoal doctor` shows the subject, the cause and the remedy."
      - alert: ShoalNoLeader
        expr: max by (job) (shoal_node_has_leader) == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The cluster has no leader"
          description: "Running tasks continue, but nothing is rescheduled and no change is accepted. Start or reconnect a majority of the managers."
      - alert: ShoalNodeNotScraped
        expr: up == 0 and on (job, instance) last_over_time(shoal_raft_is_manager[1d])
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} does not serve its metrics"
          description: "The daemon or its host may be down. Run `shoal doctor` on the node."
