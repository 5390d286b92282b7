//! Interrupts a volume move at every step, while an application writes to the volume.

use std::cell::RefCell;

use rand::SeedableRng as _;
use shoal_control::volume_moves::{MoveRequest, cancel_moves, plan_moves};
use shoal_model::version::ShoalVersion;
use shoal_model::{Mount, MountKind, MoveId, MovePhase, MoveWrite, NodeId};
use shoal_net::Peer;
use shoal_sim::address::address;
use shoal_sim::checkers::VolumeRows;
use shoal_sim::engine::containers::Engine;
use shoal_sim::world::Nodes;
use shoal_state::storage::CopyPass;
use shoal_wire::v1::{VolumeCall, VolumeTicket};
use shoal_wire::{Kind, Raw, codec};

use super::*;

pub(super) const VOLUME: &str = "data";
pub(super) const SOURCE: usize = 4;
const TARGET: usize = 5;
pub(super) const TICK: Duration = Duration::from_millis(5);

/// A phase, and the time in milliseconds after its start. The offsets within `Syncing` fall on
/// stopping the task, the final pass and publishing.
const STEPS: [(MovePhase, u64); 11] = [
    (MovePhase::Copying, 0),
    (MovePhase::Copying, 150),
    (MovePhase::Syncing, 0),
    (MovePhase::Syncing, 200),
    (MovePhase::Syncing, 400),
    (MovePhase::Syncing, 500),
    (MovePhase::Syncing, 600),
    (MovePhase::Sealing, 0),
    (MovePhase::Starting, 0),
    (MovePhase::Retiring, 0),
    (MovePhase::Aborting, 0),
];

#[derive(Debug, Clone, Copy)]
enum Interruption {
    None,
    /// A fault on this host, or on the leader if it is `None`.
    Fault(fn(usize) -> Fault, Option<usize>),
    Cancel,
    TargetFull,
}

/// Returns the newest state among the managers.
pub(super) fn state_of(nodes: &Nodes) -> State {
    let states: Vec<State> = nodes.borrow().values().filter_map(|node| node.state().ok()).collect();
    states.into_iter().max_by_key(State::applied).unwrap_or_default()
}

pub(super) fn id_of(state: &State, host: usize) -> NodeId {
    state.nodes().find(|node| node.hostname() == format!("h{host}")).unwrap().id
}

pub(super) async fn until(what: &str, nodes: &Nodes, condition: impl Fn(&State) -> bool) {
    let started_at = Instant::now();
    while !condition(&state_of(nodes)) {
        let state = state_of(nodes);
        let (moves, tasks) =
            (Vec::from_iter(state.volume_moves()), Vec::from_iter(state.tasks().map(|it| &it.status)));
        assert!(started_at.elapsed() < Duration::from_secs(180), "{what}: {moves:#?}\n{tasks:#?}");
        sleep(TICK).await;
    }
}

/// Returns whether the writes were committed.
pub(super) async fn propose(world: &World, writes: Vec<Write>) -> bool {
    let node = world.hosts[leader(world).unwrap() - 1].node().unwrap();
    node.propose(Command { at: clock()(), writes, ..Command::default() }).await.is_ok()
}

/// Forms a cluster in which one task uses the volume on the source.
pub(super) async fn database(labels: &[(&str, &str)]) -> World {
    let mut world = world(5, Duration::from_secs(12));
    world.hosts[SOURCE - 1].engine.volumes.create(VOLUME);
    world.form().await.unwrap();
    world.hosts.iter().for_each(|host| host.engine.set_failure_rates(Default::default()));
    until("the volume should be reported", &world.nodes, |state| state.nodes().len() == 5).await;
    let entry = shoal_model::AuditRecord::by_cluster("configured");
    assert!(propose(&world, vec![Write::audit(shoal_model::ObjectId::Cluster, entry)]).await);
    until("the volume should be reported", &world.nodes, |state| state.volume(VOLUME).is_some()).await;
    let mut task = TaskSpec::default();
    task.container.image = "db".into();
    task.container.mounts.push(Mount {
        kind: MountKind::Volume,
        source: VOLUME.into(),
        target: "/data".into(),
        ..Mount::default()
    });
    let spec = ServiceSpec {
        name: "db".into(),
        labels: labels.iter().map(|(key, value)| (format!("shoal.{key}"), (*value).to_owned())).collect(),
        mode: ServiceMode::Replicated { replicas: 1 },
        task: Arc::new(task),
        update: None,
        rollback: None,
        endpoint: EndpointSpec::default(),
    };
    let service = Box::new(Service::new(ServiceId::from_u128(1), spec));
    assert!(propose(&world, vec![Write::ServiceCreate(service)]).await);
    until("the task should run", &world.nodes, |state| state.tasks().any(|it| it.is_running_healthy())).await;
    world
}

/// Moves the volume and interrupts the move. Returns its last phase.
async fn interrupted_move(
    world: &mut World,
    step: (MovePhase, u64),
    interruption: Interruption,
) -> MovePhase {
    let (nodes, state) = (world.nodes.clone(), state_of(&world.nodes));
    let request = MoveRequest { name: Some(VOLUME), source: None, target: Some(id_of(&state, TARGET)) };
    let mut rng = rand_chacha::ChaCha8Rng::seed_from_u64(1);
    let planned = plan_moves(&state, request, clock()(), &mut rng).unwrap().remove(0);
    let id = planned.id;
    let phase = |state: &State| state.volume_move(id).map(|it| it.phase);
    let volumes = |world: &World, host: usize| world.hosts[host - 1].engine.volumes.clone();
    volumes(world, TARGET).set_full(step.0 == MovePhase::Aborting);
    assert!(propose(world, vec![Write::VolumeMove(Box::new(MoveWrite::Start(planned)))]).await);
    until("the move should reach the step", &nodes, |state| phase(state) == Some(step.0)).await;
    sleep(Duration::from_millis(step.1)).await;
    match interruption {
        Interruption::None => {}
        Interruption::Fault(fault, host) => {
            let fault = fault(host.or_else(|| leader(world)).unwrap());
            let scheduled = ScheduledFault { at: Duration::ZERO, duration: Duration::from_secs(10), fault };
            world.run_scenario(&[scheduled], Instant::now(), &Cell::new(false)).await.unwrap();
        }
        Interruption::Cancel => {
            if let Ok((step, _)) = cancel_moves(&state_of(&nodes), VOLUME, false, clock()()) {
                propose(world, step.writes).await;
            }
        }
        Interruption::TargetFull => volumes(world, TARGET).set_full(true),
    }
    until("the move should end", &nodes, |state| phase(state).is_some_and(MovePhase::is_finished)).await;
    let end = phase(&state_of(&nodes)).unwrap();
    let home = if end == MovePhase::Completed { TARGET } else { SOURCE };
    let engine = world.hosts[home - 1].engine.clone();
    until("the task should run on the volume's node", &nodes, |_| engine.users_of(VOLUME) == 1).await;
    sleep(Duration::from_secs(1)).await;
    assert_eq!(volumes(world, SOURCE).contains(VOLUME), home == SOURCE);
    assert_eq!(volumes(world, TARGET).contains(VOLUME), home == TARGET);
    assert_eq!(volumes(world, TARGET).staged(), 0);
    end
}

fn simulate(step: (MovePhase, u64), interruption: Interruption) -> MovePhase {
    println!("{interruption:?} at {step:?}");
    run(async move || {
        let mut world = database(&[]).await;
        let engines: Vec<Engine> = world.hosts.iter().map(|host| host.engine.clone()).collect();
        let rows = RefCell::new(VolumeRows::new(VOLUME));
        let application = async {
            loop {
                let written = rows.borrow_mut().write(&engines);
                if let Err(violation) = written {
                    return violation;
                }
                sleep(TICK).await;
            }
        };
        let end = tokio::select! {
            biased;
            violation = application => panic!("{violation}"),
            end = Box::pin(interrupted_move(&mut world, step, interruption)) => end,
        };
        assert!(rows.borrow().acknowledged > 100);
        world.end().await.unwrap();
        end
    })
}

fn interrupt_every_step(interruptions: &[Interruption]) -> Vec<MovePhase> {
    STEPS.iter().flat_map(|step| interruptions.iter().map(|it| simulate(*step, *it))).collect()
}

#[test]
fn volume_move_completes_without_losing_rows() {
    assert_eq!(simulate(STEPS[0], Interruption::None), MovePhase::Completed);
}

#[test]
#[ignore = "long simulation"]
fn volume_move_survives_node_failure_at_every_step() {
    let faults: [fn(usize) -> Fault; 3] = [Fault::Kill, Fault::Unplug, Fault::EngineCrash];
    let interruptions =
        faults.map(|fault| [SOURCE, TARGET].map(|host| Interruption::Fault(fault, Some(host))));
    let ends = interrupt_every_step(interruptions.as_flattened());
    // The first steps precede the creation of the volume on the target.
    assert_eq!(ends[..18], [MovePhase::Completed; 18], "{ends:?}");
}

#[test]
#[ignore = "long simulation"]
fn volume_move_survives_leader_failure_at_every_step() {
    let faults: [fn(usize) -> Fault; 3] = [Fault::Kill, Fault::Unplug, Fault::Pause];
    let ends = interrupt_every_step(&faults.map(|fault| Interruption::Fault(fault, None)));
    assert!(ends.contains(&MovePhase::Completed));
}

#[test]
#[ignore = "long simulation"]
fn volume_move_can_be_cancelled_or_run_out_of_space_at_every_step() {
    let ends = interrupt_every_step(&[Interruption::Cancel, Interruption::TargetFull]);
    assert_eq!(ends[..6], [MovePhase::Failed; 6]);
}

#[test]
fn worker_cannot_order_or_read_a_volume_move() {
    run(async || {
        let mut world = database(&[]).await;
        let state = state_of(&world.nodes);
        let source = Peer { node_id: Some(id_of(&state, SOURCE)), addr: address(SOURCE) };
        let (pass, ticket) =
            (CopyPass { id: MoveId::from_u128(1), volume: VOLUME.into(), is_final: false }, VolumeTicket(7));
        let allow = codec::encode(
            &VolumeCall::Allow { pass, target: id_of(&state, TARGET), ticket },
            ShoalVersion::CURRENT,
        )
        .unwrap();
        let responds = async |host: usize, kind, body: Vec<u8>| {
            let endpoint = world.hosts[host - 1].node().unwrap().endpoint();
            let first = if kind == Kind::VolumeCall { Vec::new() } else { body.clone() };
            let Ok((mut tx, rx)) = endpoint.open(&source, kind, &Raw(first), Duration::from_secs(2)).await
            else {
                return false;
            };
            if kind == Kind::VolumeCall {
                let _ = tx.send(kind, body).await;
            }
            let (first, mut rx) = rx.into_raw();
            !first.is_empty() || matches!(rx.read().await, Ok(Some(_)))
        };
        let read = async |host, ticket| {
            responds(
                host,
                Kind::VolumeData,
                codec::encode(&VolumeTicket(ticket), ShoalVersion::CURRENT).unwrap(),
            )
            .await
        };
        assert!(!responds(TARGET, Kind::VolumeCall, allow.clone()).await && !read(TARGET, 7).await);
        assert!(responds(1, Kind::VolumeCall, allow.clone()).await);
        assert!(!read(2, 7).await && !read(TARGET, 8).await);
        assert!(responds(1, Kind::VolumeCall, allow).await);
        assert!(read(TARGET, 7).await && !read(TARGET, 7).await);
        world.end().await.unwrap();
    });
}
