//! Requests to the Docker engines of this node and of other nodes.

pub(crate) mod engines;
pub(crate) mod fleet;
pub(crate) mod identities;
pub(crate) mod images;
pub(crate) mod lines;
pub(crate) mod log_frames;
pub(crate) mod proxy;
pub(crate) mod remote;
pub(crate) mod swarm_conflicts;
