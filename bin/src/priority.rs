//! Raises the daemon's CPU priority above that of its tasks.
//!
//! A node whose containers saturate the CPU must keep sending heartbeats. Otherwise its tasks would
//! be moved to other nodes and overload those too.

/// A typical nice value for essential system daemons. The process runtime resets it for tasks.
const NICE: libc::c_int = -10;

/// Raises the priority of this thread and of threads that it starts later. Does nothing if the
/// process lacks the privilege.
pub fn raise() {
    // SAFETY: the call takes no pointers. ID 0 refers to the calling thread.
    if unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, NICE) } != 0 {
        let error = std::io::Error::last_os_error();
        tracing::debug!(%error, "failed to raise the daemon's scheduling priority");
    }
}
