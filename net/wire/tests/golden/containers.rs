//! Cluster containers and volumes.

use super::*;

pub(crate) fn container() -> ClusterContainer {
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

pub(crate) fn create_request() -> CreateRequest {
    CreateRequest { api_version: "1.44".into(), platform: "linux".into(), body: Secret(b"{}".into()) }
}

pub(crate) fn container_writes() -> Vec<Write> {
    use shoal_state::store::ContainerChange as Change;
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

pub(crate) fn container_calls() -> [ContainerCall; 4] {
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

pub(crate) fn container_replies() -> [ContainerReply; 5] {
    [
        ContainerReply::Working,
        ContainerReply::Created(Ok(EngineCreated { engine_id: "c0ffee".into(), warnings: vec!["w".into()] })),
        ContainerReply::Created(Err(CreateFailure::Rejected { status: 409, message: "taken".into() })),
        ContainerReply::Created(Err(CreateFailure::Unknown("lost".into()))),
        ContainerReply::Finished(Outcome::Done(vec![AttachmentId::from_u128(10)])),
    ]
}

pub(crate) fn container_report() -> RecordsRequest {
    let status = Some((ContainerState::Running, ContainerHealth::Unhealthy));
    RecordsRequest::Report(vec![ContainerReport { id: ContainerId::from_u128(11), generation: 3, status }])
}

pub(crate) fn scopes() -> [(String, VolumeScope); 2] {
    [("data".into(), VolumeScope::Local), ("nfs".into(), VolumeScope::Shared)]
}

pub(crate) fn stop_record() -> StopRecord {
    StopRecord { is_routine: true, ..StopRecord::new(Timestamp(9), "its node h2 is down".into()) }
}

pub(crate) fn claim() -> VolumeClaim {
    let id = VolumeId::from_u128(8);
    let stamp = VolumeStamp { id, generation: 2, sequence: 3, used_at: Timestamp(4), is_sealed: true };
    VolumeClaim { stamp: Some(stamp.next_generation()), origin: Some(FoundCopy::Stamped(stamp)) }
}

pub(crate) fn volumes() -> Command {
    let added = scopes()
        .map(|(name, scope)| (name, VolumeCopy { scope, stamp: None, created_by: Some("web".into()) }));
    let pin = PinChange {
        volume: "data".into(),
        service: "db".into(),
        from: Some(node(1)),
        to: Some(node(2)),
        cause: PinCause::User { is_forced: true },
    };
    let writes = vec![
        Write::NodeVolumes { node: node(2), added: added.into(), removed: vec!["old".into()] },
        Write::VolumePin(Box::new(pin)),
        Write::TaskStopped(TaskId::from_u128(5), Box::new(stop_record())),
    ];
    Command { writes, ..Command::default() }
}

pub(crate) fn volume_moves() -> Vec<u8> {
    use shoal_model::{MoveId, MovePhase, MoveWrite, VolumeMove};
    use shoal_state::storage::{CopyPass, VolumeError};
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
        source_stamps: [].into(),
    };
    let advance =
        MoveWrite::Advance { id, from: MovePhase::Syncing, to: MovePhase::Aborting, message: "full".into() };
    let writes = [MoveWrite::Start(moving.clone()), advance, MoveWrite::Copied { id, bytes: 8 }];
    let pass = || CopyPass { id, volume: volume(), is_final: true };
    let calls = [
        VolumeCall::Allow { pass: pass(), target: node(2), ticket },
        VolumeCall::Receive { pass: pass(), source: node(1), addr: "10.0.0.1:2377".into(), ticket },
        VolumeCall::Publish { id, volume: volume() },
        VolumeCall::Discard { id, volume: volume(), pinned: claim().stamp },
        VolumeCall::Seal { volume: volume() },
        VolumeCall::Retire { volume: volume(), new_name: "old".into() },
        VolumeCall::FetchImage {
            task: TaskId::from_u128(5),
            container: Box::default(),
            user: Default::default(),
            check: None,
        },
    ];
    let reply =
        [VolumeReply::Progress(9), VolumeReply::Finished(Err(VolumeError::Unavailable("down".into())))];
    bytes(&(
        writes.map(|it| Write::VolumeMove(Box::new(it))),
        Record::VolumeMove(Arc::new(moving)),
        calls,
        reply,
    ))
}

pub(crate) fn volume_records() -> Vec<Record> {
    let copy = VolumeCopy { scope: VolumeScope::Local, stamp: claim().stamp, created_by: None };
    let pin = VolumePin {
        node: node(2),
        hostname: "h2".into(),
        is_provisional: true,
        claim: claim(),
        implicit: None,
    };
    let volume = Volume { copies: [(node(2), copy)].into(), pins: [("db".into(), pin)].into() };
    vec![
        Record::Volume("data".into(), Arc::new(volume)),
        Record::VolumesReported(node(2)),
        Record::StopRecord(TaskId::from_u128(5), Arc::new(stop_record())),
        Record::Drain(node(2), Timestamp(9)),
    ]
}
