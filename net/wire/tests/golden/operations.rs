//! Metrics, backups, keys and CA rotation.

use super::*;

pub(crate) fn backups() -> Vec<u8> {
    use shoal_state::backup::{BackupKey, BackupWrite, Checkpoint, Recovery, report_writes};
    use shoal_wire::v1::{RestoreNotice, RestoreReply};

    let state = state();
    let checkpoints: Vec<_> = state.nodes().filter_map(|node| Checkpoint::of(&state, node.id)).collect();
    assert!(!checkpoints.is_empty());
    let running = std::collections::BTreeSet::from([TaskId::from_u128(5)]);
    let mut writes = report_writes(&state, node(2), None, running.clone());
    writes.push(BackupWrite::Key { key: BackupKey([1; 32]), replaces: true });
    writes.extend([
        BackupWrite::Rejoin { node: node(2), key: [3; 32], role: Role::Manager },
        BackupWrite::Reinstate(node(2)),
    ]);
    let writes: Vec<_> = writes.into_iter().map(|write| Write::Backup(Box::new(write))).collect();
    let recovery = Record::Recovery(Arc::new(Recovery::default()));
    let notice = RestoreNotice { epoch: 7, managers: Vec::new() };
    let reply = RestoreReply::Accepted { running, peers: Vec::new() };
    bytes(&(checkpoints, writes, recovery, notice, reply, ToNode::Checkpoint(vec![1])))
}

pub(crate) fn metrics() -> NodeMetrics {
    let sample = Sample::default().with(Metric::Cpu, 1.5).with(Metric::Restarts, 2.0);
    let alert = Alert {
        id: AlertId { subject: Subject::Node(node(2)), kind: AlertKind::Disk },
        name: "h".into(),
        since: Timestamp(1),
        evaluated_at: Timestamp(2),
        limit_at: Some(Timestamp(3)),
        per_second: 0.5,
    };
    NodeMetrics {
        node: sample,
        tasks: vec![(TaskId::from_u128(7), sample)],
        traffic: vec![("web".into(), sample)],
        alerts: vec![alert],
        log_error: "full".into(),
        routes: None,
        oom_kills: Vec::new(),
        port_errors: vec![shoal_agent::port_errors::PortError {
            service: "web".into(),
            protocol: Protocol::Udp,
            port: 53,
            more: 2,
            cause: "in use".into(),
        }],
    }
}

pub(crate) fn oom_kills() -> Vec<u8> {
    let report = NodeMetrics { oom_kills: vec![(TaskId::from_u128(7), 2)], ..metrics() };
    codec::encode(&report, ShoalVersion::new(0, 4)).unwrap()
}

pub(crate) fn plot() -> Plot {
    let (subject, metric) = (Subject::Node(node(2)), Metric::Latency);
    Plot { subject, metric, from: Timestamp(1), to: Timestamp(9), points_max: 400 }
}

pub(crate) fn trust() -> NodeTrust {
    NodeTrust { issuer: [2; 32], roots: vec![[1; 32], [2; 32]] }
}

pub(crate) fn rotation() -> Command {
    let next = NextRoot {
        digest: [2; 32],
        ca: RootCa { cert_der: vec![3], key_der: Secret(vec![4]) },
        cross_signed: vec![5],
        tokens: JoinTokens { worker: "w".into(), manager: "m".into() },
    };
    let change = RootChange { present: [1; 32], next: Some(next), forced: 7 };
    let writes = vec![
        Write::RootRotate(Box::new(change)),
        Write::NodeTrust(node(2), trust()),
        Write::RootReplace([2; 32]),
        Write::RootRotationEnd,
        Write::RootKeyExposed,
    ];
    Command { at: Timestamp(9), writes, ..Command::default() }
}

/// Builds a state during a CA rotation, in which one node has not yet renewed.
pub(crate) fn state_during_ca_rotation() -> State {
    let mut state = State::default();
    let nodes = [node(1), node(3)].map(|id| Write::NodeCreate(Box::new(Node { id, ..Node::default() })));
    let mut writes = nodes.to_vec();
    writes.extend(rotation().writes.into_iter().take(1));
    writes.extend([Write::NodeTrust(node(3), trust()), Write::RootKeyExposed]);
    state.apply(1, 1, Command { at: Timestamp(9), writes, ..Command::default() }).unwrap();
    state
}

pub(crate) fn node_keys() -> NodeKeys {
    NodeKeys::new([1; 32]).renewed([1; 32], [2; 32]).unwrap()
}

pub(crate) fn node_key_writes() -> Command {
    let renewal = Write::NodeKey { node: node(2), proven: [1; 32], issued: [2; 32] };
    Command { writes: vec![renewal, Write::NodeKeysReset], ..Command::default() }
}

pub(crate) fn unlock_keys() -> Command {
    let writes = vec![Write::UnlockKey(Some(UnlockKey::new([7; 32]))), Write::UnlockKey(None)];
    Command { writes, ..Command::default() }
}

pub(crate) fn too_old() -> TooOld {
    TooOld {
        what: "w".into(),
        needs: ShoalVersion::new(1, 1),
        node: "h2".into(),
        runs: ShoalVersion::new(0, 3),
    }
}

pub(crate) fn node_signature() -> NodeSignature {
    NodeSignature { certificate: vec![1, 2], signature: vec![3; 64] }
}

pub(crate) fn route_report() -> Vec<u8> {
    use shoal_agent::traffic::{ClientGroup, ClosedPort, Outcome, PortCheck, RouteLog, RouteReport};

    let (task, client) = (TaskId::from_u128(7), ClientGroup::of([192, 0, 2, 1].into()));
    let mut log = RouteLog::default();
    log.record(client, Outcome::Success, Timestamp(1));
    log.record_task(task, client, Outcome::Error, Timestamp(2));

    let closed =
        ClosedPort { duration: Duration::from_secs(3), listeners: vec![([127, 0, 0, 1], 80).into()] };
    let report = RouteReport {
        responses: Vec::from_iter(log.report(ServiceId::from_u128(1), "web", Timestamp(9))),
        ports: vec![PortCheck { task, port: 80, closed: Some(closed) }],
        ..RouteReport::default()
    };
    codec::encode(&NodeMetrics { routes: Some(report), ..metrics() }, ShoalVersion::new(0, 4)).unwrap()
}
