//! Which backend a connection is given to.

use super::{Backend, Backends};
use crate::model::NodeId;

/// How busy a backend is, as seen by the node that chooses.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Load {
    /// Connections of this node that it has open.
    pub open: u32,
    /// Whether a connection to it failed lately.
    pub failed: bool,
    /// Whether it was tried for this very connection already.
    pub tried: bool,
}

/// The backend with the fewest connections; among those the node's own, among the rest by turns. Those that failed lately
/// come last, those that were tried already not at all.
#[must_use]
pub fn choose(
    backends: &Backends,
    load: impl Fn(&Backend) -> Load,
    here: NodeId,
    turn: usize,
) -> Option<&Backend> {
    let count = backends.len();
    let rated = backends.iter().enumerate().filter_map(|(at, backend)| {
        let load = load(backend);
        let distance = (at + count - turn % count) % count;
        (!load.tried).then_some(((load.failed, load.open, backend.node != here, distance), backend))
    });
    rated.min_by_key(|(rate, _)| *rate).map(|(_, backend)| &**backend)
}

/// Whether a kept connection should leave a backend that has `open` of them, itself included, for another one. With a difference of one the two
/// would only change places.
#[must_use]
pub fn is_relieved_by(open: u32, other: Load) -> bool {
    !other.failed && open.saturating_sub(other.open) >= 2
}
