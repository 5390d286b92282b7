//! Passes the results of transactions from the local state machine to their proposers.
//!
//! Every manager computes the same results, so they are neither sent by the leader nor stored in the
//! deduplication table.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use shoal_state::kv::Results;

/// The proposals of this node whose results are awaited.
#[derive(Default)]
pub(crate) struct Outputs(Mutex<BTreeMap<u128, Option<Results>>>);

/// Keeps a proposal registered until it is dropped.
pub(crate) struct AwaitedOutput<'a> {
    outputs: &'a Outputs,
    id: u128,
}

impl Outputs {
    pub(crate) fn register(&self, id: u128) -> AwaitedOutput<'_> {
        self.0.lock().insert(id, None);
        AwaitedOutput { outputs: self, id }
    }

    /// Stores the results of a proposal if it is registered.
    pub(crate) fn offer(&self, id: u128, results: Results) {
        if let Some(slot) = self.0.lock().get_mut(&id) {
            *slot = Some(results);
        }
    }
}

impl AwaitedOutput<'_> {
    /// Returns the results, or `None` if this node has not applied the proposal itself.
    pub(crate) fn take(self) -> Option<Results> {
        self.outputs.0.lock().get_mut(&self.id)?.take()
    }
}

impl Drop for AwaitedOutput<'_> {
    fn drop(&mut self) {
        self.outputs.0.lock().remove(&self.id);
    }
}
