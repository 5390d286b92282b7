# Prometheus alert rules for Shoal. Each cluster must have its own `job` label.
# Test changes with: promtool test rules alerts.test.yml
groups:
  - name: shoal
    rules:
      - alert: ShoalNoLeader
        expr: max by (job) (shoal_node_has_leader) == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The cluster has no leader"
          description: "Running tasks continue, but nothing is rescheduled and no change is accepted. Start or reconnect a majority of the managers."
      - alert: ShoalNodeDisconnected
        expr: shoal_node_has_leader == 0 and on (job) max by (job) (shoal_node_has_leader) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has no connection to the leader"
          description: "Run `shoal doctor` on the node."
      - alert: ShoalNodeNotScraped
        expr: up == 0 and on (job, instance) last_over_time(shoal_raft_is_manager[1d])
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} does not serve its metrics"
          description: "The daemon or its host may be down. Run `shoal doctor` on the node."
      - alert: ShoalNodesDown
        expr: max by (job) (shoal_store_nodes_down and on (job, instance) shoal_raft_is_leader == 1) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} node(s) are down"
          description: "Run `shoal node ls`. Start the nodes, or remove them with `shoal node rm`."
      - alert: ShoalNodeCondition
        expr: max by (job, condition) (shoal_store_node_conditions and on (job, instance) shoal_raft_is_leader == 1) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} node(s) have the condition {{ $labels.condition }}"
          description: "`shoal node ls` shows the nodes and the remedy."
      - alert: ShoalEngineDown
        expr: shoal_node_engine_up == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "The container engine on {{ $labels.instance }} is unavailable"
          description: "Start Docker on the node. If it is running, restart containerd and Docker."
      - alert: ShoalRaftDiskFull
        expr: shoal_raft_disk_full == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Writes on {{ $labels.instance }} are waiting for disk space"
          description: "Free space on the disk of the manager's data directory."
      - alert: ShoalRaftElections
        expr: max by (job) (changes(shoal_raft_term[15m])) > 3
        labels:
          severity: warning
        annotations:
          summary: "The managers keep holding elections"
          description: "Check the managers' load, disks and network with `shoal doctor`."
      - alert: ShoalDiskNearlyFull
        expr: shoal_node_disk_used_percent >= 90
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "A disk of {{ $labels.instance }} is {{ $value }}% full"
          description: "Free space or enlarge the disk. `shoal doctor` names the directory."
      - alert: ShoalCertificateNotRenewed
        expr: time() > shoal_node_certificate_renewal_timestamp_seconds
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The certificate of {{ $labels.instance }} is overdue for renewal"
          description: "The node must join again if the certificate expires. Check its connection to the leader and its clock."
      - alert: ShoalCorruptFiles
        expr: shoal_node_corrupt_files > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has found a corrupt cache"
          description: "Check the disk, then delete the .corrupt files in the data directory."
      - alert: ShoalStateNearlyFull
        expr: max by (job) (shoal_store_size_bytes / shoal_store_budget_bytes and on (job, instance) shoal_raft_is_leader == 1) >= 0.8
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The cluster state uses {{ $value | humanizePercentage }} of its budget"
          description: "Remove unused objects, or run `shoal swarm update --state-budget SIZE`."
      - alert: ShoalBackupFailed
        expr: shoal_backup_last_failed == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The last backup on {{ $labels.instance }} failed"
          description: "`shoal doctor` shows the cause."
      - alert: ShoalBackupMissing
        expr: time() - shoal_backup_last_success_timestamp_seconds > 3 * (shoal_backup_interval_seconds > 0)
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has no recent backup"
          description: "Backups start once `shoal backup key` has been run. `shoal doctor` shows other causes."
      - alert: ShoalVolumeProtectionFailing
        expr: max by (job) (shoal_volume_protection_alerts and on (job, instance) shoal_raft_is_leader == 1) > 0
        for: 15m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} replicas or off-site backups fail or are too old"
          description: "`shoal doctor` shows the causes."
      - alert: ShoalTasksPending
        expr: max by (job) (shoal_store_tasks_pending and on (job, instance) shoal_raft_is_leader == 1) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} task(s) are waiting for a node"
          description: "`shoal top` lists the services, and `shoal service explain` gives the reasons."
      - alert: ShoalTasksWaitingForVolume
        expr: max by (job) (shoal_store_tasks_waiting_for_volume and on (job, instance) shoal_raft_is_leader == 1) > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} task(s) are waiting for the node of their volume"
          description: "`shoal volume ls` shows the nodes. Start them."
      - alert: ShoalTasksFailing
        expr: increase(shoal_tasks_failed_total[15m]) + increase(shoal_tasks_rejected_total[15m]) > 10
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Tasks on {{ $labels.instance }} keep failing"
          description: "`shoal node ps` shows the tasks and their errors."
      - alert: ShoalPortUnavailable
        expr: count by (job, instance, service) (shoal_mesh_port_unavailable == 1)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot serve {{ $value }} of the ports of {{ $labels.service }}"
          description: "`shoal service ps` shows the port and the cause."
      - alert: ShoalConnectionsRefused
        expr: sum by (job, service) (rate(shoal_mesh_refused_total[2m])) > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "Connections to {{ $labels.service }} are refused"
          description: "No task accepts them. Run `shoal service ps`."
      - alert: ShoalOverlayUnready
        expr: shoal_overlay_unready == 1 or shoal_names_unserved > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Overlay networks or DNS on {{ $labels.instance }} are not set up"
          description: "`shoal doctor` shows the cause."
      - alert: ShoalPeerDatacenterDown
        expr: max by (job, datacenter) (shoal_peer_up) == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The peer datacenter {{ $labels.datacenter }} does not respond"
          description: "`shoal peer ls` shows the last error."
