//! Leader election: timeouts, pre-votes, heartbeats, peer reachability, and the vote that a demoted
//! manager keeps.

pub(crate) mod election_timeout;
pub(crate) mod leadership;
pub(crate) mod pre_vote;
pub(crate) mod reachability;
pub(crate) mod retained_vote;
pub(crate) mod slow_disk_heartbeat;
