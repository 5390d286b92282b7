//! Tests the restores that the leader carries out, and the return to set-aside copies.

use shoal_model::RestoreId;
use shoal_state::protection::{Restore, RestoreRequest, RestoreResult, RestoreWrite};

use super::*;
use crate::volume_protection::{RestoreError, Swap, check_unchanged, fail_restore, new_restore};

const ID: RestoreId = RestoreId::from_u128(1);
const COPY: &str = "data.replaced-20260102-030405";

impl World {
    /// Raises the cluster's minimum version to the one that stores restores.
    pub(super) fn store_restores(&mut self) {
        self.write(Work::Restore(ID).write(WorkChange::Copied(0)));
    }

    fn new_restore(&self, id: RestoreId, node: u128) -> Result<Restore, RestoreError> {
        self.new_restore_of("data", id, node)
    }

    fn new_restore_of(&self, volume: &str, id: RestoreId, node: u128) -> Result<Restore, RestoreError> {
        let request = RestoreRequest {
            volume: volume.into(),
            backup: None,
            node: n(node),
            new_name: None,
            is_forced: false,
        };
        new_restore(&self.state, id, request, [volume.to_owned()].into())
    }

    /// Starts the restore of a volume that no other number has.
    fn start_numbered_restore(&mut self, number: usize) -> RestoreId {
        let id = RestoreId::from_u128(number as u128);
        let restore = self.new_restore_of(&format!("data{number}"), id, 1).unwrap();
        self.write(RestoreWrite::Start(Box::new(restore)).into());
        id
    }

    fn restore_result(&mut self) -> Option<RestoreResult> {
        self.due_jobs();
        self.state.protection().restores[&ID].result.clone()
    }
}

fn restoring_on(node: u128) -> World {
    let mut world = protected(&[("volume.replicas", "1")]);
    let restore = world.new_restore(ID, node).unwrap();
    world.write(RestoreWrite::Start(Box::new(restore)).into());
    world
}

#[test]
fn volume_has_one_restore_at_a_time() {
    let mut world = protected(&[]);
    let [first, second] = [1, 2].map(|id| world.new_restore(RestoreId::from_u128(id), 1).unwrap());
    world.write(RestoreWrite::Start(Box::new(first)).into());

    assert_eq!(world.new_restore(second.id, 1), Err(RestoreError::Busy("data".into())));
    assert!(world.try_commit(Vec::new(), vec![RestoreWrite::Start(Box::new(second)).into()]).is_err());
}

#[test]
fn restore_beyond_the_limit_is_rejected_until_another_has_ended() {
    let mut world = protected(&[]);
    let surplus = world.new_restore(RestoreId::from_u128(1000), 1).unwrap();
    let start = || vec![RestoreWrite::Start(Box::new(surplus.clone())).into()];
    let running: Vec<_> =
        (1..=Restore::COUNT_MAX).map(|number| world.start_numbered_restore(number)).collect();

    assert_eq!(world.new_restore(surplus.id, 1), Err(RestoreError::TooMany));
    assert!(world.try_commit(Vec::new(), start()).is_err());

    world.write(fail_restore(running[0], "canceled"));
    assert!(world.try_commit(Vec::new(), start()).is_ok());
}

#[test]
fn new_restore_removes_only_the_oldest_finished_ones() {
    let mut world = protected(&[]);
    let running = world.start_numbered_restore(1);

    let mut finished = Vec::new();
    for number in 2..=Restore::COUNT_MAX + 2 {
        let id = world.start_numbered_restore(number);
        world.write(fail_restore(id, "canceled"));
        world.wait(seconds(1));
        finished.push(id);
    }
    let newest = world.start_numbered_restore(1000);

    let stored = Vec::from_iter(world.state.protection().restores.keys().copied());
    assert_eq!(stored, [&[running], &finished[1..], &[newest]].concat());
}

#[test]
fn canceled_restore_cannot_succeed() {
    let mut world = restoring_on(1);
    assert!(world.due_jobs().contains(&Job::Restore(ID)));

    world.write(fail_restore(ID, "cancelled"));
    assert!(!world.due_jobs().contains(&Job::Restore(ID)));
    let success = RestoreWrite::End(ID, RestoreResult::Succeeded(world.now));
    assert!(world.try_commit(Vec::new(), vec![success.into()]).is_err());
}

#[test]
fn restore_outlasts_a_reboot_of_its_node_but_not_its_loss() {
    let mut world = restoring_on(3);
    world.node_state(n(3), NodeState::Down);
    world.wait(seconds(60));
    assert_eq!(world.restore_result(), None);

    world.wait(seconds(61));
    assert!(matches!(world.restore_result(), Some(RestoreResult::Failed(_))));
}

#[test]
fn restore_ends_with_the_cause_of_its_third_failure() {
    let mut world = restoring_on(1);

    for message in ["first", "second", "third"] {
        assert_eq!(world.restore_result(), None);
        let failure = Failure { message: message.into(), is_disk_fault: false };
        world.write(Work::Restore(ID).write(WorkChange::Failed(failure)));
    }
    assert_eq!(world.restore_result(), Some(RestoreResult::Failed("third".into())));
}

#[test]
fn restore_does_not_replace_data_that_arrived_after_its_request() {
    let mut world = restoring_on(1);
    let check = |world: &World| {
        check_unchanged(&world.state, &world.state.protection().restores[&ID], &["data".to_owned()].into())
    };
    assert_eq!(check(&world), Ok(()));

    world.force_promotion();
    assert_eq!(check(&world), Err(RestoreError::Changed("data".into())));
}

#[test]
fn return_to_a_copy_sets_the_present_data_aside() {
    let mut world = protected(&[]);
    world.report_copy(n(2), COPY, FoundCopy::Unstamped);

    let swap = Swap::to_copy(&world.state, "data", COPY, Some(n(2))).unwrap();
    let step = swap.step(&world.state, VolumeId::from_u128(9), world.now).unwrap();
    world.commit_steps([step]);

    let takeover = world.state.protection().takeover("data").unwrap();
    assert_eq!((takeover.node, &takeover.data), (n(2), &TakeoverData::Restored(COPY.into())));
    assert_eq!(world.state.protection().of("data").superseded[&n(1)], takeover.replaced_name);
}

#[test]
fn copy_must_be_complete_of_the_volume_and_on_the_chosen_node() {
    let mut world = protected(&[]);
    let (part, foreign) = ("data.part-20260102-030405", "other.replaced-20260102-030405");
    for (node, name) in [(2, COPY), (3, COPY), (1, part), (1, "other"), (1, foreign)] {
        world.report_copy(n(node), name, FoundCopy::Unstamped);
    }
    let swap = |copy, node| Swap::to_copy(&world.state, "data", copy, node);

    assert!(matches!(swap(COPY, None), Err(RestoreError::DistantCopy { .. })));
    assert!(matches!(swap(part, None), Err(RestoreError::PartialCopy(_))));
    assert!(matches!(swap(foreign, None), Err(RestoreError::UnknownCopy { .. })));
    assert_eq!(swap(COPY, Some(n(3))).map(|it| it.node), Ok(n(3)));
}
