//! Tests of the steps that take nodes out of service. `sim departures` adds faults.

use shoal_model::{DepartureId, MoveId, PinCause, PinChange, Role, VolumeMove};
use shoal_state::departures::{ConfirmedLoss, DeparturePhase, DeparturePurpose, DepartureWrite};
use shoal_state::ingress::{ENTRY_CACHE_TIME, EntryName, IngressSettings, IngressWrite};
use shoal_state::storage::is_queued;

use super::*;
use crate::departures::{self, Decision, departing, new_departure};

const ID: DepartureId = DepartureId::from_u128(1);

impl World {
    /// Requests the removal of a node, with this loss of the volume's writes.
    fn depart(&mut self, node: u128, loss: Option<Option<Duration>>) {
        let manager = self.state.node(n(3)).unwrap().spec.clone();
        self.write(Write::NodeSpec(n(3), shoal_model::NodeSpec { role: Role::Manager, ..manager }));

        let confirmed = |writes| ConfirmedLoss {
            node: n(node),
            volumes: ["data".into()].into(),
            name: String::new(),
            writes,
        };
        let nodes = vec![departing(self.state.node(n(node)).unwrap())];
        let departure = new_departure(
            &self.state,
            ID,
            DeparturePurpose::Removal,
            nodes,
            Vec::from_iter(loss.map(confirmed)),
        );
        self.write(DepartureWrite::Start(departure).into());
    }

    fn decision(&mut self) -> Decision {
        let state = self.state.clone();
        let circumstances =
            departures::Circumstances { now: self.now, reachable: [n(3)].into(), leader: Some(n(3)) };
        departures::decide(&state, state.departures().get(ID).unwrap(), &circumstances, &mut self.rng)
    }

    /// Returns the reason why the departure waits, or `None` once it has completed.
    fn run_departure(&mut self) -> Option<String> {
        while self.state.departures().get(ID).unwrap().phase != DeparturePhase::Completed {
            self.run_jobs();
            self.settle();

            match self.decision() {
                Decision::Commit { step, .. } => self.commit_steps([step]),
                Decision::Wait { reason, .. } => return Some(reason),
            }
        }
        None
    }
}

/// The replica on node 2 lacks the writes of 30 s.
fn with_dead_source() -> World {
    let mut world = protected(&[("volume.replicas", "1")]);
    world.wait(seconds(30));
    world.node_state(n(1), NodeState::Down);
    world
}

#[test]
fn removal_frees_a_service_whose_volume_was_never_created() {
    let mut world = World::scheduled(3);
    world.report_copy(n(1), "other", FoundCopy::Missing);

    let (volume, service) = ("data".into(), "app".into());
    let change = PinChange { volume, service, from: None, to: Some(n(1)), cause: PinCause::NewVolume };
    world.write(Write::VolumePin(Box::new(change)));
    assert!(world.state.volume_pin("data", "app").is_some_and(|pin| pin.is_provisional));

    world.depart(1, None);
    assert_eq!(world.run_departure(), None);
    assert_eq!(world.state.volume_pin("data", "app"), None);
}

#[test]
fn removal_waits_for_the_visitors_of_the_entry_name() {
    let mut world = World::scheduled(3);
    let entry = Some(EntryName { name: "entry.a.test".into(), name_servers: Vec::new() });
    let settings = IngressSettings { is_enabled: true, includes_workers: true, entry, ..Default::default() };
    world.write(IngressWrite::Settings(settings).into());

    world.depart(1, None);
    assert!(world.run_departure().unwrap().contains("DNS caches"));

    world.wait(ENTRY_CACHE_TIME);
    assert_eq!(world.run_departure(), None);
}

#[test]
fn removal_stops_at_a_loss_that_exceeds_the_confirmed_one() {
    for loss in [None, Some(Some(seconds(5)))] {
        let mut world = with_dead_source();
        world.depart(1, loss);

        assert!(world.run_departure().unwrap().contains("not confirmed"));
        assert_eq!(world.home(), 1);
    }
}

#[test]
fn confirmed_recovery_precedes_the_removal() {
    let mut world = with_dead_source();
    world.depart(1, Some(Some(seconds(40))));

    assert_eq!(world.run_departure(), None);
    assert!(world.state.node(n(1)).is_none() && world.home() == 2);
}

#[test]
fn volume_that_is_given_up_is_not_recovered() {
    let mut world = with_dead_source();
    world.depart(1, Some(None));

    assert_eq!(world.run_departure(), None);
    assert!(world.state.node(n(1)).is_none() && world.home() == 1);
}

#[test]
fn canceled_departure_takes_no_further_step() {
    let mut world = with_dead_source();
    world.depart(1, Some(Some(seconds(40))));
    let Decision::Commit { step, .. } = world.decision() else { panic!("expected a promotion") };

    world.write(DepartureWrite::Remove(ID).into());
    assert!(world.try_commit(step.expects, step.writes).is_err());
    assert_eq!(world.home(), 1);
}

#[test]
fn last_manager_is_not_drained() {
    let mut world = protected(&[]);
    for node in [1, 2] {
        let spec = world.state.node(n(node)).unwrap().spec.clone();
        world.write(Write::NodeSpec(n(node), shoal_model::NodeSpec { role: Role::Worker, ..spec }));
    }
    world.depart(3, None);

    assert!(world.run_departure().unwrap().contains("last manager"));
    assert_eq!(world.state.node(n(3)).unwrap().spec.availability, Availability::Active);
}

#[test]
fn restore_ends_when_the_lost_node_returns() {
    let mut world = protected(&[]);
    node_data::back_up(&mut world);
    world.node_state(n(1), NodeState::Down);
    world.depart(1, Some(Some(seconds(3600))));
    assert!(world.run_departure().unwrap().contains("is being restored"));

    world.wait(seconds(1));
    world.node_state(n(1), NodeState::Ready);
    world.due_jobs();

    assert_eq!(world.state.protection().unfinished_restores().count(), 0);
    assert!(world.run_departure().unwrap().contains("has returned"));
    assert_eq!(world.home(), 1);
}

#[test]
fn removal_does_not_complete_after_a_forced_one() {
    let mut world = with_dead_source();
    world.depart(1, Some(Some(seconds(40))));
    world.write(Write::NodeRemove(n(1)));

    assert!(world.run_departure().unwrap().contains("removed by another command"));
}

#[test]
fn removal_waits_for_a_queued_move_without_a_limit() {
    let mut world = protected(&[]);
    let request = MoveRequest { name: Some("data"), source: None, target: Some(n(2)) };
    let own = plan_moves(&world.cluster.state, request, world.cluster.now, &mut world.rng).unwrap().remove(0);
    let id = own.id;

    world.report_copy(n(3), "other", FoundCopy::Unstamped);
    let volumes = ["other".to_owned()].into();
    let earlier = VolumeMove { id: MoveId::from_u128(1), source: n(3), volumes, ..own.clone() };
    for moving in [earlier, own] {
        world.write(Write::VolumeMove(Box::new(MoveWrite::Start(moving))));
    }
    assert!(is_queued(&world.state, world.state.volume_move(id).unwrap()));

    world.depart(1, None);
    let Decision::Wait { reason, limit } = world.decision() else { panic!("expected a wait") };
    assert!(reason.contains("its move to"), "{reason}");
    assert_eq!(limit, Duration::MAX);
}
