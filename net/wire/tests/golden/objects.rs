//! Nodes, services, tasks and the basic writes.

use super::*;

pub(crate) fn node(id: u128) -> NodeId {
    NodeId::from_u128(id)
}

pub(crate) fn labels() -> BTreeMap<String, String> {
    BTreeMap::from([("zone".into(), "eu".into())])
}

pub(crate) fn resources(n: u64) -> Resources {
    Resources { nano_cpus: n, memory_bytes: n + 1, pids: n + 2, generic: BTreeMap::from([("gpu".into(), n)]) }
}

pub(crate) fn task_spec() -> TaskSpec {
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
                consistency: "cached".into(),
                non_recursive: true,
                create_source: false,
                read_only_non_recursive: true,
                read_only_force_recursive: false,
                subpath: "a".into(),
                tmpfs_options: vec![vec!["noexec".into()]],
                files: None,
                checkout: None,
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
                start_interval: Duration::from_secs(4),
                retries: 3,
            }),
            sysctls: labels(),
            cap_add: vec!["NET_ADMIN".into()],
            cap_drop: vec!["ALL".into()],
            ulimits: vec![Ulimit { name: "nofile".into(), soft: 1, hard: 2 }],
            registry_auth: Some(RegistryAuth::Header(Secret(vec![1, 2, 3]))),
            ..ContainerSpec::default()
        },
        resources: ResourceRequirements { limits: resources(10), reservations: resources(20) },
        restart: RestartPolicy {
            condition: RestartCondition::OnFailure,
            delay: Duration::from_secs(1),
            max_attempts: 4,
            window: Duration::from_secs(60),
            has_explicit_window: false,
        },
        placement: Placement {
            constraints: vec!["node.labels.zone!=us".parse().unwrap()],
            preferences: vec![Preference { spread: "node.labels.zone".into() }],
            max_replicas: 2,
            platforms: vec![Platform { os: "linux".into(), architecture: "amd64".into() }],
        },
        log_driver: Some(LogDriver { name: "json-file".into(), options: labels() }),
        networks: vec![NetworkAttachment {
            network: NetworkId::from_u128(9),
            aliases: vec!["www".into()],
            driver_options: labels(),
        }],
        force_update: 7,
        ..TaskSpec::default()
    }
}

pub(crate) fn port() -> PortConfig {
    PortConfig {
        name: "http".into(),
        protocol: Protocol::Udp,
        target_port: 80,
        published_port: 8080,
        mode: PortMode::Host,
        at: vec!["10.0.0.0/8".parse().unwrap(), "::1/128".parse().unwrap()],
    }
}

pub(crate) fn task() -> Task {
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
        volumes: [("data".into(), claim())].into(),
        implicit_volumes: BTreeMap::new(),
        startup: Startup::Swarm,
        has_outdated_files: false,
        joined_task: None,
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
                mounts: Vec::new(),
                is_host_stopping: false,
            }),
        },
    }
}

pub(crate) fn service() -> Service {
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
        one_off: None,
        image_check: None,
        is_spreading: false,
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

pub(crate) fn description() -> NodeDescription {
    NodeDescription {
        hostname: "h2".into(),
        platform: Platform { os: "linux".into(), architecture: "x86_64".into() },
        resources: resources(30),
        engine: EngineInfo {
            version: "20.10".into(),
            labels: labels(),
            plugins: vec![("Volume".into(), "local".into())],
            storage_driver: "overlay2".into(),
            kernel_version: "6.1".into(),
            operating_system: "Debian".into(),
            named_resources: vec![("gpu".into(), "GPU-1".into())],
            volume_disk_bytes: 0,
        },
        addr: "10.0.0.2:2377".into(),
    }
}

pub(crate) fn cluster() -> Cluster {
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
pub(crate) fn command() -> Command {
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
                NodeStatus {
                    conditions: [NodeCondition::EngineHung].into(),
                    ..NodeStatus::new(NodeState::Ready, "m", Timestamp(4))
                },
            ),
            Write::NodeRole(node(2), Role::Manager),
            Write::NodeManager(node(2), Some(ManagerStatus { addr: "10.0.0.2:2377".into() })),
            Write::ServiceCreate(Box::new(service())),
            Write::ServiceSpec(ServiceId::from_u128(6), service().spec),
            Write::ServiceUpdate(ServiceId::from_u128(6), None),
            Write::TaskCreate(task().into()),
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
pub(crate) fn state() -> State {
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

pub(crate) fn contents() -> Command {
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

pub(crate) fn create_task_command() -> Command {
    let task = NewTask {
        id: TaskId::from_u128(7),
        service: ServiceId::from_u128(6),
        slot: Slot::Replica(4),
        source: SpecSource::Service,
        replaces: None,
        desired: TaskState::Ready,
        start_after: Some(Timestamp(79)),
        restarts: 2,
        attempts: 3,
        message: "m".into(),
    };
    let cleared = Write::NetworkCleared { network: NetworkId::from_u128(9), node: node(2) };
    Command { writes: vec![Write::TaskCreate(task), cleared], ..Command::default() }
}

pub(crate) fn previous_revision_task_command() -> Command {
    let writes = create_task_command().writes.into_iter().filter_map(|write| match write {
        Write::TaskCreate(task) => Some(Write::TaskCreate(NewTask { source: SpecSource::Previous, ..task })),
        _ => None,
    });
    Command { writes: writes.collect(), ..Command::default() }
}

/// Builds a command with an audit entry for each kind of author, and a replacement task.
pub(crate) fn audited_command() -> Command {
    let service = ObjectId::Service(ServiceId::from_u128(6));
    let client = Author::Client { name: "eva".into(), node: "h1".into() };
    let authors = [Author::Cluster, Author::Rule(Rule::Memory), Author::Rule(Rule::Errors), client];
    let audit_entry = |by| Write::audit(service, AuditRecord::new(by, "replicas 1 -> 2"));
    let replacement_task = NewTask {
        id: TaskId::from_u128(7),
        service: ServiceId::from_u128(6),
        slot: Slot::Replica(1),
        source: SpecSource::Run(8),
        replaces: Some(TaskId::from_u128(5)),
        desired: TaskState::Running,
        start_after: None,
        restarts: 0,
        attempts: 0,
        message: "waits".into(),
    };
    let replace = Write::TaskCreate(replacement_task);
    Command { writes: authors.into_iter().map(audit_entry).chain([replace]).collect(), ..Command::default() }
}

pub(crate) fn audited_state() -> State {
    let mut state = State::default();
    let writes =
        audited_command().writes.into_iter().filter(|write| matches!(write, Write::Audit(..))).collect();
    state.apply(1, 1, Command { at: Timestamp(9), writes, ..Command::default() }).unwrap();
    state
}

pub(crate) fn scale() -> Command {
    let status = ScaleStatus { at: Timestamp(9), from: 2, to: 8, why: "cpu".into() };
    Command { writes: vec![Write::Scale(ServiceId::from_u128(6), status)], ..Command::default() }
}

pub(crate) fn resolved_images() -> [ResolvedImage; 3] {
    let local = EngineImage { node: node(1), id: Digest([1; 32]), digest: Some(Digest([2; 32])), size: 9 };
    [ResolvedImage::Registry(Digest([2; 32])), ResolvedImage::Engine(local), ResolvedImage::Unresolved]
}

/// Builds a command with each canary and blue-green rollout stage and each pending promotion.
pub(crate) fn rollouts() -> Command {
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
        Write::TaskCreate(task) => {
            Some(Write::TaskCreate(NewTask { source: SpecSource::SameAs(TaskId::from_u128(5)), ..task }))
        }
        _ => None,
    });
    let writes = stages.into_iter().map(rollout).chain(awaits).chain(copied_tasks).collect();
    Command { writes, ..Command::default() }
}

pub(crate) fn with_port() -> ContainerStatus {
    let ports = vec![ChosenPort { protocol: Protocol::Udp, target: 80, published: 32768 }];
    ContainerStatus { container_id: "c1".into(), ports, ..ContainerStatus::default() }
}

/// Extends `task_spec()` with the options that refer to other objects or that the cluster sets.
pub(crate) fn full_task_spec() -> TaskSpec {
    let grant = Grant {
        kind: ContentKind::Secret,
        content: ContentId::from_u128(11),
        name: "key".into(),
        target: "tls/key".into(),
        uid: 999,
        gid: 998,
        mode: 0o400,
    };
    let selinux =
        SeLinux { disable: true, user: "u".into(), role: "r".into(), kind: "t".into(), level: "l".into() };
    let privileges = Privileges {
        seccomp: Some(Seccomp::Custom("{}".into())),
        is_apparmor_off: true,
        selinux: Some(selinux),
        no_new_privileges: true,
    };
    let field = FieldOverride { pointer: "/a".into(), rendered: Some("{}".into()), written: "null".into() };
    TaskSpec {
        container: ContainerSpec {
            resolved_image: Some(ResolvedImage::Unresolved),
            grants: vec![grant],
            stdin_once: false,
            uploaded_image: [].into(),
            next_version_field: false,
            oom_score_adj: -5,
            privileges,
            ..task_spec().container
        },
        engine_network: Some(EngineNetwork::Host),
        lease: Some(Duration::from_secs(15)),
        notation: Notation { overrides: vec![field] },
        ..task_spec()
    }
}

pub(crate) fn maintenance() -> Vec<u8> {
    let maintenance = Some(Maintenance { started_at: Timestamp(1), until: Timestamp(2) });
    let all = (
        Node { maintenance, ..Node::default() },
        Service { is_spreading: true, ..service() },
        Write::NodeMaintenance(node(2), maintenance),
        Write::ServiceSpreading(service().id, true),
    );
    codec::encode(&all, ShoalVersion::new(0, 4)).unwrap()
}
