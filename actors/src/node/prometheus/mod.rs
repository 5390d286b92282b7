//! Prometheus metrics that are collected at scrape time: Raft, store, tasks, networking and
//! process.

mod networking;
mod writer;

use std::collections::BTreeSet;
use std::fmt;
use std::sync::atomic::Ordering;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use shoal_agent::task::EngineHealth;
use shoal_model::{NodeCondition, NodeState, TaskState, Timestamp};
use shoal_state::store::State;
use shoal_state::uploads::{holders, in_use, stored_bytes};
use shoal_state::{protection, storage, tenancy};

use self::writer::MetricsWriter;
use super::{Node, NodeParts};
use crate::api::NodeApi as _;
use crate::peering::PeerStatus;

pub(super) struct NodeCollector(pub(super) std::sync::Weak<NodeParts>);

impl fmt::Debug for NodeCollector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("NodeCollector")
    }
}

impl Collector for NodeCollector {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let Some(inner) = self.0.upgrade() else { return Ok(()) };
        let node = Node(inner);
        let mut out = MetricsWriter(encoder);
        transport(&mut out, &node)?;
        networking::mesh(&mut out, &node)?;
        networking::overlay(&mut out, &node)?;
        networking::names(&mut out, &node)?;
        tasks(&mut out, &node)?;
        engine(&mut out, &node)?;
        host(&mut out, &node)?;
        images(&mut out, &node)?;
        logs(&mut out, &node)?;
        notifications(&mut out, &node)?;
        problems(&mut out, &node)?;
        releases(&mut out, &node)?;
        gossip(&mut out, &node)?;
        raft(&mut out, &node)?;
        discovery(&mut out, &node)?;
        peering(&mut out, &node)?;
        backups(&mut out, &node)?;
        let corrupt = shoal_raft::disk::corrupt::list(node.0.data.root()).count();
        out.gauge(
            "shoal_node_corrupt_files",
            "Number of corrupt cache files that were set aside",
            corrupt as u64,
        )?;
        process(&mut out)
    }
}

fn logs(out: &mut MetricsWriter<'_>, node: &Node) -> fmt::Result {
    let stats = node.0.logs.as_ref().map(|logs| logs.stats()).unwrap_or_default();
    out.gauge("shoal_logs_size_bytes", "Size of the retained logs on this node", stats.bytes)?;
    out.counter("shoal_logs_stored_lines", "Number of log lines stored", stats.stored_lines)?;
    out.counter(
        "shoal_logs_dropped_lines",
        "Number of log lines that could not be stored",
        stats.dropped_lines,
    )?;
    out.counter("shoal_logs_forwarded_lines", "Number of log lines sent to Loki", stats.forwarded_lines)?;
    let has_failed = stats.forward_error.is_some().into();
    out.gauge("shoal_logs_forward_failed", "Whether the last request to Loki failed", has_failed)
}

fn notifications(out: &mut MetricsWriter<'_>, node: &Node) -> fmt::Result {
    let Some(state) = node.raft().map(|raft| raft.state()) else { return Ok(()) };
    let outboxes = || state.notifications().outboxes.values();
    let (queued, failing) = (outboxes().map(|it| it.queue.len()), outboxes().filter(|it| it.error.is_some()));
    out.gauge("shoal_notifications_queued", "Number of undelivered events", queued.sum::<usize>() as u64)?;
    let help = "Number of notification targets whose last delivery failed";
    out.gauge("shoal_notifications_failing_targets", help, failing.count() as u64)
}

fn problems(out: &mut MetricsWriter<'_>, node: &Node) -> fmt::Result {
    let Some(state) = node.raft().map(|raft| raft.state()) else { return Ok(()) };
    crate::metrics::problems::encode(&mut out.0, &node.problems(&state, (node.0.clock)()))
}

fn releases(out: &mut MetricsWriter<'_>, node: &Node) -> fmt::Result {
    let Some(state) = node.raft().map(|raft| raft.state()) else { return Ok(()) };
    let (active, waiting): (Vec<_>, Vec<_>) =
        state.releases().unfinished().partition(|it| it.status.phase.is_active());

    out.gauge("shoal_releases_active", "Number of releases in progress", active.len() as u64)?;
    out.gauge("shoal_releases_waiting", "Number of releases that have not started", waiting.len() as u64)
}

fn backups(out: &mut MetricsWriter<'_>, node: &Node) -> fmt::Result {
    let Some(state) = node.raft().map(|raft| raft.state()) else { return Ok(()) };
    let last = node.0.backups.last();
    out.gauge(
        "shoal_backup_last_success_timestamp_seconds",
        "Time of this manager's newest backup, or 0 if it has none",
        last.success.map_or(0, |file| file.name.created_at.0 / 1000),
    )?;
    out.gauge("shoal_backup_last_failed", "Whether the last backup failed", last.error.is_some().into())?;
    out.gauge(
        "shoal_backup_interval_seconds",
        "Interval between automatic backups, or 0 if they are disabled",
        node.0.backups.config().interval.as_secs(),
    )?;
    out.gauge(
        "shoal_backup_size_bytes",
        "Size of the newest backup",
        last.success.map_or(0, |file| file.size),
    )?;
    out.gauge(
        "shoal_restore_held_services",
        "Number of services that are held after a restore",
        state.held_services().count() as u64,
    )?;
    out.gauge(
        "shoal_restore_awaited_nodes",
        "Number of nodes that have not recovered from a restore",
        state.awaited_nodes().count() as u64,
    )
}

fn transport(out: &mut MetricsWriter<'_>, node: &Node) -> fmt::Result {
    let stats = node.endpoint().stats();
    out.gauge(
        "shoal_transport_connections",
        "Number of open QUIC connections to other nodes",
        stats.connections,
    )?;
    out.counter("shoal_transport_dialled", "Number of outgoing connections opened", stats.dialled_total)?;
    out.counter(
        "shoal_transport_dial_failures",
        "Number of failed outgoing connection attempts",
        stats.dial_failures_total,
    )?;
    out.counter("shoal_transport_accepted", "Number of incoming connections accepted", stats.accepted_total)?;
    out.counter(
        "shoal_transport_handshake_failures",
        "Number of failed incoming handshakes",
        stats.handshake_failures_total,
    )?;
    out.counter(
        "shoal_transport_turned_away_callers",
        "Number of connections rejected before the handshake because too many were still \
         unauthenticated",
        stats.shed_callers_total,
    )?;
    out.counter(
        "shoal_transport_refused_callers",
        "Number of peers rejected because of their certificate",
        stats.rejected_callers_total,
    )?;
    out.counter(
        "shoal_transport_refused_answerers",
        "Number of peers that were contacted as managers but are not managers",
        stats.rejected_servers_total,
    )?;
    out.counter(
        "shoal_transport_refused_messages",
        "Number of messages rejected because the sender's role does not allow them",
        stats.rejected_messages_total,
    )?;
    out.counter("shoal_transport_calls", "Number of requests sent to other nodes", stats.calls_total)?;
    out.counter(
        "shoal_transport_call_failures",
        "Number of requests to other nodes that received no response",
        stats.call_failures_total,
    )?;
    let round_trips = node.endpoint().round_trips();
    if !round_trips.is_empty() {
        let help = "Round-trip time to a peer node, as measured by QUIC";
        let name = "shoal_transport_round_trip_microseconds";
        let mut encoder = out.0.encode_descriptor(name, help, None, MetricType::Gauge)?;
        for (peer, time) in round_trips {
            let time = i64::try_from(time.as_micros()).unwrap_or(i64::MAX);
            ConstGauge::new(time).encode(encoder.encode_family(&[("peer", peer.to_string())])?)?;
        }
    }
    out.counter("shoal_gossip_messages_sent", "Number of gossip messages sent", stats.gossip_sent_total)?;
    out.counter(
        "shoal_gossip_messages_received",
        "Number of gossip messages received",
        stats.gossip_received_total,
    )?;
    out.counter(
        "shoal_gossip_messages_dropped",
        "Number of gossip messages dropped because a queue was full",
        stats.gossip_dropped_total,
    )?;
    out.counter(
        "shoal_gossip_messages_refused",
        "Number of gossip messages fully or partly rejected because they were invalid or the \
         member limit was reached",
        stats.gossip_rejected_total,
    )
}

type DatacenterMetricFn = fn(&PeerStatus) -> u64;

/// Metrics of the peer datacenters, labeled by name.
const DATACENTER_METRICS: [(&str, &str, MetricType, DatacenterMetricFn); 5] = [
    ("shoal_peer_up", "Whether the peer datacenter responds to heartbeats", MetricType::Gauge, |peer| {
        u64::from(peer.is_alive)
    }),
    (
        "shoal_peer_round_trip_microseconds",
        "Duration of the last heartbeat exchange with the peer datacenter, or 0 without a connection",
        MetricType::Gauge,
        |peer| peer.contact.connected.map_or(0, |(_, time)| time.as_micros().try_into().unwrap_or(u64::MAX)),
    ),
    (
        "shoal_peer_imported_instances",
        "Number of service instances that the peer datacenter exports to this cluster",
        MetricType::Gauge,
        |peer| peer.imported_instances as u64,
    ),
    (
        "shoal_peer_forwarded_requests",
        "Number of requests forwarded to the peer datacenter",
        MetricType::Counter,
        |peer| peer.forwarded_requests,
    ),
    (
        "shoal_peer_served_requests",
        "Number of requests received from the peer datacenter",
        MetricType::Counter,
        |peer| peer.served_requests,
    ),
];

fn peering(out: &mut MetricsWriter<'_>, node: &Node) -> fmt::Result {
    let Some(manager) = node.manager() else { return Ok(()) };
    let peers = manager.peering.statuses();
    for (name, help, kind, value) in DATACENTER_METRICS.into_iter().filter(|_| !peers.is_empty()) {
        let mut encoder = out.0.encode_descriptor(name, help, None, kind)?;
        for peer in &peers {
            let labels = [("datacenter", peer.name.as_str())];
            let series = encoder.encode_family(&labels)?;
            match kind {
                MetricType::Counter => ConstCounter::new(value(peer)).encode(series)?,
                _ => ConstGauge::new(i64::try_from(value(peer)).unwrap_or(i64::MAX)).encode(series)?,
            }
        }
    }
    out.counter(
        "shoal_peer_rejected_callers",
        "Number of callers from other clusters that failed to authenticate or to redeem a token",
        manager.peering.rejected_callers(),
    )
}

fn tasks(out: &mut MetricsWriter<'_>, node: &Node) -> fmt::Result {
    let stats = node.task_runner().map(|r| r.stats()).unwrap_or_default();
    out.gauge("shoal_tasks_local", "Number of tasks on this node", stats.tasks)?;
    out.gauge("shoal_tasks_local_running", "Number of running tasks on this node", stats.running)?;
    out.gauge(
        "shoal_tasks_reports_pending",
        "Number of task statuses not yet acknowledged by a manager",
        stats.reports_pending,
    )?;
    out.counter("shoal_tasks_prepared", "Number of containers created", stats.prepared_total)?;
    out.counter("shoal_tasks_started", "Number of containers started", stats.started_total)?;
    out.counter("shoal_tasks_stopped", "Number of containers stopped on request", stats.stopped_total)?;
    out.counter("shoal_tasks_removed", "Number of containers removed", stats.removed_total)?;
    out.counter("shoal_tasks_completed", "Number of tasks that exited with code 0", stats.completed_total)?;
    out.counter("shoal_tasks_failed", "Number of tasks that failed after starting", stats.failed_total)?;
    out.counter("shoal_tasks_rejected", "Number of tasks that failed before starting", stats.rejected_total)?;
    out.counter(
        "shoal_tasks_adopted",
        "Number of running containers adopted after a node restart",
        stats.adopted_total,
    )?;
    out.counter(
        "shoal_tasks_orphans_removed",
        "Number of containers removed because no task owned them",
        stats.orphans_removed_total,
    )?;
    out.counter(
        "shoal_tasks_leases_expired",
        "Number of at-most-one tasks stopped because the node's lease expired",
        stats.leases_expired_total,
    )?;
    out.counter(
        "shoal_tasks_runtime_unavailable",
        "Number of task operations postponed because the container runtime was unavailable",
        stats.runtime_unavailable_total,
    )?;
    out.counter(
        "shoal_tasks_store_failures",
        "Number of failed writes to the node's local task store",
        stats.store_failures_total,
    )
}

fn gossip(out: &mut MetricsWriter<'_>, node: &Node) -> fmt::Result {
    let view = node.gossip();
    let alive = view.iter().filter(|m| m.alive).count();
    let unreachable =
        node.member().and_then(|member| Some(member.data_plane.routing.as_ref()?.unreachable_peers()));
    let help = "Number of nodes that host backends and do not respond to this node's probes";
    out.gauge("shoal_gossip_unreachable_peers", help, unreachable.unwrap_or(0) as u64)?;
    out.gauge("shoal_gossip_members", "Number of known gossip members", view.len() as u64)?;
    out.gauge("shoal_gossip_members_alive", "Number of gossip members that are alive", alive as u64)
}

fn raft(out: &mut MetricsWriter<'_>, node: &Node) -> fmt::Result {
    let Some(raft) = node.raft() else {
        return out.gauge("shoal_raft_is_manager", "Whether this node is a Raft member", 0);
    };
    let stats = raft.metrics();
    out.gauge("shoal_raft_is_manager", "Whether this node is a Raft member", 1)?;
    out.gauge("shoal_raft_term", "Term", stats.term)?;
    out.gauge("shoal_raft_is_leader", "Whether this node is the Raft leader", u64::from(stats.is_leader))?;
    out.gauge("shoal_raft_last_log_index", "Index of the last entry in the Raft log", stats.last_log_index)?;
    out.gauge(
        "shoal_raft_applied_index",
        "Index of the last entry applied to the state",
        stats.applied_index,
    )?;
    out.gauge("shoal_raft_snapshot_index", "Index of the last entry in the snapshot", stats.snapshot_index)?;
    out.gauge(
        "shoal_raft_compared_index",
        "Index at which the state was last compared with another manager's",
        node.state_findings().map_or(0, |findings| findings.compared_at),
    )?;
    out.gauge("shoal_raft_log_entries", "Number of entries in the Raft log on disk", stats.log_entries)?;
    out.gauge("shoal_raft_log_bytes", "Size of the Raft log on disk", stats.log_bytes)?;
    out.gauge("shoal_raft_voters", "Number of voting managers", stats.voters)?;
    out.gauge(
        "shoal_raft_disk_full",
        "Whether Raft writes are blocked by a full disk",
        u64::from(stats.disk_full.is_some()),
    )?;
    out.counter("shoal_raft_commits", "Number of proposals committed through this node", stats.commit.count)?;
    out.counter(
        "shoal_raft_commit_microseconds",
        "Total time spent committing proposals",
        stats.commit.sum.as_micros() as u64,
    )?;
    out.counter("shoal_raft_fsyncs", "Number of Raft log fsyncs", stats.fsync.count)?;
    out.counter(
        "shoal_raft_fsync_microseconds",
        "Total time spent in Raft log fsyncs",
        stats.fsync.sum.as_micros() as u64,
    )?;
    out.counter("shoal_raft_written_bytes", "Number of bytes written to the Raft log", stats.bytes_written)?;
    out.counter("shoal_raft_proposals", "Number of changes proposed through this node", stats.proposals)?;
    out.counter("shoal_raft_proposals_failed", "Number of failed proposals", stats.proposals_failed)?;
    out.counter("shoal_raft_elections", "Number of elections started by this node", stats.elections)?;
    out.counter("shoal_raft_snapshots_built", "Number of snapshots built", stats.snapshots_built)?;
    out.counter(
        "shoal_raft_snapshots_installed",
        "Number of snapshots installed from a leader",
        stats.snapshots_installed,
    )?;
    out.counter(
        "shoal_raft_call_failures",
        "Number of requests to other managers that received no response",
        stats.rpcs_failed,
    )?;
    tenants(out, &raft.state(), (node.0.clock)())?;
    networking::ingress(out, &raft.state(), (node.0.clock)())?;
    volume_protection(out, &raft.state(), (node.0.clock)())?;
    store(out, &raft.state())
}

fn discovery(out: &mut MetricsWriter<'_>, node: &Node) -> fmt::Result {
    let Some(manager) = node.manager() else { return Ok(()) };
    let state = manager.raft.state();
    let (usage, (_, instances, checks)) = (state.kv().usage(), state.catalog().counts());
    let gauges = [
        ("shoal_discovery_watches", "Number of open blocking queries", manager.discovery.open_watches()),
        ("shoal_catalog_instances", "Number of service instances in the catalog", instances),
        ("shoal_catalog_checks", "Number of health checks in the catalog", checks),
        ("shoal_kv_keys", "Number of keys in the key-value store", usage.keys),
        ("shoal_kv_bytes", "Size of the key-value store", usage.bytes),
        ("shoal_kv_sessions", "Number of sessions of the key-value store", usage.sessions),
    ];
    gauges.into_iter().try_for_each(|(name, help, value)| out.gauge(name, help, value as u64))
}

fn engine(out: &mut MetricsWriter<'_>, node: &Node) -> fmt::Result {
    let Some(member) = node.member() else { return Ok(()) };
    let is_up =
        matches!(*member.runtime.health.borrow(), Some(EngineHealth::Healthy | EngineHealth::DiskFull));
    out.gauge("shoal_node_engine_up", "Whether this node's container engine is available", is_up.into())
}

fn host(out: &mut MetricsWriter<'_>, node: &Node) -> fmt::Result {
    let Some(member) = node.member() else { return Ok(()) };
    let has_leader = member.agent.status.borrow().leader.is_some();
    out.gauge("shoal_node_has_leader", "Whether this node has a session with a leader", has_leader.into())?;
    out.gauge(
        "shoal_node_disk_used_percent",
        "Usage of the fullest disk that the daemon or its engine writes to, or 0 if it is unknown",
        member
            .components
            .metrics
            .node_metrics
            .as_ref()
            .map_or(0, |metrics| metrics.disk_used_percent().into()),
    )?;
    let credentials = member.stored.credentials.lock().clone();
    out.gauge(
        "shoal_node_certificate_renewal_timestamp_seconds",
        "Time at which this node's certificate is due for renewal",
        credentials.renew_at().0 / 1000,
    )?;
    out.gauge(
        "shoal_node_certificate_expiry_timestamp_seconds",
        "Time at which this node's certificate expires",
        credentials.not_after().0 / 1000,
    )
}

fn images(out: &mut MetricsWriter<'_>, node: &Node) -> fmt::Result {
    let Some(member) = node.member() else { return Ok(()) };
    let stats = &member.runtime.image_transfers;
    for (name, help, count) in [
        ("shoal_image_transfers", "Number of image transfers to this node that were started", &stats.started),
        (
            "shoal_image_transfer_failures",
            "Number of image transfers to this node that failed",
            &stats.failed,
        ),
        (
            "shoal_image_received_bytes",
            "Number of image archive bytes received from other nodes",
            &stats.received_bytes,
        ),
        ("shoal_image_removals", "Number of unused images removed to free disk space", &stats.removed),
    ] {
        out.counter(name, help, count.load(Ordering::Relaxed))?;
    }
    Ok(())
}

fn conditions(out: &mut MetricsWriter<'_>, state: &State) -> fmt::Result {
    let (name, help) = ("shoal_store_node_conditions", "Number of nodes with each condition");
    let mut encoder = out.0.encode_descriptor(name, help, None, MetricType::Gauge)?;
    for condition in NodeCondition::ALL {
        let nodes = state.nodes().filter(|node| node.status.conditions.contains(&condition)).count();
        ConstGauge::new(nodes as i64).encode(encoder.encode_family(&[("condition", condition.name())])?)?;
    }
    Ok(())
}

fn containers(out: &mut MetricsWriter<'_>, state: &State) -> fmt::Result {
    let waiting = state.containers().filter(|container| !container.message.is_empty()).count();
    out.gauge(
        "shoal_store_containers_waiting",
        "Number of cluster containers that are waiting for a node",
        waiting as u64,
    )?;
    out.gauge(
        "shoal_store_containers_obsolete",
        "Number of obsolete container copies that their nodes have not removed yet",
        state.obsolete_containers().len() as u64,
    )?;
    let statuses: Vec<_> = state.containers().map(|container| state.container_status(container)).collect();
    let (name, help) = ("shoal_store_containers", "Number of cluster containers in each state");
    let mut encoder = out.0.encode_descriptor(name, help, None, MetricType::Gauge)?;
    for status in ["pending", "creating", "created", "running", "exited", "unreachable"] {
        let count = statuses.iter().filter(|found| **found == status).count();
        ConstGauge::new(count as i64).encode(encoder.encode_family(&[("state", status)])?)?;
    }
    Ok(())
}

fn volume_protection(out: &mut MetricsWriter<'_>, state: &State, now: Timestamp) -> fmt::Result {
    let seconds = |at: Option<Timestamp>| at.map_or(0.0, |at| at.0 as f64 / 1e3);
    let mut volumes = Vec::new();
    for (name, volume) in state.volumes().filter(|(_, volume)| !volume.pins.is_empty()) {
        let record = state.protection().of(name);
        let others =
            record.replicas.iter().filter(|(node, _)| volume.pins.values().all(|pin| pin.node != **node));
        let times: Vec<_> = others.filter_map(|(_, replica)| Some(replica.point?.at)).collect();
        let newest =
            record.replicas.values().filter_map(|replica| replica.point).max_by_key(|point| point.at);
        let pause = newest.map_or(0.0, |point| point.pause.as_secs_f64());
        let (replicated, backed_up) =
            (seconds(times.iter().copied().max()), seconds(record.backups.succeeded_at));
        let drilled = seconds(record.drills.status.succeeded_at);
        let passed = f64::from(record.drills.last.as_ref().is_some_and(|it| it.failure.is_none()));
        volumes.push((
            name,
            [record.bytes as f64, times.len() as f64, replicated, backed_up, pause, drilled, passed],
        ));
    }
    let metrics = [
        ("shoal_volume_size_bytes", "Disk space that a pinned volume uses"),
        ("shoal_volume_replicas", "Number of complete replicas of a volume on other nodes"),
        ("shoal_volume_replica_timestamp_seconds", "Time of a volume's newest replica, or 0 if it has none"),
        ("shoal_volume_backup_timestamp_seconds", "Time of a volume's newest backup, or 0 if it has none"),
        ("shoal_volume_pause_seconds", "Length of the pause for a volume's newest recovery point"),
        ("shoal_volume_drill_timestamp_seconds", "Time of a volume's last drill, or 0 if it has had none"),
        ("shoal_volume_drill_passed", "Whether a volume's backup has passed its last drill"),
    ];
    for (position, (name, help)) in metrics.into_iter().enumerate() {
        let mut encoder = out.0.encode_descriptor(name, help, None, MetricType::Gauge)?;
        for (volume, values) in &volumes {
            ConstGauge::new(values[position]).encode(encoder.encode_family(&[("volume", *volume)])?)?;
        }
    }
    let alerts = protection::problems(state, now).len() as u64;
    out.gauge(
        "shoal_volume_protection_alerts",
        "Number of replicas and backups that fail or are too old",
        alerts,
    )?;
    let offsite = state.protection().offsite.as_ref();
    out.gauge(
        "shoal_backup_upload_timestamp_seconds",
        "Time of the cluster's newest backup at the destination, or 0 if it has none",
        seconds(offsite.and_then(|it| it.uploads.succeeded_at)) as u64,
    )?;
    out.gauge(
        "shoal_backup_verification_timestamp_seconds",
        "Time of the last successful verification of the destination, or 0 if there was none",
        seconds(offsite.and_then(|it| it.verification.succeeded_at)) as u64,
    )
}

fn sources(out: &mut MetricsWriter<'_>, state: &State) -> fmt::Result {
    let name = "shoal_source_poll_timestamp_seconds";
    let help = "Time of a Git source's last successful poll, or 0 if there was none";

    let mut encoder = out.0.encode_descriptor(name, help, None, MetricType::Gauge)?;
    for source in state.sources().iter() {
        let seconds = source.status.polled_at.unwrap_or_default().since(Timestamp(0)).as_secs_f64();
        ConstGauge::new(seconds).encode(encoder.encode_family(&[("source", source.name())])?)?;
    }
    Ok(())
}

fn stacks(out: &mut MetricsWriter<'_>, state: &State) -> fmt::Result {
    let name = "shoal_stack_pending_variables";
    let help = "Stored variables of a stack that have changed since its live release";

    let mut encoder = out.0.encode_descriptor(name, help, None, MetricType::Gauge)?;
    for record in state.stacks().iter() {
        let pending = shoal_state::stacks::pending_variables(state, &record.name).len() as f64;
        ConstGauge::new(pending).encode(encoder.encode_family(&[("stack", record.name.as_str())])?)?;
    }
    Ok(())
}

fn tenants(out: &mut MetricsWriter<'_>, state: &State, now: Timestamp) -> fmt::Result {
    let tenants: Vec<_> = state.tenants().iter().map(|it| (it, tenancy::usage(state, it, now))).collect();
    for (name, help, is_limit) in [
        ("shoal_tenant_usage", "Amount of a quota that a tenant uses", false),
        ("shoal_tenant_limit", "Limit of a tenant's quota", true),
    ] {
        let mut encoder = out.0.encode_descriptor(name, help, None, MetricType::Gauge)?;
        for (tenant, usage) in &tenants {
            for (&quota, &used) in usage {
                let amount = if is_limit { tenant.limit(quota) } else { used } as f64;
                let labels = [("tenant", tenant.name.as_str()), ("quota", quota.name())];
                let value = if quota == tenancy::Quota::Cpu { amount / 1e9 } else { amount };
                ConstGauge::new(value).encode(encoder.encode_family(&labels)?)?;
            }
        }
    }
    Ok(())
}

fn previews(out: &mut MetricsWriter<'_>, state: &State) -> fmt::Result {
    let count = state.tenants().iter().flat_map(|tenant| tenancy::previews(state, tenant)).count();
    let leftovers = tenancy::leftovers(state).len();

    out.gauge("shoal_previews", "Number of previews", count as u64)?;
    out.gauge("shoal_preview_leftover_volumes", "Number of volumes of removed previews", leftovers as u64)
}

fn uploads(out: &mut MetricsWriter<'_>, state: &State) -> fmt::Result {
    let all = state.uploads();
    let at_risk = in_use(state).into_iter().filter(|it| holders(state, it).nth(1).is_none()).count();

    out.gauge("shoal_uploads", "Number of uploaded images and project files", all.iter().len() as u64)?;
    out.gauge("shoal_uploads_bytes", "Size of the distinct layers of all uploads", stored_bytes(all.iter()))?;
    out.gauge(
        "shoal_uploads_unreplicated",
        "Number of uploads in use with fewer than two copies",
        at_risk as u64,
    )
}

fn project_files(out: &mut MetricsWriter<'_>, state: &State) -> fmt::Result {
    let mounts = state.regular_services().flat_map(|service| &service.spec.task.container.mounts);
    let paths: BTreeSet<_> = mounts.filter(|it| it.upload().is_some()).map(|it| &it.source).collect();
    let unconverted = state.regular_services().filter_map(|it| protection::unconverted_files(it)).count();

    out.gauge(
        "shoal_project_files",
        "Number of paths that services mount as project files",
        paths.len() as u64,
    )?;
    out.gauge(
        "shoal_project_files_unconverted",
        "Number of services that can write to project files which are in no volume",
        unconverted as u64,
    )
}

fn store(out: &mut MetricsWriter<'_>, state: &State) -> fmt::Result {
    let nodes = |wanted| state.nodes().filter(|n| n.status.state == wanted).count() as u64;
    out.gauge("shoal_store_nodes", "Number of nodes in the cluster", state.nodes().len() as u64)?;
    out.gauge("shoal_store_nodes_ready", "Number of nodes that are ready", nodes(NodeState::Ready))?;
    out.gauge("shoal_store_nodes_down", "Number of nodes that are down", nodes(NodeState::Down))?;
    let windows = state.nodes().filter(|node| node.in_maintenance()).count() as u64;
    out.gauge("shoal_store_nodes_in_maintenance", "Number of nodes with a maintenance window", windows)?;
    conditions(out, state)?;
    sources(out, state)?;
    stacks(out, state)?;
    uploads(out, state)?;
    previews(out, state)?;
    project_files(out, state)?;
    containers(out, state)?;
    crate::metrics::procedures::encode(&mut out.0, state)?;
    let usage = state.usage();
    out.gauge("shoal_store_size_bytes", "Estimated size of the cluster state", usage.size)?;
    out.gauge("shoal_store_budget_bytes", "Size up to which the cluster state may grow", usage.budget)?;
    let tokens = state.tokens();
    let users = tokens.iter().filter(|token| tokens.user(&token.digest).is_some());
    out.gauge(
        "shoal_user_expiry_timestamp_seconds",
        "Earliest time at which the newest credentials of a user expire",
        users.filter_map(|token| token.expires_at).min().map_or(0, |first| first.0 / 1000),
    )?;
    out.gauge("shoal_store_services", "Services", state.services().len() as u64)?;
    let one_offs = state.services().filter(|service| service.one_off.is_some());
    out.gauge("shoal_store_one_off_jobs", "Services that are one-off jobs", one_offs.count() as u64)?;
    out.gauge(
        "shoal_store_tasks",
        "Number of tasks, including terminated tasks in the task history",
        state.tasks().len() as u64,
    )?;
    let of = |wanted: TaskState| state.tasks().filter(|t| t.status.state == wanted).count() as u64;
    out.gauge(
        "shoal_store_tasks_pending",
        "Number of tasks waiting to be scheduled",
        of(TaskState::New) + of(TaskState::Pending),
    )?;
    let running = state.tasks().filter(|task| state.is_running(task)).count();
    out.gauge(
        "shoal_store_tasks_running",
        "Number of running tasks on nodes that are not down",
        running as u64,
    )?;
    let waiting = state.tasks().filter(|task| storage::waits_for_volume(state, task)).count();
    out.gauge(
        "shoal_store_tasks_waiting_for_volume",
        "Number of tasks that cannot run because their volume's node is unavailable or unknown",
        waiting as u64,
    )?;
    let moves = state.volume_moves().filter(|it| !it.phase.is_finished()).count();
    out.gauge("shoal_store_volume_moves", "Number of unfinished volume moves", moves as u64)?;
    let pinned = state.volumes().filter(|(_, volume)| !volume.pins.is_empty()).count();
    out.gauge("shoal_store_volumes", "Number of volume names in the cluster", state.volumes().len() as u64)?;
    out.gauge("shoal_store_volumes_pinned", "Number of volumes pinned to a node", pinned as u64)
}

/// Encodes process metrics from `/proc`, where available.
fn process(out: &mut MetricsWriter<'_>) -> fmt::Result {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let field = |name: &str| {
        let line = status.lines().find_map(|line| line.strip_prefix(name))?;
        line.split_whitespace().next()?.parse::<u64>().ok()
    };
    if let Some(kib) = field("VmRSS:") {
        out.gauge("shoal_process_resident_memory_bytes", "Resident memory of this process", kib * 1024)?;
    }
    if let Some(threads) = field("Threads:") {
        out.gauge("shoal_process_threads", "Number of threads in this process", threads)?;
    }
    let files = std::fs::read_dir("/proc/self/fd").map_or(0, |dir| dir.count() as u64);
    out.gauge("shoal_process_open_files", "Number of open file descriptors in this process", files)
}
