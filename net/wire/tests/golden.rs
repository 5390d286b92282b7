//! Golden-byte tests for the version 1 wire and storage formats. A model change that alters these
//! bytes breaks running clusters. Instead of changing the bytes, keep a copy of the old struct in
//! `v1` and convert between the two.
//!
//! After adding a message, regenerate the file with `GOLDEN=write cargo test -p shoal-wire --test
//! golden`.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use shoal_core::alerts::{Alert, AlertId, AlertKind};
use shoal_core::attach::NetworkRequest;
use shoal_core::containers::ContainerReport;
use shoal_core::image::{ImageOffer, ImageRequest};
use shoal_core::mesh::{Backend, Balance, Options, Route, RouteNetwork, RouteOwner, Routes};
use shoal_core::metrics::{Metric, Sample, Subject};
use shoal_core::model::*;
use shoal_core::store::{
    ApplyError, Command, Expect, Extra, NewTask, ObjectId, RootChange, State, StateV1, Write,
};
use shoal_core::task::{CreateFailure, EngineCreated, Input};
use shoal_core::version::{self, ShoalVersion, TooOld};
use shoal_wire::codec;
use shoal_wire::v1::*;

const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/v1.txt");

fn node(id: u128) -> NodeId {
    NodeId::from_u128(id)
}

fn labels() -> BTreeMap<String, String> {
    BTreeMap::from([("zone".into(), "eu".into())])
}

fn resources(n: u64) -> Resources {
    Resources { nano_cpus: n, memory_bytes: n + 1, pids: n + 2, generic: BTreeMap::from([("gpu".into(), n)]) }
}

fn task_spec() -> TaskSpec {
    TaskSpec {
        container: ContainerSpec {
            image: "web:1".into(),
            labels: labels(),
            command: vec!["/web".into()],
            args: vec!["-v".into()],
            hostname: "h".into(),
            env: vec!["A=1".into()],
            dir: "/srv".into(),
            user: "1:2".into(),
            groups: vec!["3".into()],
            init: Some(true),
            tty: true,
            open_stdin: false,
            read_only: true,
            stop_signal: "SIGINT".into(),
            stop_grace_period: Some(Duration::from_millis(1500)),
            mounts: vec![Mount {
                kind: MountKind::Volume,
                source: "data".into(),
                target: "/data".into(),
                read_only: false,
                propagation: Some("rprivate".into()),
                no_copy: true,
                volume_labels: labels(),
                volume_driver: Some(("local".into(), labels())),
                tmpfs_size_bytes: 4096,
                tmpfs_mode: 0o700,
            }],
            hosts: vec!["10.0.0.9 db".into()],
            dns_nameservers: vec!["10.0.0.53".into()],
            dns_search: vec!["local".into()],
            dns_options: vec!["ndots:1".into()],
            healthcheck: Some(HealthConfig {
                test: vec!["CMD".into(), "true".into()],
                interval: Duration::from_secs(5),
                timeout: Duration::from_secs(1),
                start_period: Duration::from_secs(2),
                retries: 3,
            }),
            sysctls: labels(),
            cap_add: vec!["NET_ADMIN".into()],
            cap_drop: vec!["ALL".into()],
            ulimits: vec![Ulimit { name: "nofile".into(), soft: 1, hard: 2 }],
            options: ContainerOptions {
                registry_auth: Some(RegistryAuth(Secret(vec![1, 2, 3]))),
                ..ContainerOptions::default()
            },
        },
        resources: ResourceRequirements { limits: resources(10), reservations: resources(20) },
        restart: RestartPolicy {
            condition: RestartCondition::OnFailure,
            delay: Duration::from_secs(1),
            max_attempts: 4,
            window: Duration::from_secs(60),
        },
        placement: Placement {
            constraints: vec!["node.labels.zone!=us".parse().unwrap()],
            preferences: vec![Preference { spread: "node.labels.zone".into() }],
            max_replicas: 2,
            platforms: vec![Platform { os: "linux".into(), architecture: "amd64".into() }],
        },
        log_driver: Some(LogDriver { name: "json-file".into(), options: labels() }),
        networks: vec![NetworkAttachment { network: NetworkId::from_u128(9), aliases: vec!["www".into()] }],
        force_update: 7,
    }
}

fn port() -> PortConfig {
    PortConfig {
        name: "http".into(),
        protocol: Protocol::Udp,
        target_port: 80,
        published_port: 8080,
        mode: PortMode::Host,
        at: vec!["10.0.0.0/8".parse().unwrap(), "::1/128".parse().unwrap()],
    }
}

fn task() -> Task {
    Task {
        meta: Meta::default(),
        id: TaskId::from_u128(5),
        service_id: ServiceId::from_u128(6),
        service_name: "web".into(),
        slot: Slot::Replica(3),
        node_id: Some(node(2)),
        spec: Arc::new(task_spec()),
        spec_version: 9,
        ports: vec![port()],
        networks: vec![TaskNetwork {
            network: Arc::new(network().info()),
            aliases: vec!["www".into()],
            addresses: vec!["10.128.0.3".parse().unwrap()],
        }],
        desired: TaskState::Running,
        start_after: Some(Timestamp(77)),
        restarts: 0,
        attempts: 0,
        status: TaskStatus {
            state: TaskState::Starting,
            at: Timestamp(78),
            message: "starting".into(),
            error: "none".into(),
            container: Some(ContainerStatus {
                container_id: "c1".into(),
                pid: Some(42),
                exit_code: Some(-1),
                fault: ContainerFault::OutOfMemory,
                ports: Vec::new(),
            }),
        },
    }
}

fn service() -> Service {
    Service {
        meta: Meta::default(),
        id: ServiceId::from_u128(6),
        spec: ServiceSpec {
            name: "web".into(),
            labels: labels(),
            mode: ServiceMode::Replicated { replicas: 3 },
            task: Arc::new(task_spec()),
            update: Some(UpdateConfig::default()),
            rollback: None,
            endpoint: EndpointSpec { mode: EndpointMode::Dnsrr, ports: vec![port()] },
        },
        previous_spec: None,
        task_spec_version: 0,
        update: Some(UpdateStatus {
            state: UpdateState::Updating,
            started_at: Timestamp(1),
            completed_at: Some(Timestamp(2)),
            unplaced: Some("web.1".into()),
            failed_slots: 0,
        }),
        networks: vec![ServiceNetwork {
            network: NetworkId::from_u128(9),
            addresses: vec!["10.128.0.2".parse().unwrap()],
        }],
    }
}

fn description() -> NodeDescription {
    NodeDescription {
        hostname: "h2".into(),
        platform: Platform { os: "linux".into(), architecture: "x86_64".into() },
        resources: resources(30),
        engine: EngineInfo {
            version: "20.10".into(),
            labels: labels(),
            plugins: vec![("Volume".into(), "local".into())],
        },
        addr: "10.0.0.2:2377".into(),
    }
}

fn cluster() -> Cluster {
    Cluster {
        meta: Meta::default(),
        id: ClusterId::from_u128(1),
        // Set explicitly, so that changing the default does not change the golden bytes.
        spec: ClusterSpec {
            dispatcher: DispatcherSpec { heartbeat_period: Duration::from_millis(300) },
            ..ClusterSpec::default()
        },
        root_ca: RootCa { cert_der: vec![1], key_der: Secret(vec![2]) },
        tokens: JoinTokens { worker: "w".into(), manager: "m".into() },
    }
}

/// Builds a command with the basic cluster, node, service and task writes.
fn command() -> Command {
    let object = Node { id: node(2), description: Some(description()), ..Node::default() };
    Command {
        term: Some(3),
        at: Timestamp(1000),
        expects: vec![Expect::Absent(ObjectId::Cluster), Expect::Absent(ObjectId::Node(node(2)))],
        writes: vec![
            Write::Cluster(Box::new(cluster())),
            Write::NodeCreate(Box::new(object)),
            Write::NodeSpec(node(2), NodeSpec { labels: labels(), ..NodeSpec::default() }),
            Write::NodeDescription(node(2), description()),
            Write::NodeStatus(
                node(2),
                NodeStatus { state: NodeState::Ready, message: "m".into(), since: Timestamp(4) },
            ),
            Write::NodeRole(node(2), Role::Manager),
            Write::NodeManager(node(2), Some(ManagerStatus { addr: "10.0.0.2:2377".into() })),
            Write::ServiceCreate(Box::new(service())),
            Write::ServiceSpec(ServiceId::from_u128(6), service().spec),
            Write::ServiceUpdate(ServiceId::from_u128(6), None),
            Write::TaskCreate(Arc::new(task())),
            Write::TaskAssign {
                id: TaskId::from_u128(5),
                node: node(2),
                ports: vec![port()],
                message: "m".into(),
                at: Timestamp(5),
            },
            Write::TaskDesired(TaskId::from_u128(5), TaskState::Shutdown),
            Write::TaskStatus(TaskId::from_u128(5), task().status),
        ],
    }
}

/// Builds a state from `command()`, plus a network, a removed node and an attachment.
fn state() -> State {
    let mut state = State::default();
    state
        .apply(
            1,
            3,
            Command { writes: vec![Write::NetworkCreate(Box::new(network()))], ..Command::default() },
        )
        .unwrap();
    state.apply(1, 3, command()).unwrap();
    let removals = vec![
        Write::NodeCreate(Box::new(Node { id: node(9), ..Node::default() })),
        Write::NodeRemove(node(9)),
    ];
    state.apply(2, 3, Command { writes: removals, ..Command::default() }).unwrap();
    let mut attach = attachments();
    attach.writes.pop();
    state.apply(3, 3, attach).unwrap();
    state
}

fn contents() -> Command {
    let spec = ContentSpec {
        kind: ContentKind::Config,
        name: "page".into(),
        labels: labels(),
        is_template: true,
        data: Secret(vec![7, 8]),
    };
    let id = ContentId::from_u128(4);
    let content = Content { meta: Meta { spec_version: 3, ..Meta::default() }, id, spec };
    let writes = vec![
        Write::ContentCreate(Box::new(content)),
        Write::ContentLabels(id, labels()),
        Write::ContentRemove(id),
    ];
    Command { expects: vec![Expect::Absent(ObjectId::Content(id))], writes, ..Command::default() }
}

fn backend(task: u128) -> Backend {
    Backend {
        task: TaskId::from_u128(task),
        node: node(2),
        addr: "10.0.0.2:2377".into(),
        slot: Slot::Replica(1),
        addresses: vec![(NetworkId::from_u128(9), vec!["10.128.0.3".parse().unwrap()])],
    }
}

fn backups() -> Vec<u8> {
    use shoal_core::backup::{BackupKey, BackupWrite, Checkpoint, Recovery, report_writes};
    use shoal_wire::v1::{RestoreNotice, RestoreReply};

    let state = catalog_state();
    let checkpoints: Vec<_> = state.nodes().filter_map(|node| Checkpoint::of(&state, node.id)).collect();
    let running = std::collections::BTreeSet::from([TaskId::from_u128(5)]);
    let mut writes = report_writes(&state, node(2), None, running.clone());
    writes.push(BackupWrite::Key { key: BackupKey([1; 32]), replaces: true });
    let writes: Vec<_> = writes.into_iter().map(|write| Write::Backup(Box::new(write))).collect();
    let recovery = Extra::Recovery(Arc::new(Recovery::default()));
    let notice = RestoreNotice { epoch: 7, managers: Vec::new() };
    let reply = RestoreReply::Accepted { running, peers: Vec::new() };
    bytes(&(checkpoints, writes, recovery, notice, reply, ToNode::Checkpoint(vec![1])))
}

fn network() -> Network {
    let pool = |subnet: &str| Pool::new(subnet.parse().unwrap(), None).unwrap();
    Network {
        meta: Meta { spec_version: 3, revision: 4, ..Meta::default() },
        id: NetworkId::from_u128(9),
        spec: NetworkSpec {
            name: "back".into(),
            labels: labels(),
            options: BTreeMap::from([("encrypted".into(), String::new())]),
            internal: true,
            attachable: true,
            ipv6: true,
            pools: vec![
                pool("10.128.0.0/20").within("10.128.8.0/24".parse().unwrap()).unwrap(),
                pool("fd00::/64"),
            ],
            kind: NetworkKind::default(),
        },
        cursors: vec![4, 1],
    }
}

fn route() -> Route {
    Route {
        owner: RouteOwner::Service(ServiceId::from_u128(6)),
        name: "web".into(),
        ports: vec![PortConfig { mode: PortMode::Ingress, ..port() }],
        options: Options {
            drain: Duration::from_secs(45),
            is_drain_set: true,
            drain_delay: Duration::ZERO,
            proxy_header: true,
            balance: Balance::RoundRobin,
        },
        backends: vec![backend(5)].into(),
        networks: vec![RouteNetwork {
            network: Arc::new(network().info()),
            aliases: vec!["www".into()],
            addresses: vec!["10.128.0.2".parse().unwrap()],
        }],
        others: vec![backend(6)].into(),
    }
}

#[test]
fn version_0_1_can_decode_options_with_any_balancing_mode() {
    for balance in [Balance::RoundRobin, Balance::PerRequest, Balance::LeastConnections, Balance::Local] {
        let options = Options { balance, drain_delay: Duration::from_secs(45), ..route().options };
        let bytes = codec::encode(&options).unwrap();
        assert_eq!(codec::decode::<Options>(&bytes).unwrap(), options);
        let (drain, proxy_header): (Duration, bool) = codec::decode(&bytes).unwrap();
        assert_eq!((drain.as_millis(), proxy_header), (45_000, true));
    }
}

#[test]
fn explicit_default_drain_timeout_survives_encoding() {
    for is_drain_set in [false, true] {
        let options = Options { is_drain_set, balance: Balance::Local, ..Options::default() };
        let bytes = codec::encode(&options).unwrap();
        assert_eq!(codec::decode::<Options>(&bytes).unwrap(), options);
        assert_eq!(codec::decode::<(Duration, bool)>(&bytes).unwrap().0.as_millis(), 60_000);
    }
}

fn networks_of_new_kinds() -> [Network; 3] {
    let local =
        LocalNetwork { driver: "macvlan".into(), config_from: Some("range".into()), options: labels() };
    [NetworkKind::Overlay { mtu: Some(1230) }, NetworkKind::Ingress, NetworkKind::Local(local.into())]
        .map(|kind| Network { spec: NetworkSpec { kind, ..network().spec }, ..network() })
}

fn static_addresses() -> Vec<u8> {
    let (id, addresses) = (AttachmentId::from_u128(10), vec![std::net::IpAddr::from([10, 128, 0, 9])]);
    let request = AttachRequest::AttachAt {
        id,
        container: ("c0ffee".into(), "box".into()),
        networks: vec![NetworkRequest { network: "back".into(), aliases: Vec::new() }],
        addresses: addresses.clone(),
    };
    let networks = vec![NetworkAttachment { network: NetworkId::from_u128(9), aliases: Vec::new() }];
    bytes(&(request, Write::AttachAt { id, node: node(2), networks, addresses }))
}

fn with_endpoint_options() -> ContainerOptions {
    let endpoint_options = [(NetworkId::from_u128(9), labels())].into();
    ContainerOptions { endpoint_options, ..ContainerOptions::default() }
}

#[test]
fn network_kinds_survive_encoding_and_need_version_0_2() {
    for network in networks_of_new_kinds() {
        assert_eq!(codec::decode::<Network>(&codec::encode(&network).unwrap()).unwrap(), network);
        let info = network.info();
        assert_eq!(codec::decode::<NetworkInfo>(&codec::encode(&info).unwrap()).unwrap(), info);
        assert_eq!(Write::NetworkCreate(Box::new(network)).needs().numbers(), "0.2");
    }
    assert_eq!(Write::NetworkCreate(Box::new(network())).feature(), None);
}

fn attachment() -> Attachment {
    Attachment {
        meta: Meta { spec_version: 5, revision: 6, ..Meta::default() },
        id: AttachmentId::from_u128(10),
        node: node(2),
        container: "c0ffee".into(),
        name: "box".into(),
        networks: task().networks,
    }
}

fn attach_request() -> AttachRequest {
    AttachRequest::Attach {
        id: AttachmentId::from_u128(10),
        container: (String::new(), "box".into()),
        networks: vec![NetworkRequest { network: "back".into(), aliases: vec!["www".into()] }],
    }
}

fn connect() -> ConnectRequest {
    ConnectRequest {
        task: TaskId::from_u128(5),
        port: 80,
        protocol: Protocol::Tcp,
        client: "192.0.2.1:50000".parse().unwrap(),
        server: "[2001:db8::1]:80".parse().unwrap(),
    }
}

fn port_taken() -> ApplyError {
    ApplyError::PortTaken { published: 80, protocol: Protocol::Tcp, owner: "'web' (6)".into() }
}

fn attachments() -> Command {
    let id = AttachmentId::from_u128(10);
    Command {
        writes: vec![
            Write::Attach { id, node: node(2), networks: task_spec().networks },
            Write::AttachmentContainer { id, container: "c0ffee".into(), name: "box".into() },
            Write::Detach { id, network: None },
        ],
        ..Command::default()
    }
}

fn create_task_command() -> Command {
    let task = NewTask {
        id: TaskId::from_u128(7),
        service: ServiceId::from_u128(6),
        slot: Slot::Replica(4),
        desired: TaskState::Ready,
        start_after: Some(Timestamp(79)),
        restarts: 2,
        attempts: 3,
        message: "m".into(),
    };
    let cleared = Write::NetworkCleared { network: NetworkId::from_u128(9), node: node(2) };
    Command { writes: vec![Write::TaskOfService(task), cleared], ..Command::default() }
}

fn previous_revision_task_command() -> Command {
    let writes = create_task_command().writes.into_iter().filter_map(|write| match write {
        Write::TaskOfService(task) => Some(Write::TaskOfPrevious(task)),
        _ => None,
    });
    Command { writes: writes.collect(), ..Command::default() }
}

fn metrics() -> NodeMetrics {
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
    }
}

/// Builds a command with an audit entry for each kind of author, and a replacement task.
fn audited_command() -> Command {
    let service = ObjectId::Service(ServiceId::from_u128(6));
    let client = Author::Client { name: "eva".into(), node: "h1".into() };
    let authors = [Author::Cluster, Author::Rule(Rule::Memory), Author::Rule(Rule::Errors), client];
    let audit_entry =
        |by| Write::AuditEntry(service, Box::new(AuditEntry { by, description: "replicas 1 -> 2".into() }));
    let replacement_task = NewTask {
        id: TaskId::from_u128(7),
        service: ServiceId::from_u128(6),
        slot: Slot::Replica(1),
        desired: TaskState::Running,
        start_after: None,
        restarts: 0,
        attempts: 0,
        message: "waits".into(),
    };
    let replace = Write::TaskReplace(TaskId::from_u128(5), replacement_task);
    Command { writes: authors.into_iter().map(audit_entry).chain([replace]).collect(), ..Command::default() }
}

fn audited_state() -> State {
    let mut state = State::default();
    let writes =
        audited_command().writes.into_iter().filter(|write| matches!(write, Write::AuditEntry(..))).collect();
    state.apply(1, 1, Command { at: Timestamp(9), writes, ..Command::default() }).unwrap();
    state
}

fn scale() -> Command {
    let status = ScaleStatus { at: Timestamp(9), from: 2, to: 8, why: "cpu".into() };
    Command { writes: vec![Write::Scale(ServiceId::from_u128(6), status)], ..Command::default() }
}

fn plot() -> Plot {
    let (subject, metric) = (Subject::Node(node(2)), Metric::Latency);
    Plot { subject, metric, from: Timestamp(1), to: Timestamp(9), points_max: 400 }
}

fn trust() -> NodeTrust {
    NodeTrust { issuer: [2; 32], roots: vec![[1; 32], [2; 32]] }
}

fn rotation() -> Command {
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
fn state_during_ca_rotation() -> State {
    let mut state = State::default();
    let nodes = [node(1), node(3)].map(|id| Write::NodeCreate(Box::new(Node { id, ..Node::default() })));
    let mut writes = nodes.to_vec();
    writes.extend(rotation().writes.into_iter().take(1));
    writes.extend([Write::NodeTrust(node(3), trust()), Write::RootKeyExposed]);
    state.apply(1, 1, Command { at: Timestamp(9), writes, ..Command::default() }).unwrap();
    state
}

fn samples() -> Vec<(&'static str, Vec<u8>)> {
    let managers = vec![ManagerAddr { node_id: node(1), addr: "10.0.0.1:2377".into() }];
    let joined = Joined {
        cluster_id: ClusterId::from_u128(1),
        node_id: node(2),
        role: Role::Worker,
        cert_der: vec![1],
        ca_der: vec![2],
        managers: managers.clone(),
    };
    let removes = Command {
        writes: vec![
            Write::TaskRemove(TaskId::from_u128(5)),
            Write::ServiceRemove(ServiceId::from_u128(6)),
            Write::NodeRemove(node(2)),
        ],
        ..Command::default()
    };
    let with_expectations = Command {
        expects: vec![
            Expect::SpecVersion(ObjectId::Service(ServiceId::from_u128(6)), 7),
            Expect::Revision(ObjectId::Task(TaskId::from_u128(5)), 8),
            Expect::Exists(ObjectId::Cluster),
            Expect::Placeable(node(2), 9),
        ],
        ..Command::default()
    };
    let expects_role = Command { expects: vec![Expect::Role(node(2), Role::Manager)], ..Command::default() };
    let reports = FromNode::Reports {
        number: 4,
        reports: vec![TaskReport { task_id: TaskId::from_u128(5), status: task().status }],
    };
    let cluster = ToNode::Cluster { managers: managers.clone(), role: Role::Manager, removed: vec![node(9)] };
    let complete = Assignments::Complete { sequence: 1, tasks: vec![Arc::new(task())] };
    let incremental =
        Assignments::Incremental { sequence: 2, changed: vec![], removed: vec![TaskId::from_u128(5)] };
    let tasks = [Arc::new(task())];
    let update = TaskUpdate {
        extent: UpdateScope::LastPart,
        tasks: TaskBundle::from_iter(&tasks),
        removed: vec![TaskId::from_u128(5)],
    };
    vec![
        ("hello", bytes(&Hello { node_id: Some(node(2)), version: 0 })),
        ("join response", bytes(&JoinResponse::Ok(joined))),
        ("join refusal", bytes(&JoinResponse::Err(JoinRejection::TooMany))),
        ("renew request", bytes(&RenewRequest { csr_der: vec![1, 2] })),
        ("propose request", bytes(&ProposeRequest { id: 11, command: command() })),
        ("propose expectation of a role", bytes(&ProposeRequest { id: 14, command: expects_role })),
        (
            "propose networks",
            bytes(&ProposeRequest {
                id: 13,
                command: Command {
                    writes: vec![
                        Write::NetworkCreate(Box::new(network())),
                        Write::NetworkRemove(NetworkId::from_u128(9)),
                    ],
                    ..Command::default()
                },
            }),
        ),
        ("propose contents", bytes(&ProposeRequest { id: 15, command: contents() })),
        ("propose removals", bytes(&ProposeRequest { id: 12, command: removes })),
        ("propose expectations", bytes(&ProposeRequest { id: 13, command: with_expectations })),
        ("propose response", bytes(&ProposeResponse::Rejected(ApplyError::NameTaken("web".into())))),
        ("seat request", bytes(&MembershipRequest { node_id: node(2), addr: "10.0.0.2:2377".into() })),
        ("session request", bytes(&SessionRequest { description: description(), incarnation: 3 })),
        ("session open", bytes(&ToNode::Reply(SessionReply::Open { session: 1, heartbeat_ms: 300 }))),
        ("beat answered", bytes(&ToNode::Beat(8))),
        ("assignments complete", bytes(&ToNode::Assignments(complete))),
        ("assignments incremental", bytes(&ToNode::Assignments(incremental))),
        ("cluster", bytes(&cluster)),
        ("acknowledged", bytes(&ToNode::Acknowledged(4))),
        ("closed", bytes(&ToNode::Closed(managers.first().cloned()))),
        ("beat", bytes(&FromNode::Beat(8))),
        ("reports", bytes(&reports)),
        ("described", bytes(&FromNode::Described(description()))),
        ("engine health", bytes(&FromNode::Engine(shoal_core::task::EngineHealth::Hung))),
        ("duplicate", bytes(&SessionReply::Duplicate(([10, 0, 0, 2], 2377).into()))),
        ("instance", bytes(&Instance { id: 7, has_session: true })),
        ("leaving", bytes(&FromNode::Leaving)),
        ("state 2", bytes(&state())),
        ("routes complete", bytes(&Routes::Complete(vec![Arc::new(route())]))),
        (
            "routes changed",
            bytes(&Routes::Changed {
                changed: vec![],
                removed: vec![RouteOwner::Service(ServiceId::from_u128(6))],
            }),
        ),
        ("routes patched", bytes(&route_patch())),
        ("connect request", bytes(&connect())),
        ("port taken", bytes(&ProposeResponse::Rejected(port_taken()))),
        ("attach list", bytes(&AttachRequest::List)),
        ("attach enter", bytes(&attach_request())),
        (
            "attach made",
            bytes(&AttachRequest::Created {
                id: AttachmentId::from_u128(10),
                container: ("c0ffee".into(), "box".into()),
            }),
        ),
        (
            "attach leave",
            bytes(&AttachRequest::Detach {
                id: AttachmentId::from_u128(10),
                network: Some(NetworkId::from_u128(9)),
            }),
        ),
        ("attach response", bytes(&AttachResponse::Done(vec![Arc::new(attachment())]))),
        ("propose attachments", bytes(&ProposeRequest { id: 15, command: attachments() })),
        ("not attachable", bytes(&ProposeResponse::Rejected(ApplyError::NotAttachable("back".into())))),
        ("propose task of a service", bytes(&ProposeRequest { id: 16, command: create_task_command() })),
        ("tasks", bytes(&ToNode::Tasks(update))),
        ("networks removed", bytes(&ToNode::NetworksRemoved(vec![NetworkId::from_u128(9)]))),
        ("networks cleared", bytes(&FromNode::NetworksCleared(vec![NetworkId::from_u128(9)]))),
        (
            "probe",
            bytes(&ToNode::Probe {
                number: 7,
                node: node(2),
                addr: "10.0.0.2:2377".into(),
                challenge: [9; 16],
                within_ms: 200,
            }),
        ),
        ("probed", bytes(&FromNode::Probed { number: 7, node: node(2), proof: Some(node_signature()) })),
        ("life proof", bytes(&node_signature())),
        ("container options", bytes(&options())),
        ("container with a port", bytes(&with_port())),
        ("input request", bytes(&InputRequest::Content(TaskId::from_u128(5), ContentId::from_u128(11)))),
        ("input", bytes(&InputResponse::Done(Input::Content { is_template: true, data: Secret(vec![1]) }))),
        ("propose an unlock key", bytes(&ProposeRequest { id: 17, command: unlock_keys() })),
        ("unlock key in a snapshot", bytes(&Extra::UnlockKey(UnlockKey::new([7; 32])))),
        ("propose rollouts", bytes(&ProposeRequest { id: 17, command: rollouts() })),
        ("join refused, too old", bytes(&JoinResponse::Err(JoinRejection::TooOld(too_old())))),
        ("renew", bytes(&ToNode::Renew)),
        ("trust", bytes(&FromNode::Trust(trust()))),
        ("propose a rotation", bytes(&ProposeRequest { id: 17, command: rotation() })),
        ("rotation in a snapshot", bytes(&state_during_ca_rotation().extras())),
        (
            "propose a task of the former release",
            bytes(&ProposeRequest { id: 17, command: previous_revision_task_command() }),
        ),
        ("replaced runs", bytes(&SkipReason::Replaced)),
        ("figures", bytes(&metrics())),
        ("plot", bytes(&plot())),
        ("propose a scale", bytes(&ProposeRequest { id: 17, command: scale() })),
        ("propose notes and a successor", bytes(&ProposeRequest { id: 17, command: audited_command() })),
        ("notes in a snapshot", bytes(&audited_state().extras())),
        (
            "peer status",
            bytes(&PeerStatus { unreachable: vec![node(2)], stopped: vec![TaskId::from_u128(7)] }),
        ),
        ("wake", bytes(&WakeRequest { service: ServiceId::from_u128(6) })),
        ("woken", bytes(&WakeResponse { hold_ms: 30_000 })),
        ("volumes", bytes(&FromNode::Volumes(scopes().into()))),
        ("renew lease", bytes(&FromNode::RenewLease(7))),
        ("lease granted", bytes(&ToNode::LeaseGranted(7))),
        ("container options with a lease", bytes(&leased())),
        ("container options with images", bytes(&with_images())),
        ("image request", bytes(&ImageRequest { task: TaskId::from_u128(5), skip: vec![node(2)] })),
        ("image offer", bytes(&Some(ImageOffer { id: Digest([1; 32]), size: Some(9), holder: node(2) }))),
        ("registry credentials request", bytes(&InputRequest::RegistryAuth(TaskId::from_u128(5)))),
        ("registry credentials", bytes(&Input::RegistryAuth(Some(RegistryAuth(Secret(vec![1])))))),
        ("propose volumes and a stop", bytes(&ProposeRequest { id: 17, command: volumes() })),
        ("volumes in a snapshot", bytes(&volume_extras())),
        ("container options with a notation", bytes(&with_notation())),
        ("propose node keys", bytes(&ProposeRequest { id: 17, command: node_key_writes() })),
        ("node keys in a snapshot", bytes(&Extra::NodeKeys(node(2), node_keys()))),
        ("catalog writes", bytes(&catalog_command())),
        ("catalog in a snapshot", bytes(&catalog_state().extras())),
        ("backups and restores", backups()),
        ("manager keys", bytes(&ToNode::ManagerKeys(vec![(node(2), node_keys())]))),
        ("propose container writes", bytes(&container_writes())),
        ("container calls", bytes(&container_calls())),
        ("container replies", bytes(&container_replies())),
        ("container records", bytes(&(RecordsRequest::List, container_report()))),
        ("peering", peering()),
        ("tokens and forwarded requests", tokens_and_requests()),
        ("users and audit records", users_and_audit_records()),
        ("change sequences", change_sequences()),
        ("feed", feed()),
        ("key-value store", key_value_store()),
        ("volume moves", volume_moves()),
        ("job rerun", bytes(&Write::JobRerun(ServiceId::from_u128(6)))),
        ("network kinds", bytes(&networks_of_new_kinds().map(|network| (network.info(), network)))),
        ("static addresses", static_addresses()),
        ("container options with endpoint options", bytes(&with_endpoint_options())),
        (
            "route options with a drain delay",
            bytes(&Options { drain_delay: Duration::from_secs(20), ..route().options }),
        ),
        (
            "raise catalog indexes",
            bytes(&Write::Catalog(shoal_core::catalog::CatalogWrite::RaiseIndexes(vec!["web".into()]))),
        ),
    ]
}

fn container() -> ClusterContainer {
    let expression = Expression::parse(ExpressionKind::Constraint, "disk!=~hdd").unwrap();
    let cause = RestrictionCause::Volume("data".into());
    let spec = ClusterContainerSpec {
        image: "web".into(),
        labels: labels(),
        resources: resources(1),
        expressions: vec![expression],
        restrictions: vec![NodeRestriction { cause, nodes: [node(2)].into() }],
        dependencies: vec![ContainerId::from_u128(12)],
        volumes: vec!["data".into()],
        has_writable_mount: true,
        permissions: vec!["privileged".into()],
        reschedule_request: Some(create_request()),
        ..ClusterContainerSpec::default()
    };
    ClusterContainer {
        id: ContainerId::from_u128(11),
        name: "box".into(),
        spec: Arc::new(spec),
        ports: vec![port()],
        generation: 3,
        node: Some(node(2)),
        engine_id: "c0ffee".into(),
        state: ContainerState::Running,
        health: ContainerHealth::Healthy,
        restore: Some(Restore { start: true, networks: Vec::new() }),
        ..ClusterContainer::default()
    }
}

fn create_request() -> CreateRequest {
    CreateRequest { api_version: "1.44".into(), platform: "linux".into(), body: Secret(b"{}".into()) }
}

fn container_writes() -> Vec<Write> {
    use shoal_core::store::ContainerChange as Change;
    let changes = [
        Change::Create(Box::new(container())),
        Change::Assign(node(2)),
        Change::Wait("why".into()),
        Change::Renew,
        Change::Created("c0ffee".into()),
        Change::Report(ContainerState::Exited, ContainerHealth::None),
        Change::Rename("new".into()),
        Change::Spec(Arc::default()),
        Change::Remove,
        Change::Abandon,
        Change::Reschedule("why".into()),
        Change::Cleared,
    ];
    changes.map(|change| change.to(&container())).into()
}

fn container_calls() -> [ContainerCall; 4] {
    let volume =
        ClusterVolume { name: "data".into(), labels: labels(), node: Some(node(2)), ..Default::default() };
    let (request, volumes) = (create_request(), vec![volume]);
    let create = CreateCall { container: Arc::default(), request, volumes, obsolete: Vec::new() };
    [
        ContainerCall::Create(Box::new(create)),
        ContainerCall::Remove((&container()).into()),
        ContainerCall::Attach(AttachRequest::List),
        ContainerCall::Sync,
    ]
}

fn container_replies() -> [ContainerReply; 5] {
    [
        ContainerReply::Working,
        ContainerReply::Created(Ok(EngineCreated { engine_id: "c0ffee".into(), warnings: vec!["w".into()] })),
        ContainerReply::Created(Err(CreateFailure::Rejected { status: 409, message: "taken".into() })),
        ContainerReply::Created(Err(CreateFailure::Unknown("lost".into()))),
        ContainerReply::Finished(Outcome::Done(vec![AttachmentId::from_u128(10)])),
    ]
}

fn container_report() -> RecordsRequest {
    let status = Some((ContainerState::Running, ContainerHealth::Unhealthy));
    RecordsRequest::Report(vec![ContainerReport { id: ContainerId::from_u128(11), generation: 3, status }])
}

fn node_keys() -> NodeKeys {
    NodeKeys::new([1; 32]).renewed([1; 32], [2; 32]).unwrap()
}

fn node_key_writes() -> Command {
    let renewal = Write::NodeKey { node: node(2), proven: [1; 32], issued: [2; 32] };
    Command { writes: vec![renewal, Write::NodeKeysReset], ..Command::default() }
}

fn scopes() -> [(String, VolumeScope); 2] {
    [("data".into(), VolumeScope::Local), ("nfs".into(), VolumeScope::Shared)]
}

fn leased() -> ContainerOptions {
    ContainerOptions { lease: Some(Duration::from_secs(15)), ..ContainerOptions::default() }
}

fn with_images() -> [ContainerOptions; 3] {
    let local = EngineImage { node: node(1), id: Digest([1; 32]), digest: Some(Digest([2; 32])), size: 9 };
    [ResolvedImage::Registry(Digest([2; 32])), ResolvedImage::Engine(local), ResolvedImage::Unresolved]
        .map(|image| ContainerOptions { image: Some(image), ..ContainerOptions::default() })
}

fn with_notation() -> ContainerOptions {
    let field = FieldOverride { pointer: "/a".into(), rendered: Some("{}".into()), written: "null".into() };
    ContainerOptions { notation: Notation { overrides: vec![field] }, ..ContainerOptions::default() }
}

fn stop_record() -> StopRecord {
    StopRecord { at: Timestamp(9), reason: "its node h2 is down".into(), is_routine: true }
}

fn volumes() -> Command {
    let added = scopes().map(|(name, scope)| (name, VolumeCopy { scope, created_by: Some("web".into()) }));
    let pin = PinChange {
        volume: "data".into(),
        service: "db".into(),
        from: Some(node(1)),
        to: Some(node(2)),
        is_new_volume: true,
    };
    let writes = vec![
        Write::NodeVolumes { node: node(2), added: added.into(), removed: vec!["old".into()] },
        Write::VolumePin(Box::new(pin)),
        Write::TaskStopped(TaskId::from_u128(5), Box::new(stop_record())),
    ];
    Command { writes, ..Command::default() }
}

fn volume_moves() -> Vec<u8> {
    use shoal_core::model::{MoveId, MovePhase, MoveWrite, VolumeMove};
    use shoal_core::storage::{CopyPass, VolumeError};
    use shoal_wire::v1::{VolumeCall, VolumeReply, VolumeTicket};

    let (id, ticket, volume) = (MoveId::from_u128(3), VolumeTicket(4), || "data".to_owned());
    let moving = VolumeMove {
        id,
        volumes: [volume()].into(),
        source: node(1),
        target: node(2),
        phase: MovePhase::Failed,
        message: "full".into(),
        copied_bytes: 5,
        index: 6,
        created_at: Timestamp(7),
    };
    let advance =
        MoveWrite::Advance { id, from: MovePhase::Syncing, to: MovePhase::Aborting, message: "full".into() };
    let writes = [MoveWrite::Start(moving.clone()), advance, MoveWrite::Copied { id, bytes: 8 }];
    let pass = || CopyPass { id, volume: volume(), is_final: true };
    let calls = [
        VolumeCall::Allow { pass: pass(), target: node(2), ticket },
        VolumeCall::Receive { pass: pass(), source: node(1), addr: "10.0.0.1:2377".into(), ticket },
        VolumeCall::Publish { id, volume: volume() },
        VolumeCall::Discard { id, volume: volume() },
        VolumeCall::Retire { volume: volume(), new_name: "old".into() },
        VolumeCall::FetchImage { task: TaskId::from_u128(5), container: Box::default() },
    ];
    let reply = VolumeReply { bytes: 9, result: Some(Err(VolumeError::Unavailable("down".into()))) };
    bytes(&(
        writes.map(|it| Write::VolumeMove(Box::new(it))),
        Extra::VolumeMove(Arc::new(moving)),
        calls,
        reply,
    ))
}

fn volume_extras() -> Vec<Extra> {
    let copy = VolumeCopy { scope: VolumeScope::Local, created_by: None };
    let pin = VolumePin { node: node(2), hostname: "h2".into(), is_provisional: true, is_deleted: false };
    let volume = Volume { copies: [(node(2), copy)].into(), pins: [("db".into(), pin)].into() };
    vec![
        Extra::Volume("data".into(), Arc::new(volume)),
        Extra::VolumesReported(node(2)),
        Extra::StopRecord(TaskId::from_u128(5), Arc::new(stop_record())),
        Extra::Drain(node(2), Timestamp(9)),
    ]
}

fn catalog_command() -> Command {
    use shoal_core::catalog::*;
    let (node, id) = (|| "ext".to_owned(), || "db".to_owned());
    let instance = Instance {
        node: node(),
        service: ServiceDefinition { id: id(), name: id(), port: 5432, meta: labels(), ..Default::default() },
        origin: Origin::Catalog,
        registered_by: None,
        owner: None,
        overlay_addresses: Vec::new(),
        failover: vec!["dc2".into()],
        indexes: Indexes::default(),
    };
    let (interval, timeout) = (Duration::from_secs(5), Duration::from_secs(1));
    let kind = CheckKind::Http { request: Box::default(), interval, timeout };
    let spec = CheckSpec { id: id(), service_id: id(), kind, ..CheckSpec::default() };
    let status = CheckStatus { health: Health::Warning, output: "slow".into() };
    let writes = [
        CatalogWrite::RemoveCheck { node: node(), id: id() },
        CatalogWrite::RemoveInstance { node: node(), id: id() },
        CatalogWrite::RemoveNode(node()),
        CatalogWrite::PutNode(Box::new(CatalogNode { name: node(), ..CatalogNode::default() })),
        CatalogWrite::PutInstance(Box::new(instance)),
        CatalogWrite::PutCheck(Box::new(Check { node: node(), spec, ..Check::default() })),
        CatalogWrite::SetStatus { node: node(), id: id(), status },
    ];
    Command { writes: writes.map(Write::Catalog).into(), ..Command::default() }
}

fn catalog_state() -> State {
    let mut state = State::default();
    state.apply(1, 1, catalog_command()).unwrap();
    state
}

#[test]
fn catalog_round_trips_through_the_snapshot_encoding() {
    let state = catalog_state();
    let restored = State::default().with_extras(codec::decode(&bytes(&state.extras())).unwrap());
    assert_eq!((restored.catalog(), restored.catalog().counts()), (state.catalog(), (1, 1, 1)));
}

fn unlock_keys() -> Command {
    let writes = vec![Write::UnlockKey(Some(UnlockKey::new([7; 32]))), Write::UnlockKey(None)];
    Command { writes, ..Command::default() }
}

fn too_old() -> TooOld {
    let state = State::default().needing(ShoalVersion::new(0, 1));
    version::can_manage(&state, "h2", ShoalVersion::EARLIEST).unwrap_err()
}

/// Builds a command with each canary and blue-green rollout stage and each pending promotion.
fn rollouts() -> Command {
    let id = ServiceId::from_u128(6);
    let since = Timestamp(5);
    let stages = [
        RolloutStage::Canary { promoted: 2 },
        RolloutStage::Promoted,
        RolloutStage::BlueLive { promoted: true },
        RolloutStage::GreenLive { since },
    ];
    let rollout = |stage| Write::Rollout(id, Some(Rollout { old_from: 1, old_until: 7, revision: 9, stage }));
    let awaits = [Promotion::Step { step: 1, steps: 3 }, Promotion::Switch].map(|promotion| {
        Write::ServiceUpdate(id, Some(UpdateStatus::new(UpdateState::AwaitsPromotion(promotion), since)))
    });
    let copied_tasks = create_task_command().writes.into_iter().filter_map(|write| match write {
        Write::TaskOfService(task) => Some(Write::TaskLike(TaskId::from_u128(5), task)),
        _ => None,
    });
    let writes = stages.into_iter().map(rollout).chain(awaits).chain(copied_tasks).collect();
    Command { writes, ..Command::default() }
}

fn with_port() -> ContainerStatus {
    let ports = vec![ChosenPort { protocol: Protocol::Udp, target: 80, published: 32768 }];
    ContainerStatus { container_id: "c1".into(), ports, ..ContainerStatus::default() }
}

fn options() -> ContainerOptions {
    let grant = Grant {
        kind: ContentKind::Secret,
        content: ContentId::from_u128(11),
        name: "key".into(),
        target: "tls/key".into(),
        uid: 999,
        gid: 998,
        mode: 0o400,
    };
    let mount = MountOptions {
        consistency: "cached".into(),
        non_recursive: true,
        create_source: true,
        read_only_non_recursive: true,
        read_only_force_recursive: true,
        subpath: "a".into(),
        tmpfs: vec![vec!["noexec".into()]],
    };
    let selinux =
        SeLinux { disable: true, user: "u".into(), role: "r".into(), kind: "t".into(), level: "l".into() };
    ContainerOptions {
        lease: None,
        image: None,
        notation: Notation::default(),
        endpoint_options: BTreeMap::new(),
        registry_auth: Some(RegistryAuth(Secret(vec![1, 2, 3]))),
        grants: vec![grant],
        oom_score_adj: -5,
        start_interval: Duration::from_secs(1),
        engine_network: Some(EngineNetwork::Host),
        seccomp: Some(Seccomp::Custom("{}".into())),
        is_apparmor_off: true,
        selinux: Some(selinux),
        no_new_privileges: true,
        mounts: [("/data".into(), mount)].into(),
        has_explicit_restart_window: true,
    }
}

#[test]
fn container_options_round_trip_and_keep_legacy_encoding() {
    assert_eq!(codec::decode::<ContainerOptions>(&bytes(&options())).unwrap(), options());
    assert_eq!(codec::decode::<ContainerOptions>(&bytes(&leased())).unwrap(), leased());
    assert_eq!(codec::decode::<[ContainerOptions; 3]>(&bytes(&with_images())).unwrap(), with_images());
    let read = codec::decode::<ContainerOptions>(&bytes(&with_notation())).unwrap();
    assert_eq!(read.notation.overrides, with_notation().notation.overrides);
    assert_eq!(codec::decode::<ContainerStatus>(&bytes(&with_port())).unwrap(), with_port());
    for registry_auth in [None, Some(RegistryAuth(Secret(vec![1, 2, 3])))] {
        let alone = ContainerOptions { registry_auth: registry_auth.clone(), ..ContainerOptions::default() };
        assert_eq!(bytes(&alone), bytes(&registry_auth));
        assert_eq!(codec::decode::<ContainerOptions>(&bytes(&alone)).unwrap(), alone);
    }
}

/// Builds a route patch that adds one backend and removes another. It is decoded from bytes because
/// only the leader can construct patches.
fn route_patch() -> Routes {
    let changed = vec![(backend(5), true)];
    let patch = (RouteOwner::Service(ServiceId::from_u128(6)), changed, vec![TaskId::from_u128(3)]);
    codec::decode(&[vec![2], bytes(&vec![patch])].concat()).unwrap()
}

/// Encodes the writes, snapshot records and messages of peering.
fn peering() -> Vec<u8> {
    use shoal_core::peering::{Invitation, PeerWrite, Profile, ProfileManager, RemoteError};
    let manager = ProfileManager { id: node(1), addr: ([10, 0, 0, 1], 2377).into(), keys: Some(node_keys()) };
    let profile = Profile {
        cluster_id: ClusterId::from_u128(2),
        version: 3,
        roots: vec![vec![4]],
        managers: vec![manager],
    };
    let (name, shared) = (|| "west".to_owned(), Arc::new(profile.clone()));
    let exports = Arc::new("key:a/*:read".parse().unwrap());
    let invite = PeerWrite::Invite(Invitation {
        name: name(),
        digest: [5; 32],
        exports: None,
        expires_at: Timestamp(6),
    });
    let writes = [
        invite.clone(),
        PeerWrite::Redeem { name: name(), digest: [5; 32], profile: Arc::clone(&shared) },
        PeerWrite::Remove(name()),
        PeerWrite::Add { name: name(), profile: Arc::clone(&shared), exports: None },
        PeerWrite::Profile { previous: shared.clone(), profile: shared },
        PeerWrite::Export { name: name(), exports },
        invite,
    ];
    let command = Command { writes: writes.map(|it| Write::Peer(Box::new(it))).into(), ..Command::default() };
    let mut state = State::default();
    state.apply(1, 1, command.clone()).unwrap();
    let heartbeat = PeerHeartbeat { profile: profile.clone(), has_leader: true };
    let redeem =
        RedeemRequest { secret: Secret(vec![7]), datacenter: name(), profile, proof: node_signature() };
    let update = ExportUpdate { services: vec![("web".into(), Vec::new())], is_complete: true };
    let failed: PeerResponse = Err(RemoteError::Conditions(vec![(1, "stale".into())]));
    bytes(&(command, state.extras(), heartbeat, redeem, update, failed))
}

fn tokens_and_requests() -> Vec<u8> {
    use shoal_core::auth::{Credential, Denied, Grants, Token, TokenWrite};
    use shoal_core::discovery::{Blocking, Consistency, Operation, Query, Request, Source};
    let token = Token {
        name: "app".into(),
        digest: [1; 32],
        grants: Arc::new(Grants::all()),
        created_at: Timestamp(2),
        expires_at: Some(Timestamp(3)),
    };
    let writes = [TokenWrite::Create(Box::new(token.clone())), TokenWrite::Remove("app".into())];
    let blocking = Some(Blocking { index: 4, wait: Duration::from_secs(5) });
    let request = Request {
        credential: Credential::Token(Secret(vec![6])),
        source: Source::Overlay(NetworkId::from_u128(7), [10, 0, 0, 8].into()),
        datacenter: Some("west".into()),
        operation: Operation::Read {
            query: Query::Key("a".into()),
            consistency: Consistency::Stale,
            blocking,
        },
    };
    let calls = [DiscoveryCall::Request(9, Box::new(request)), DiscoveryCall::Cancel(9), DiscoveryCall::Ping];
    let replies = [DiscoveryReply::Response(9, Err(Denied::InvalidToken.into())), DiscoveryReply::Pong];
    bytes(&(writes.map(Write::Token), Extra::Token(Arc::new(token)), calls, replies))
}

fn users_and_audit_records() -> Vec<u8> {
    use shoal_core::auth::{self, AuditKind, AuditRecord, Credential, RemoteApi, Token, TokenWrite, User};
    let deployer = auth::Role::Deployer { stacks: ["shop".into()].into(), networks: ["proxy".into()].into() };
    let (name, grants) = ("ci".to_owned(), Arc::new(deployer.grants()));
    let token =
        Token { name: name.clone(), digest: [1; 32], grants, created_at: Timestamp(2), expires_at: None };
    let user = User { name, role: deployer, token: [1; 32], certificate: [3; 32] };
    let ca = RootCa { cert_der: vec![4], key_der: Secret(vec![5]) };
    let remote = RemoteApi { is_enabled: true, port: 6, cluster_port: Some(7), names: vec!["a".into()], ca };
    let [user_name, node, object, description] = ["ci", "h1", "service web", "created"].map(str::to_owned);
    let record =
        AuditRecord { at: Timestamp(8), user: user_name, node, kind: AuditKind::Change, object, description };
    let writes = [
        Write::Token(TokenWrite::CreateUser(Box::new(token), Box::new(user.clone()))),
        Write::RemoteApi(Box::new(remote.clone())),
        Write::Audit(Box::new(record.clone())),
    ];
    let extras = [Extra::User(user.into()), Extra::RemoteApi(remote.into()), Extra::Audit(record.into())];
    let roles = [auth::Role::Viewer, auth::Role::Administrator];
    bytes(&(writes, extras, roles, AuditKind::ALL, Credential::User([9; 32])))
}

/// Also checks that a snapshot restores the counts.
fn change_sequences() -> Vec<u8> {
    use shoal_core::auth::Sequence;
    let writes =
        [Sequence::Administrator { by_deployers: 0 }, Sequence::Deployer { all: 1 }, Sequence::Priority]
            .map(Write::Sequence);
    let mut state = State::default();
    state.apply(0, 1, Command { writes: writes.to_vec(), ..Command::default() }).unwrap();
    assert_eq!(State::default().needing(state.needs()).with_extras(state.extras()), state);
    bytes(&(writes, state.extras(), ApplyError::ConcurrentChange))
}

/// Encodes the writes, snapshot records and messages of the key-value store. Also checks that the
/// records restore the store.
fn key_value_store() -> Vec<u8> {
    use shoal_core::auth::Principal;
    use shoal_core::kv::{Behavior, KvWrite, Op, SessionId, SessionSpec, Value, Verb};
    let (value, owner) = (|| Value { bytes: Secret(vec![1]), flags: 2 }, || Principal::Token("app".into()));
    let (ended, id) = (SessionId(3), SessionId(4));
    let spec = Box::new(SessionSpec {
        node: "ext".into(),
        checks: vec!["db".into()],
        ttl: Some(Duration::from_secs(10)),
        lock_delay: Duration::from_secs(5),
        behavior: Behavior::Delete,
        ..SessionSpec::default()
    });
    let verbs = [
        ("a", Verb::Cas(value(), 0)),
        ("a", Verb::CheckIndex(3)),
        ("a", Verb::Lock(value(), id)),
        ("a", Verb::CheckSession(id)),
        ("a", Verb::Unlock(value(), id)),
        ("a", Verb::Set(value())),
        ("a", Verb::Get),
        ("b", Verb::GetTree),
        ("b", Verb::CheckNotExists),
        ("b", Verb::Delete),
        ("b", Verb::DeleteTree),
        ("b", Verb::DeleteCas(6)),
        ("b", Verb::Lock(value(), ended)),
    ];
    let writes = [
        KvWrite::SessionCreate { id: ended, spec: spec.clone(), owner: owner() },
        KvWrite::SessionCreate { id, spec, owner: owner() },
        KvWrite::Transaction {
            ops: verbs.map(|(key, verb)| Op { key: key.into(), verb }).into(),
            owner: owner(),
        },
        KvWrite::SessionEnd(ended),
        KvWrite::LockDelayEnd(id),
    ];
    let command = Command { writes: writes.map(Write::Kv).into(), ..Command::default() };
    let mut state = catalog_state();
    state.apply(2, 1, command.clone()).unwrap();
    let mut extras = state.extras();
    extras.retain(|extra| matches!(extra, Extra::Kv(_)));
    assert_eq!(State::default().with_extras(codec::decode(&bytes(&extras)).unwrap()).kv(), state.kv());
    let renewed: SessionRenewResponse = Outcome::Done(state.kv().session(id).cloned());
    bytes(&(command, extras, SessionRenewRequest { id, by: owner() }, renewed))
}

fn feed() -> Vec<u8> {
    use shoal_core::catalog::OverlayAddress;
    use shoal_core::feed::{GrantedNetwork, InstanceKey, InstanceRecord, Key, Record};
    use shoal_wire::v1::{FeedRequest, FeedUpdate};

    let (node, network, address) = (NodeId::from_u128(1), NetworkId::from_u128(2), [10, 0, 0, 1].into());
    let key =
        InstanceKey { peer: Some("dc2".into()), service: "db".into(), node: "n".into(), id: "i".into() };
    let instance = InstanceRecord {
        address: "192.0.2.1".into(),
        is_node_address: true,
        port: 3,
        overlay_addresses: vec![OverlayAddress { network, address, port: 4 }],
        tags: vec!["v1".into()],
        weight: Some(5),
        member: Some(node),
        workload: Some(TaskId::from_u128(6)),
        failover: vec!["dc3".into()],
    };
    let granted = GrantedNetwork { gateways: vec![address], host_name: Some("consul".into()) };
    let changes = [
        (Key::Datacenter, Some(Record::Text("dc1".into()))),
        (Key::Peer("dc2".into()), None),
        (Key::Network(network), Some(Record::Network(granted))),
        (Key::Failover("db".into()), Some(Record::Failover(vec!["dc2".into()]))),
        (Key::Node("n".into()), None),
        (Key::Instance(key), Some(Record::Instance(instance))),
        (Key::Member(node), None),
        (Key::Check(node, "c".into()), Some(Record::Check(Arc::default()))),
    ];
    let changes = changes.map(|(key, record)| (key, record.map(Arc::new))).into();
    bytes(&(FeedRequest { min_index: 7 }, FeedUpdate { changes, completes: Some(8) }))
}

fn node_signature() -> NodeSignature {
    NodeSignature { certificate: vec![1, 2], signature: vec![3; 64] }
}

fn bytes<T: serde::Serialize>(value: &T) -> Vec<u8> {
    codec::encode(value).unwrap()
}

#[test]
fn encodings_match_golden_bytes() {
    let mut text = String::new();
    for (name, bytes) in samples() {
        let hex = bytes.iter().fold(String::new(), |mut hex, b| {
            let _ = write!(hex, "{b:02x}");
            hex
        });
        let _ = writeln!(text, "{name}: {hex}");
    }
    if std::env::var("GOLDEN").is_ok_and(|v| v == "write") {
        std::fs::create_dir_all(std::path::Path::new(FILE).parent().unwrap()).unwrap();
        std::fs::write(FILE, &text).unwrap();
    }
    let known = std::fs::read_to_string(FILE).unwrap();
    for (now, known) in text.lines().zip(known.lines()) {
        assert_eq!(now, known, "the version 1 encoding changed");
    }
    assert_eq!(text.lines().count(), known.lines().count());
}

#[test]
fn state_round_trips() {
    let state = state();
    assert_eq!(codec::decode_record::<State>(&bytes(&state)).unwrap(), state);
}

#[test]
fn legacy_snapshot_without_shared_specs_is_decoded() {
    let hex = include_str!("golden/state-v1.txt").trim();
    let bytes: Vec<u8> =
        (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect();
    let StateV1(old) = codec::decode_record(&bytes).unwrap();
    let now = state();
    assert!(old.nodes().eq(now.nodes()) && old.services().eq(now.services()) && old.tasks().eq(now.tasks()));
    assert!(old.networks().eq(now.networks()) && old.attachments().eq(now.attachments()));
    assert_eq!((old.applied(), old.cluster()), (now.applied(), now.cluster()));
    let task = old.task(TaskId::from_u128(5)).unwrap();
    assert!(Arc::ptr_eq(&task.spec, &old.service(task.service_id).unwrap().spec.task));
    assert!(
        old.may_have_bridge(NetworkId::from_u128(9), node(2)),
        "a node with tasks in the network may have its bridge"
    );
}

/// Checks that `bytes_max`, which estimates a write's size before encoding, is an upper bound.
#[test]
fn encoded_write_never_exceeds_bytes_max() {
    let texts = |length: usize| {
        let text = "w".repeat(length);
        let status = TaskStatus {
            state: TaskState::Failed,
            at: Timestamp(u64::MAX),
            message: text.clone(),
            error: text.clone(),
            container: Some(ContainerStatus {
                container_id: text.clone(),
                pid: Some(u32::MAX),
                exit_code: Some(i64::MIN),
                fault: ContainerFault::OutOfMemory,
                ports: Vec::new(),
            }),
        };
        let port = PortConfig { name: text.clone(), ..port() };
        let id = TaskId::from_u128(u128::MAX);
        let failure = UpdateFailure::NoNode { task: id, why: text.clone() };
        let state = UpdateState::RollingBack(RollbackCause::Failure(failure));
        let update = UpdateStatus { state, unplaced: Some(text.clone()), ..service().update.unwrap() };
        vec![
            Write::TaskStatus(id, status),
            Write::TaskAssign {
                id,
                node: node(u128::MAX),
                ports: vec![port; 9],
                message: text,
                at: Timestamp(u64::MAX),
            },
            Write::ServiceUpdate(ServiceId::from_u128(u128::MAX), Some(update)),
            Write::TaskDesired(id, TaskState::Remove),
        ]
    };
    for write in [0, 1, 300, 70_000].into_iter().flat_map(texts).chain(create_task_command().writes) {
        let most = write.bytes_max().unwrap();
        assert!(bytes(&write).len() <= most, "{} > {most}: {write:?}", bytes(&write).len());
    }
}
