//! Decides whether a node leaves its managers for those of a restored cluster.
//!
//! Anyone with a backup or an old CA key can claim to have restored the cluster. A node of a working
//! cluster must therefore refuse, which also keeps a trial restore from taking over production.

use std::time::Duration;

use crate::failure_policy::COLD_START_GRACE;
use crate::model::Role;
use crate::store::State;

/// How long a node must have been without a leader. An election takes less.
pub const LEADERLESS_MIN: Duration = Duration::from_secs(5);

/// Returns whether a node follows a restored cluster.
///
/// `leaderless` is the time since its last session, or zero while it has one. `state` is its copy
/// of the state if it is a manager. Old managers that come back together elect a leader, so a
/// manager also follows until that leader would replace tasks, or if it has lost all its workers.
#[must_use]
pub fn follows_restored_cluster(leaderless: Duration, uptime: Duration, state: Option<&State>) -> bool {
    let is_leaderless = leaderless >= LEADERLESS_MIN;
    let Some(state) = state else { return is_leaderless };
    let mut workers = state.nodes().filter(|node| node.spec.role == Role::Worker).peekable();
    let is_deserted = workers.peek().is_some() && workers.all(|node| node.is_down());
    // A former manager with the CA key could wait for a restart, or disconnect to look like a lost
    // worker.
    let looks_replaced = state.root_key_exposed().is_none() && (uptime < COLD_START_GRACE || is_deserted);
    // Without a key, the cluster has no backups, and this manager could not take a last one.
    state.backup_key().is_some() && (is_leaderless || looks_replaced)
}
