//! Load balancing: selects the backend for a connection.

use shoal_model::{Balance, NodeId, TaskId};

use super::{Backend, Route};

/// A backend's load, as seen by the local node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Load {
    /// Open connections from this node to the backend.
    pub open: u32,
    /// Whether a connection to the backend failed recently.
    pub failed: bool,
    /// Whether the backend was already tried for the current connection.
    pub tried: bool,
}

/// Why a connection needs a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SelectionCause {
    /// A new connection. Holds the number of earlier connections to the port.
    New(usize),
    /// A keep-alive connection that moves away from this task between two requests.
    MovingFrom(TaskId),
    /// A request whose session is with this task. If it is unavailable, the request counts as
    /// `New`.
    Sticky(TaskId, usize),
}

/// Selects a backend on node `here` according to the route's [`Balance`]. Backends that failed
/// recently come last, and those that were already tried are skipped.
#[must_use]
pub fn choose(
    route: &Route,
    load: impl Fn(&Backend) -> Load,
    here: NodeId,
    turn: SelectionCause,
) -> Option<&Backend> {
    let balance = route.options.balance;
    let counts_load = match turn {
        SelectionCause::New(_) | SelectionCause::Sticky(..) => balance == Balance::LeastConnections,
        SelectionCause::MovingFrom(_) => balance != Balance::PerRequest,
    };
    let ranked = route.backends.iter().filter_map(|backend| {
        let load = load(backend);
        let is_fallback = balance == Balance::Local && backend.node != here;
        let loses_tie = balance == Balance::LeastConnections && backend.node != here;
        let leaves_session = matches!(turn, SelectionCause::Sticky(task, _) if task != backend.task);
        let open = if counts_load { load.open } else { 0 };

        let rank = (load.failed, leaves_session, is_fallback, open, loses_tie);
        (!load.tried).then_some((rank, &**backend))
    });
    let mut best: Vec<_> = ranked.collect();
    let lowest = best.iter().map(|(rank, _)| *rank).min()?;
    best.retain(|(rank, _)| *rank == lowest);
    let at = match turn {
        SelectionCause::New(count) | SelectionCause::Sticky(_, count) => count,
        // Pick the task after the current one. Using the port's round-robin counter would advance
        // it twice for a client that sends one request per connection, and skip backends.
        SelectionCause::MovingFrom(task) => best.partition_point(|(_, backend)| backend.task <= task),
    };
    Some(best[at % best.len()].1)
}

/// Returns whether a keep-alive connection should move to `other` from a backend with `open`
/// connections, itself included. With a difference of one, moving would only swap the loads.
#[must_use]
pub fn should_move_to(open: u32, other: Load) -> bool {
    !other.failed && open.saturating_sub(other.open) >= 2
}
