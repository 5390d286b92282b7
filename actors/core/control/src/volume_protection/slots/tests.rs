use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;

use super::*;

const START: Duration = Duration::ZERO;
const NODE: NodeId = NodeId::from_u128(1);
const ROUNDS: Pool = Pool::Rounds { source: NODE, target: NODE };
const COMMANDS: Pool = Pool::RoundsWithCommands { source: NODE, target: NODE };
const SHARED: &[Pool] = &[ROUNDS, COMMANDS, Pool::Measurements(NODE), Pool::Listings, Pool::Transfers];

fn shop() -> Owner {
    Owner::Tenant("shop".into())
}

#[test]
fn four_hung_commands_block_no_other_work_of_their_owner() {
    let mut slots = Slots::default();
    for pool in [COMMANDS; 4].iter().chain(SHARED) {
        let id = slots.request(*pool, shop(), START);
        assert_eq!(slots.wait_of(id), None, "{pool:?}");
    }
}

#[test]
fn overdue_deletion_runs_between_the_overlapping_uploads_of_a_tenant() {
    let mut slots = Slots::default();
    let [first, second, third] = [(); 3].map(|()| slots.request(Pool::Transfers, shop(), START));
    let deletion = slots.request(Pool::Deletion, Owner::Cluster, START);

    slots.release(first, DELETION_DELAY_MAX);
    assert_eq!(slots.wait_of(deletion), Some(Wait::Transfers));
    slots.release(second, DELETION_DELAY_MAX);
    assert_eq!([deletion, third].map(|id| slots.wait_of(id)), [None, Some(Wait::Deletion)]);

    slots.release(deletion, DELETION_DELAY_MAX);
    assert_eq!(slots.wait_of(third), None);
}

#[test]
fn overdue_deletion_holds_back_uploads_only_for_a_short_one() {
    let mut slots = Slots::default();
    let first = slots.request(Pool::Transfers, Owner::Cluster, START);
    slots.request(Pool::Deletion, Owner::Cluster, START);
    slots.request(Pool::Transfers, shop(), DELETION_DELAY_MAX);
    slots.release(first, DELETION_DELAY_MAX);

    let later = slots.request(Pool::Transfers, Owner::Administrators, DELETION_DELAY_MAX);
    assert_eq!(slots.wait_of(later), Some(Wait::Transfers));
    slots.grant(DELETION_DELAY_MAX + Duration::from_secs(35));
    assert_eq!(slots.wait_of(later), None);
}

#[test]
fn long_overlapping_uploads_do_not_prevent_a_deletion() {
    let mut slots = Slots::default();
    let mut running = slots.request(Pool::Transfers, Owner::Administrators, START);
    let deletion = slots.request(Pool::Deletion, Owner::Cluster, START);

    for turn in 1..=SHORT_USE_DIVISOR + 1 {
        let now = Duration::from_secs(900) * turn;
        let next = slots.request(Pool::Transfers, Owner::Administrators, now);
        slots.release(running, now);
        running = next;
    }
    assert_eq!([deletion, running].map(|id| slots.wait_of(id)), [None, Some(Wait::Deletion)]);
}

proptest! {
    #[test]
    fn endless_work_of_a_tenant_does_not_interfere_with_another_owner(
        endless in vec(select(SHARED), 0..80),
        others in vec(select(SHARED), 1..20),
        seconds in 0u64..2000,
    ) {
        let mut with = Slots::default();
        for pool in endless.into_iter().chain([Pool::Transfers]) {
            with.request(pool, shop(), START);
        }
        with.request(Pool::Deletion, Owner::Cluster, START);

        let mut without = Slots::default();
        for pool in others {
            let wait_in = |slots: &mut Slots| {
                let id = slots.request(pool, Owner::Administrators, Duration::from_secs(seconds));
                slots.wait_of(id)
            };
            prop_assert_eq!(wait_in(&mut with), wait_in(&mut without));
        }
    }

    #[test]
    fn deletion_runs_alone_and_nothing_waits_for_an_idle_repository(
        steps in vec((0usize..5, 0usize..4, 0u64..200), 0..60),
    ) {
        let mut slots = Slots::default();
        let mut now = START;
        for (action, pick, seconds) in steps {
            now += Duration::from_secs(seconds);
            if let Some(pool) = [Pool::Listings, Pool::Transfers, Pool::Deletion].get(action) {
                slots.request(*pool, Owner::Tenant(pick.to_string()), now);
            } else if let Some(id) = slots.requests.keys().nth(pick).copied() {
                slots.release(id, now);
            }

            let running = Vec::from_iter(slots.requests.values().filter(|it| it.is_granted).map(|it| it.pool));
            prop_assert!(running.len() == 1 || !running.contains(&Pool::Deletion));
            prop_assert_eq!(running.is_empty(), slots.queues.is_empty());
        }
    }
}
