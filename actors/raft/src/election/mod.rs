//! Leader election: timeouts, pre-votes, the retained vote of a removed voter, heartbeats and peer
//! reachability.

pub(crate) mod election_timeout;
pub(crate) mod leadership;
pub(crate) mod pre_vote;
pub(crate) mod reachability;
pub(crate) mod retained_vote;
pub(crate) mod slow_disk_heartbeat;
