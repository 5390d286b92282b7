//! Keeps dead members in the membership view after chitchat has deleted them.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_model::NodeId;
use tokio::time::Instant;

use super::Member;

/// View size at which no more dead members are retained.
const MEMBERS_MAX: usize = 1_000;
/// How long a member stays in the view after it was last alive.
const RETENTION: Duration = Duration::from_secs(24 * 3600);

/// The time at which each member was last alive.
///
/// Chitchat stores every incarnation and must therefore delete dead ones quickly. This map has one
/// entry per node, regardless of restarts.
#[derive(Debug, Default)]
pub(super) struct DeadMembers(BTreeMap<NodeId, Instant>);

impl DeadMembers {
    /// Builds the next view from chitchat's current `members` and the recently dead members of the
    /// previous view `before`.
    pub(super) fn complete(
        &mut self,
        mut members: BTreeMap<NodeId, Member>,
        before: &[Member],
        now: Instant,
        is_dropped: impl Fn(&Member) -> bool,
    ) -> Vec<Member> {
        for member in members.values().filter(|member| member.alive) {
            self.0.insert(member.node_id, now);
        }
        self.0.retain(|_, last_alive| now.duration_since(*last_alive) < RETENTION);
        for member in before.iter().filter(|member| !is_dropped(member)) {
            let is_kept = members.len() < MEMBERS_MAX && self.0.contains_key(&member.node_id);
            if is_kept && !members.contains_key(&member.node_id) {
                let dead = Member { alive: false, forgotten: true, ..*member };
                members.insert(member.node_id, dead);
            }
        }
        // A member that is missing from this view cannot be carried over into the next.
        self.0.retain(|node, _| members.contains_key(node));
        members.into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use shoal_model::Role;

    use super::*;

    fn member(number: u128, alive: bool) -> Member {
        Member {
            node_id: NodeId::from_u128(number),
            incarnation: 1,
            addr: ([127, 0, 0, 1], 2377).into(),
            alive,
            forgotten: false,
            role: Role::Worker,
        }
    }

    /// Summarizes a view as (node number, alive, forgotten).
    fn seen(view: &[Member]) -> Vec<(u128, bool, bool)> {
        view.iter().map(|member| (member.node_id.as_u128(), member.alive, member.forgotten)).collect()
    }

    fn known(members: impl IntoIterator<Item = Member>) -> BTreeMap<NodeId, Member> {
        members.into_iter().map(|member| (member.node_id, member)).collect()
    }

    #[test]
    fn dead_member_is_kept_for_a_day_if_it_was_ever_alive() {
        let (mut dead, started_at) = (DeadMembers::default(), Instant::now());
        let all = known([member(1, true), member(2, true), member(3, false)]);
        let first = dead.complete(all, &[], started_at, |_| false);
        let later = |dead: &mut DeadMembers, before: &[Member], after| {
            dead.complete(known([member(1, true)]), before, started_at + after, |_| false)
        };
        let second = later(&mut dead, &first, RETENTION / 2);
        assert_eq!(seen(&second), [(1, true, false), (2, false, true)]);
        assert_eq!(seen(&later(&mut dead, &second, RETENTION)), [(1, true, false)]);
    }

    #[test]
    fn returning_member_replaces_dead_entry_of_any_incarnation() {
        let (mut dead, now) = (DeadMembers::default(), Instant::now());
        let first = dead.complete(known([Member { incarnation: 9, ..member(2, true) }]), &[], now, |_| false);
        let second = dead.complete(known([]), &first, now, |_| false);
        let third = dead.complete(known([member(2, true)]), &second, now, |_| false);
        assert_eq!((second[0].incarnation, third), (9, vec![member(2, true)]));
    }

    #[test]
    fn removed_member_is_not_kept() {
        let (mut dead, now) = (DeadMembers::default(), Instant::now());
        let first = dead.complete(known([member(2, true), member(3, true)]), &[], now, |_| false);
        let second = dead.complete(known([]), &first, now, |member| member.node_id == NodeId::from_u128(2));
        assert_eq!(seen(&second), [(3, false, true)]);
    }

    #[test]
    fn view_size_stays_within_limit() {
        let (mut dead, now) = (DeadMembers::default(), Instant::now());
        let many = |from: u128, to: u128| known((from..to).map(|number| member(number, true)));
        let mut view = Vec::new();
        for from in [0, 900, 1_800] {
            view = dead.complete(many(from, from + 900), &view, now, |_| false);
            assert!(view.len() <= MEMBERS_MAX && dead.0.len() <= MEMBERS_MAX, "{}", view.len());
        }
        assert_eq!(view.iter().filter(|member| member.alive).count(), 900);
    }
}
