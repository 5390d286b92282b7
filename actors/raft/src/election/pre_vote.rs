//! Raft pre-vote: a manager checks that it could win before it starts an election. An isolated
//! manager therefore does not increase its term, and rejoins as a follower without deposing the
//! leader.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use openraft::{EffectiveMembership, ServerState};
use shoal_model::NodeId;
use shoal_wire::Kind;

use crate::consensus::Consensus;
use crate::message::{VoteMessage, VoteReply};
use crate::reachability::majority;
use crate::types::{LogId, RaftNode};

/// Timeout for a pre-vote response, which involves no disk I/O.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(150);

/// Time after voting for a candidate during which this node neither starts an election nor grants a
/// pre-vote to another candidate.
pub(super) const VOTE_GRACE: Duration = Duration::from_millis(250);

type Membership = EffectiveMembership<NodeId, RaftNode>;

fn last_log(consensus: &Consensus) -> Option<LogId> {
    consensus.raft.data_metrics().borrow().last_log
}

/// Runs a pre-vote and returns whether a majority would vote for this node.
pub(super) async fn would_win(consensus: &Consensus, groups: &[std::collections::BTreeSet<NodeId>]) -> bool {
    let membership = consensus.raft.metrics().borrow().membership_config.clone();
    let request = Arc::new(VoteMessage::PreVoteV1(last_log(consensus)));
    let mut pending = FuturesUnordered::new();
    for node in membership.voter_ids().filter(|node| *node != consensus.me) {
        let Some(member) = membership.membership().get_node(&node) else { continue };
        let time = consensus.timing.time_scale.of(REQUEST_TIMEOUT) + consensus.allowance() / 4;
        let rx = consensus.net.call(node, &member.addr, Kind::RaftVote, request.clone(), time);
        pending.push(async move { (node, rx.await) });
    }
    let mut predicate = std::collections::BTreeSet::from([consensus.me]);
    while let Some((node, reply)) = pending.next().await {
        if let Ok(Ok(VoteReply::PreVoteV1(true))) = reply {
            predicate.insert(node);
            if majority(groups, |node| predicate.contains(&node)) {
                return true;
            }
        }
    }
    false
}

/// Returns the log ID of the committed membership if this node is a voter in it, but was removed by
/// a later membership entry that is not committed yet.
///
/// In that case, this node votes for any candidate whose log includes the committed membership.
/// Otherwise no leader might be elected: if no other node has the uncommitted entry, the others
/// need this node's vote but have shorter logs, and this node cannot be a candidate because it is
/// no longer a voter.
///
/// This is safe because anything committed after that entry was also committed by a majority of the
/// remaining voters, and a candidate that has the latest membership needs such a majority too.
async fn last_membership_as_voter(consensus: &Consensus) -> Option<LogId> {
    let me = consensus.me;
    if consensus.is_voter(me) {
        return None;
    }
    // Read openraft's state directly, because its metrics can lag, especially at startup.
    let before = consensus.raft.with_raft_state(move |state| {
        let (before, newest) = (state.membership_state.committed(), state.membership_state.effective());
        let is_voter = |membership: &Membership| membership.voter_ids().any(|node| node == me);
        (is_voter(before) && !is_voter(newest)).then(|| *before.log_id())
    });
    before.await.ok().flatten().flatten()
}

/// Returns the candidate's last log ID to pass to openraft, raised to this node's own if
/// `last_membership_as_voter` allows the vote.
pub(crate) async fn last_log_to_compare(consensus: &Consensus, theirs: Option<LogId>) -> Option<LogId> {
    match last_membership_as_voter(consensus).await {
        Some(least) if theirs >= Some(least) => theirs.max(last_log(consensus)),
        _ => theirs,
    }
}

/// Returns whether this node would vote for a candidate whose log ends at `their_last`.
pub(crate) async fn would_grant_pre_vote(
    consensus: &Consensus,
    from: NodeId,
    their_last: Option<LogId>,
) -> bool {
    let leads = consensus.raft.metrics().borrow().state == ServerState::Leader;
    if consensus.reachability.voted_for_other_than(from, consensus.timing.time_scale.of(VOTE_GRACE))
        || leads && consensus.has_quorum_contact(consensus.timing.lease.max(consensus.timing.heartbeat * 3))
    {
        return false;
    }
    (leads || consensus.reachability.leader_silence() >= consensus.timing.lease)
        && consensus.may_vote_for(their_last)
        && is_eligible(
            consensus.is_voter(from),
            last_log(consensus),
            last_log_to_compare(consensus, their_last).await,
        )
}

/// Returns whether a candidate whose log ends at `theirs` is eligible. One with a newer log may
/// have become a voter while this node was away, so its membership is not checked.
fn is_eligible(is_voter: bool, ours: Option<LogId>, theirs: Option<LogId>) -> bool {
    theirs > ours || is_voter && theirs == ours
}

#[cfg(test)]
mod tests {
    use openraft::CommittedLeaderId;

    use super::*;

    #[test]
    fn newer_log_is_eligible_even_if_not_a_known_voter() {
        let id = |term, index| Some(LogId::new(CommittedLeaderId::new(term, NodeId::from_u128(1)), index));
        let fit = |is_voter, theirs| is_eligible(is_voter, id(2, 5), theirs);
        assert_eq!([id(2, 6), id(3, 1)].map(|last| (fit(true, last), fit(false, last))), [(true, true); 2]);
        assert_eq!([id(2, 5)].map(|last| (fit(true, last), fit(false, last))), [(true, false)]);
        let shorter = [id(2, 4), id(1, 9), None].map(|last| (fit(true, last), fit(false, last)));
        assert_eq!(shorter, [(false, false); 3]);
        assert!(
            is_eligible(true, None, None)
                && is_eligible(false, None, id(1, 1))
                && !is_eligible(false, None, None)
        );
    }
}
