//! Leader election: timeouts, pre-votes and heartbeats.

pub(crate) mod election_timeout;
pub(crate) mod leadership;
pub(crate) mod pre_vote;
pub(crate) mod slow_disk_heartbeat;
