//! Decides when previews expire, and which of their volumes are deleted.
//!
//! One write removes a preview's objects. Each of its [`leftovers`] is then deleted as soon as all
//! nodes with a copy are ready, and have confirmed that the copy belongs to the preview.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use shoal_model::{AuditRecord, NodeId, ObjectId, Timestamp, VolumeCopy};
use shoal_state::releases::ReleaseWrite;
use shoal_state::storage::{CopyOwner, RemovalError, VolumeRemoval, plan_removal, unpin_all};
use shoal_state::store::{State, Write};
use shoal_state::tenancy::{Leftover, leftovers, previews};

/// Returns the writes of one command for each preview that has expired.
#[must_use]
pub fn expirations(state: &State, now: Timestamp) -> Vec<Vec<Write>> {
    if is_recovering(state) {
        return Vec::new();
    }

    let all = state.tenants().iter().flat_map(|tenant| previews(state, tenant));
    all.filter(|preview| preview.expires_at <= now).map(|preview| expiration(preview.stack)).collect()
}

fn expiration(stack: String) -> Vec<Write> {
    let record = AuditRecord::by_cluster(format!("removed the expired preview stack {stack}"));
    vec![
        ReleaseWrite::RemovePreview { stack, only_if_expired: true }.into(),
        Write::audit(ObjectId::Cluster, record),
    ]
}

/// After a restore, nodes may run previews that were deployed again since the backup.
fn is_recovering(state: &State) -> bool {
    state.is_collecting_reports() || state.held_services().next().is_some()
}

/// A leftover whose nodes are all ready.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cleanup {
    pub stack: String,
    pub volume: String,
    /// The nodes to ask for the owner of their copies.
    pub nodes: BTreeSet<NodeId>,
    /// `None` if the data is outside the engine.
    removal: Option<VolumeRemoval>,
}

/// The next step for a leftover.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    Delete(VolumeRemoval),
    /// The data is not the preview's. These writes remove only the record of its use.
    Keep(Vec<Write>),
    /// A copy is not reported yet, or the volume is no longer a leftover.
    Wait,
}

/// Returns the leftovers that can be cleaned up now.
#[must_use]
pub fn cleanups(state: &State) -> Vec<Cleanup> {
    if is_recovering(state) {
        return Vec::new();
    }

    leftovers(state).into_iter().filter_map(|leftover| Cleanup::of(state, leftover)).collect()
}

impl Cleanup {
    fn of(state: &State, Leftover { stack, volume }: Leftover<'_>) -> Option<Self> {
        let removal = match plan_removal(state, volume, None) {
            Ok(removal) => Some(removal),
            Err(RemovalError::Outside(_)) => None,
            Err(_) => return None,
        };

        let known = state.volume(volume)?;
        let nodes = known.copies.keys().copied().chain(known.pins.values().map(|pin| pin.node));
        let nodes = nodes.filter(|id| removal.is_some() && state.node(*id).is_some()).collect();
        Some(Self { stack: stack.to_owned(), volume: volume.to_owned(), nodes, removal })
    }

    /// Returns whether a task of the preview has yet to stop. It could still create the volume.
    #[must_use]
    pub fn awaits_tasks(&self, state: &State) -> bool {
        let prefix = format!("{}_", self.stack);
        let mut tasks = self.nodes.iter().flat_map(|node| state.tasks_of_node(*node));
        tasks.any(|task| task.occupies_node() && task.service_name.starts_with(&prefix))
    }

    /// Decides from the responses of [`Self::nodes`].
    #[must_use]
    pub fn verdict(&self, state: &State, owners: &BTreeMap<NodeId, CopyOwner>) -> Verdict {
        if !leftovers(state).iter().any(|it| it.volume == self.volume) {
            return Verdict::Wait;
        }

        let is_foreign = owners.iter().any(|(node, owner)| {
            *owner == CopyOwner::Other && !is_kept_anonymous(state, &self.volume, *node)
        });
        let Some(removal) = self.removal.as_ref().filter(|_| !is_foreign) else {
            return Verdict::Keep(disown(state, &self.volume));
        };

        // Without its pin, a copy that is reported later would stay forever.
        let is_settled = self.nodes.iter().all(|node| {
            owners
                .get(node)
                .is_some_and(|owner| *owner == CopyOwner::Absent || removal.copies.contains_key(node))
        });
        if is_settled { Verdict::Delete(removal.clone()) } else { Verdict::Wait }
    }
}

/// Such a copy has no label. Its pin proves its origin, because it gets only a name that is free.
fn is_kept_anonymous(state: &State, volume: &str, node: NodeId) -> bool {
    let mut pins = state.volume(volume).into_iter().flat_map(|it| it.pins.values());
    pins.any(|pin| pin.node == node && pin.implicit.as_ref().is_some_and(|it| it.directory().is_none()))
}

fn disown(state: &State, volume: &str) -> Vec<Write> {
    let mut writes = unpin_all(state, volume);

    let copies = state.volume(volume).into_iter().flat_map(|it| &it.copies);
    for (&node, copy) in copies.filter(|(_, copy)| copy.created_by.is_some()) {
        let added = vec![(volume.to_owned(), VolumeCopy { created_by: None, ..copy.clone() })];
        writes.push(Write::NodeVolumes { node, added, removed: Vec::new() });
    }
    writes
}
