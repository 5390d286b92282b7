//! The list of named samples, in the order of `v1.txt`.

use super::*;

pub(crate) fn samples() -> Vec<(&'static str, Vec<u8>)> {
    let managers = vec![ManagerAddr { node_id: node(1), addr: "10.0.0.1:2377".into() }];
    let joined = Joined {
        cluster_id: ClusterId::from_u128(1),
        node_id: node(2),
        role: Role::Worker,
        cert_der: vec![1],
        ca_der: vec![2],
        managers: managers.clone(),
        epoch: 7,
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
    let tasks = [Arc::new(task())];
    let update = TaskUpdate {
        extent: UpdateScope::LastPart,
        tasks: TaskBundle::from_iter(&tasks),
        removed: vec![TaskId::from_u128(5)],
    };
    // The change log has messages for users, whose wording may change.
    let mut objects = records(&state());
    objects.retain(|record| !matches!(record, Record::Changes(..)));
    vec![
        ("hello", bytes(&Hello { node_id: Some(node(2)), version: 0 })),
        ("join response", bytes(&JoinResponse::Ok(joined))),
        ("join refusal", bytes(&JoinResponse::Err(JoinRejection::TooMany))),
        ("renew request", bytes(&RenewRequest { csr_der: vec![1, 2] })),
        ("reissue request", bytes(&ReissueRequest { node_id: NodeId::from_u128(1), csr_der: vec![1, 2] })),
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
        ("cluster", bytes(&cluster)),
        ("acknowledged", bytes(&ToNode::Acknowledged(4))),
        ("ping", bytes(&ToNode::Ping)),
        ("suspects", bytes(&FromNode::Suspects(vec![node(2)]))),
        ("beat", bytes(&FromNode::Beat)),
        ("reports", bytes(&reports)),
        ("described", bytes(&FromNode::Described(Box::new(description())))),
        (
            "forward request",
            bytes(&ForwardRequest { container: "c0".into(), port: 80, allows_host_network: true }),
        ),
        ("engine health", bytes(&FromNode::Engine(shoal_agent::task::EngineHealth::Hung))),
        ("duplicate", bytes(&SessionReply::Duplicate(([10, 0, 0, 2], 2377).into()))),
        ("instance", bytes(&Instance { id: 7, has_session: true })),
        ("leaving", bytes(&FromNode::Leaving)),
        ("state 2", bytes(&objects)),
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
        ("task spec", bytes(&full_task_spec())),
        ("container with a port", bytes(&with_port())),
        ("input request", bytes(&InputRequest::Content(TaskId::from_u128(5), ContentId::from_u128(11)))),
        ("input", bytes(&InputResponse::Done(Input::Content { is_template: true, data: Secret(vec![1]) }))),
        ("propose an unlock key", bytes(&ProposeRequest { id: 17, command: unlock_keys() })),
        ("unlock key in a snapshot", bytes(&Record::UnlockKey(UnlockKey::new([7; 32])))),
        ("propose rollouts", bytes(&ProposeRequest { id: 17, command: rollouts() })),
        ("join refused, too old", bytes(&JoinResponse::Err(JoinRejection::TooOld(too_old())))),
        ("renew", bytes(&ToNode::Renew)),
        ("trust", bytes(&FromNode::Trust(trust()))),
        ("propose a rotation", bytes(&ProposeRequest { id: 17, command: rotation() })),
        ("rotation in a snapshot", bytes(&records(&state_during_ca_rotation()))),
        (
            "propose a task of the former release",
            bytes(&ProposeRequest { id: 17, command: previous_revision_task_command() }),
        ),
        ("replaced runs", bytes(&SkipReason::Replaced)),
        ("figures", bytes(&metrics())),
        ("plot", bytes(&plot())),
        ("propose a scale", bytes(&ProposeRequest { id: 17, command: scale() })),
        ("propose notes and a successor", bytes(&ProposeRequest { id: 17, command: audited_command() })),
        ("notes in a snapshot", bytes(&records(&audited_state()))),
        (
            "peer status",
            bytes(&PeerStatus { unreachable: vec![node(2)], stopped: vec![TaskId::from_u128(7)] }),
        ),
        ("wake", bytes(&WakeRequest { service: ServiceId::from_u128(6) })),
        ("woken", bytes(&WakeResponse { hold_ms: 30_000 })),
        ("volumes", bytes(&FromNode::Volumes(scopes().map(|(name, scope)| (name, scope.into())).into()))),
        ("volume removed", bytes(&FromNode::VolumeRemoved("data".into(), FoundCopy::Unstamped))),
        ("addresses", bytes(&FromNode::Addresses(vec![[192, 0, 2, 1].into()]))),
        ("renew lease", bytes(&FromNode::RenewLease(7))),
        ("lease granted", bytes(&ToNode::LeaseGranted(7))),
        ("resolved images", bytes(&resolved_images())),
        (
            "image request",
            bytes(&ImageRequest { task: TaskId::from_u128(5), skip: vec![node(2)], upload: None }),
        ),
        (
            "image offer",
            bytes(&Some(ImageOffer {
                id: Digest([1; 32]),
                size: Some(9),
                holder: node(2),
                layers: Vec::new(),
            })),
        ),
        ("transfer of layers", layer_transfer()),
        ("users of images", image_users()),
        ("limits of disks", disk_limits()),
        ("registry credentials request", bytes(&InputRequest::RegistryAuth(TaskId::from_u128(5)))),
        ("registry credentials", bytes(&Input::RegistryAuth(Some(RegistryAuth::Header(Secret(vec![1])))))),
        ("propose volumes and a stop", bytes(&ProposeRequest { id: 17, command: volumes() })),
        ("volumes in a snapshot", bytes(&volume_records())),
        ("propose node keys", bytes(&ProposeRequest { id: 17, command: node_key_writes() })),
        ("node keys in a snapshot", bytes(&Record::NodeKeys(node(2), node_keys()))),
        ("catalog writes", bytes(&catalog_command())),
        ("catalog in a snapshot", bytes(&records(&catalog_state()))),
        ("backups and restores", backups()),
        ("manager keys", bytes(&ToNode::ManagerKeys(vec![(node(2), node_keys())]))),
        (
            "perimeter",
            bytes(&ToNode::Perimeter(shoal_agent::mesh::Perimeter {
                outbound: [("shop".into(), vec!["10.0.0.0/8@53".parse().unwrap()])].into(),
                hosts: [(
                    node(2),
                    shoal_agent::mesh::PerimeterHost {
                        advertised: [192, 0, 2, 1].into(),
                        reported: vec![[10, 0, 0, 1].into()],
                        ports: [(Protocol::Tcp, 443)].into(),
                    },
                )]
                .into(),
                ingress: [(Protocol::Udp, 53)].into(),
            })),
        ),
        ("propose container writes", bytes(&container_writes())),
        ("container calls", bytes(&container_calls())),
        ("container replies", bytes(&container_replies())),
        ("container records", bytes(&(RecordsRequest::List, container_report()))),
        ("peering", peering()),
        ("tokens and forwarded requests", tokens_and_requests()),
        ("users and audit records", users_and_audit_records()),
        ("user with several tenants", user_with_several_tenants()),
        ("tenants", tenants()),
        ("tenant of previews", tenant_of_previews()),
        ("ingress", ingress::ingress()),
        ("ingress import of 0.4", ingress::imported()),
        ("ingress_tls", ingress::tls()),
        ("entry name of 0.5", ingress::entry_name()),
        ("ingress callers of 0.4", ingress::callers()),
        ("ingress limits and servers of 0.4", ingress::limits_and_servers()),
        ("route report", route_report()),
        ("waits and retention", protection::waits_and_retention()),
        ("empty backup", protection::empty_backup()),
        ("oom kills", oom_kills()),
        ("implicit volumes", mounts::implicit()),
        ("task networks", task_networks()),
        ("one-off jobs", one_offs::one_offs()),
        ("stopped container", stopped_container()),
        ("writable mounts", mounts::reported()),
        ("takeovers of 0.4", takeovers::takeovers()),
        ("volume protection", protection::protection()),
        ("backup files", backup_files::backup_files()),
        ("import with labels", backup_files::import_with_labels()),
        ("round with minimum version", backup_files::round_with_min_version()),
        ("read-only-destination", protection::read_only_destination()),
        ("volume drills", drills::drills()),
        ("volume restores", restores::restores()),
        ("node departures", departures::departures()),
        ("traffic on request", traffic::exchange()),
        ("volume removal", bytes(&VolumeCall::Delete { volume: "data".into(), stamp: None })),
        ("volume owner call", bytes(&VolumeCall::Owner { volume: "data".into(), stack: "shop".into() })),
        ("volume owner", bytes(&VolumeOutcome::Owner(shoal_state::storage::CopyOwner::Other))),
        ("notifications", notifications::notifications()),
        ("problem report", notifications::problem_report()),
        ("log search", notifications::log_search()),
        ("stack releases", stack_releases::releases()),
        ("image updates", stack_releases::image_updates()),
        ("maintenance", maintenance()),
        ("sources", sources::sources()),
        ("stacks", stacks::stacks()),
        ("tolerated exits", stack_releases::tolerated_exits()),
        ("failed preparation", stack_releases::failed_preparation()),
        ("task startup", task_startup()),
        ("release facts", release_facts()),
        ("uploads", uploads::uploads()),
        ("checkouts", uploads::checkouts()),
        ("node grant", node_grant()),
        ("kept address", kept_address()),
        ("state digest", state_digest()),
        ("gateway subnets", gateway_subnets()),
        ("feed", feed()),
        ("own address option", own_address_option()),
        ("key-value store", key_value_store()),
        ("volume moves", volume_moves()),
        ("job rerun", bytes(&Write::JobRerun(ServiceId::from_u128(6)))),
        ("network kinds", bytes(&networks_of_new_kinds().map(|network| (network.info(), network)))),
        ("static addresses", static_addresses()),
        (
            "route options with a drain delay",
            bytes(&Options { drain_delay: Duration::from_secs(20), ..route().options }),
        ),
        (
            "raise catalog indexes",
            bytes(&Write::Catalog(shoal_state::catalog::CatalogWrite::RaiseIndexes(vec!["web".into()]))),
        ),
    ]
}

fn task_startup() -> Vec<u8> {
    let task = Task {
        startup: Startup::Compose { is_replacement: true, awaits_engine: false },
        has_outdated_files: true,
        ..task()
    };
    codec::encode(&(TaskRecord::of(&task, 0), task), ShoalVersion::new(0, 5)).unwrap()
}

fn release_facts() -> Vec<u8> {
    use shoal_agent::traffic::{Repeats, Responses};
    use shoal_model::release::*;
    use shoal_state::releases::{ReleaseWrite, RestoredData};

    let names = |name: &str| [name.to_owned()].into();
    let replaced = Replaced {
        id: ServiceId::from_u128(1),
        spec: service().spec,
        was_paused: true,
        volumes: names("data"),
        mount_targets: names("/data"),
    };
    let step = |obstacle| StepStatus {
        served_ports: [8080].into(),
        warning: Some("closed".into()),
        obstacle: Some(obstacle),
        ..StepStatus::new("web", StepKind::Deploy, StepPhase::Kept, StepChange::Updated)
    };
    let obstacles = [
        UndoObstacle::NewerData,
        UndoObstacle::Overwritten,
        UndoObstacle::Paused,
        UndoObstacle::Rejected("port".into()),
        UndoObstacle::NotRunning("exit".into()),
    ];
    let status = ReleaseStatus {
        steps: obstacles.map(step).into(),
        replaced: [("web".to_owned(), replaced.into())].into(),
        unpinned_volumes: names("new"),
        crashing_services: names("web"),
        restored_volume: Some("data".into()),
        ..ReleaseStatus::default()
    };

    let accepted = Accepted { left_data: names("old"), client_errors: true };
    let restored = ReleaseWrite::DataRestored(RestoredData { volume: "data".into(), at: Timestamp(7) });
    let span = Duration::from_secs(2);
    let repeats = Repeats {
        has_accepted: true,
        rejected: 3,
        status: 400,
        span,
        rejection_age: Some(span),
        has_several_clients: true,
    };
    let stopped =
        StopRecord { cause: StopCause::Maintenance, ..StopRecord::new(Timestamp(9), "reboot".into()) };
    let container = ContainerStatus { is_host_stopping: true, ..Default::default() };

    let of_releases = (status, accepted, restored, UpdateFailure::ReleaseStopped(2));
    let of_tasks = (Responses { repeats, ..Responses::default() }, stopped, container);
    codec::encode(&(of_releases, of_tasks), ShoalVersion::new(0, 5)).unwrap()
}

fn layer_transfer() -> Vec<u8> {
    use shoal_agent::image::{ExportedImage, ImageCall, ImageExport, KnownLayer};

    let id = Digest([1; 32]);
    let upload = UploadRef { id, manifest: Digest([2; 32]) };
    let request = ImageRequest { task: TaskId::from_u128(5), skip: Vec::new(), upload: Some(upload) };
    let layers = vec![KnownLayer { digest: Digest([3; 32]), size: Some(9) }];
    let offer = ImageOffer { id, size: Some(9), holder: node(2), layers };
    let exports = [ExportedImage::Upload(upload), ExportedImage::Engine(id)].map(|image| ImageExport {
        image,
        omit: 1,
        compress: true,
    });
    let calls = (exports.map(ImageCall::Export), ImageCall::Find(vec![upload]), ImageCall::Fetch(upload));
    codec::encode(&(request, offer, calls), ShoalVersion::new(0, 4)).unwrap()
}

fn image_users() -> Vec<u8> {
    use shoal_agent::image::{ImageCall, ImageUse};
    use shoal_model::ImageUser;
    use shoal_wire::v1::VolumeCall;

    let user = ImageUser::Tenant(["shop".to_owned()].into());
    let permits = ImageCall::Permits(ImageUse { id: Digest([1; 32]), user: user.clone() });
    let fetch =
        VolumeCall::FetchImage { task: TaskId::from_u128(5), container: Box::default(), user, check: None };
    codec::encode(&(permits, fetch), ImageUse::SINCE).unwrap()
}

fn disk_limits() -> Vec<u8> {
    use shoal_agent::image::ImageCall;
    use shoal_agent::image::cleanup::UsageQuery;
    use shoal_model::disk_limits::BuildPhase;
    use shoal_model::host::DiskSpace;
    use shoal_model::{EngineInfo, MoveId, MovePhase, VolumeId, VolumeMove, VolumeStamp};
    use shoal_state::uploads::{UploadKey, UploadWrite, Uploads};

    let checks = [BuildPhase::Starting, BuildPhase::Running].map(ImageCall::CheckBuild);
    let disk = DiskSpace { used_bytes: 1, free_bytes: 2, used_inodes: 3, free_inodes: 4 };
    let query = UsageQuery { keys: ["app:1".to_owned()].into(), cached_bytes: Some(5) };
    let eviction = UploadWrite::Evict(UploadKey { stack: "shop".into(), id: Digest([6; 32]) });
    let engine = EngineInfo { volume_disk_bytes: 7, ..EngineInfo::default() };
    let moved = VolumeMove {
        id: MoveId::from_u128(8),
        volumes: ["data".to_owned()].into(),
        source: node(1),
        target: node(2),
        phase: MovePhase::Completed,
        message: String::new(),
        copied_bytes: 9,
        index: 10,
        created_at: Timestamp(11),
        source_stamps: [("data".to_owned(), VolumeStamp::new(VolumeId::from_u128(12)))].into(),
    };
    codec::encode(&(checks, disk, query, eviction, engine, moved), Uploads::EVICTION_SINCE).unwrap()
}

fn kept_address() -> Vec<u8> {
    bytes(&Record::KeptAddress([10, 0, 0, 3].into(), ServiceId::from_u128(1), Slot::Replica(2)))
}

fn state_digest() -> Vec<u8> {
    let digest = StateDigest { index: 7, tables: [("tasks".to_owned(), [1; 32])].into() };
    codec::encode(&Some(digest), StateDigest::SINCE).unwrap()
}
