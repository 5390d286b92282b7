//! Raises the daemon's CPU priority above that of its tasks.
//!
//! A node whose containers saturate the CPU must keep sending heartbeats. Otherwise its tasks would
//! be moved to other nodes and overload those too.

/// A typical nice value for essential system daemons. The process runtime resets it for tasks.
const NICE: i32 = -10;

/// Raises the priority of this thread and of threads that it starts later. Does nothing if the
/// process lacks the privilege.
pub fn raise() {
    if let Err(error) = rustix::process::setpriority_process(None, NICE) {
        tracing::debug!(%error, "failed to raise the daemon's scheduling priority");
    }
}
