//! Decides whether a node leaves its managers for those of a restored cluster.
//!
//! Anyone with a backup or an old CA key can claim to have restored the cluster. A node of a working
//! cluster must therefore refuse, which also keeps a trial restore from taking over production.

use std::time::Duration;

use shoal_model::{Role, RotationStage};

use crate::failure_policy::COLD_START_GRACE;
use crate::store::State;

/// How long a node must have been without a leader. An election takes less.
pub const LEADERLESS_MIN: Duration = Duration::from_secs(5);
/// The same for a caller with a certificate from a root that is being replaced. The node cannot
/// refuse for good, because it may have missed the cancellation of the rotation.
pub const LEADERLESS_MIN_OLD_ROOT: Duration = Duration::from_secs(60);

/// Returns whether a node follows a restored cluster.
///
/// `leaderless` is the time since its last session, or zero while it has one. `state` is its copy
/// of the state if it is a manager. Old managers that come back together elect a leader, so a
/// manager also follows until that leader would replace tasks, or if it has lost all its workers.
/// `has_old_root` is whether the caller's certificate is from an older root than the node's own.
#[must_use]
pub fn follows_restored_cluster(
    leaderless: Duration,
    uptime: Duration,
    state: Option<&State>,
    has_old_root: bool,
) -> bool {
    let is_leaderless = leaderless >= if has_old_root { LEADERLESS_MIN_OLD_ROOT } else { LEADERLESS_MIN };
    let Some(state) = state else { return is_leaderless };
    let mut workers = state.nodes().filter(|node| node.spec.role == Role::Worker).peekable();
    let is_deserted = workers.peek().is_some() && workers.all(|node| node.is_down());
    // A former manager with the CA key could wait for a restart, or disconnect to look like a lost
    // worker. Its key works until a rotation has finished.
    let is_rotating = state.root_rotation().is_some_and(|it| it.stage() != RotationStage::Finished);
    let is_key_exposed = state.root_key_exposed().is_some() || is_rotating || has_old_root;
    let looks_replaced = !is_key_exposed && (uptime < COLD_START_GRACE || is_deserted);
    // Without a key, the cluster has no backups, and this manager could not take a last one.
    state.backup_key().is_some() && (is_leaderless || looks_replaced)
}
