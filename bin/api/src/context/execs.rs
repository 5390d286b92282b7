//! Tracks exec instances in containers on other nodes.
//!
//! Clients get an ID that this node generates. If they used the remote engine's ID, a compromised
//! node could return the ID of another exec instance and receive its input.

use std::collections::{HashMap, VecDeque};

use parking_lot::Mutex;
use shoal_model::NodeId;

use super::Rights;

/// Maximum number of tracked exec instances. The oldest are evicted first.
const ENTRIES_MAX: usize = 4_096;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RemoteExec {
    pub(crate) node: NodeId,
    /// The ID in that node's engine.
    pub(crate) id: String,
    /// The ID of its container.
    pub(crate) container: String,
    /// The token digest and the rights of the user who created it, if a user did.
    pub(crate) owner: Option<([u8; 32], Rights)>,
}

/// Remote exec instances by the ID that clients use.
#[derive(Debug, Default)]
pub(crate) struct Execs(Mutex<(HashMap<String, RemoteExec>, VecDeque<String>)>);

impl Execs {
    pub(crate) fn remember(&self, id: &str, exec: RemoteExec) {
        let (execs, order) = &mut *self.0.lock();
        if execs.insert(id.to_owned(), exec).is_none() {
            order.push_back(id.to_owned());
        }
        if order.len() > ENTRIES_MAX
            && let Some(oldest) = order.pop_front()
        {
            execs.remove(&oldest);
        }
    }

    /// Looks up a remote exec instance. Returns `None` if the ID is local or unknown.
    pub(crate) fn get(&self, id: &str) -> Option<RemoteExec> {
        self.0.lock().0.get(id).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_exec_is_evicted_at_capacity() {
        let (execs, exec) = (
            Execs::default(),
            RemoteExec { node: NodeId::from_u128(1), id: "e".into(), container: "c".into(), owner: None },
        );
        for number in 0..=ENTRIES_MAX {
            execs.remember(&number.to_string(), exec.clone());
        }
        assert_eq!((execs.get("0"), execs.get("1")), (None, Some(exec)));
        assert_eq!(execs.0.lock().0.len(), ENTRIES_MAX);
    }
}
