//! State transitions of root CA rotation.

use std::sync::Arc;

use shoal_faults::{Bug, is_injected};
use shoal_model::{
    FormerRoot, NodeId, NodeTrust, ObjectId, RootDigest, RootRotation, RotationStage, Timestamp,
};

use super::{ApplyError, RootChange, State};

/// Maximum number of old roots to retain. Each rotation that supersedes an unfinished one adds one.
const OLD_ROOTS_MAX: usize = 8;

impl State {
    /// Returns the latest rotation, or `None` if the root has never been rotated.
    #[must_use]
    pub fn root_rotation(&self) -> Option<&Arc<RootRotation>> {
        self.root_rotation.as_ref()
    }

    /// Returns a node's last reported certificate issuer and trusted roots, or `None` if the root
    /// has never been rotated.
    #[must_use]
    pub fn trust_of(&self, node: NodeId) -> Option<NodeTrust> {
        let rotation = self.root_rotation.as_ref()?;
        Some(self.nodes_behind.get(&node).cloned().unwrap_or_else(|| rotation.wanted()))
    }

    /// Returns the nodes that have not confirmed the current rotation stage, ordered by ID. The
    /// rotation advances when there are none.
    pub fn nodes_behind(&self) -> impl ExactSizeIterator<Item = NodeId> {
        self.nodes_behind.keys().copied()
    }

    #[must_use]
    pub fn is_behind(&self, node: NodeId) -> bool {
        self.nodes_behind.contains_key(&node)
    }

    /// Returns when the newest root key was first exposed, meaning that a manager that has it was
    /// demoted or removed. Returns `None` if that has not happened since the last rotation started.
    #[must_use]
    pub fn root_key_exposed(&self) -> Option<Timestamp> {
        self.root_key_exposed
    }

    /// Starts a rotation, or changes or cancels the one in progress.
    pub(crate) fn rotate_root(&mut self, change: RootChange, at: Timestamp) -> Result<(), ApplyError> {
        let RootChange { present, next, forced } = change;
        let before = self.root_rotation.take();
        if before.as_ref().is_some_and(|before| before.present != present) {
            self.root_rotation = before;
            return Err(ApplyError::OutOfSequence(ObjectId::Cluster));
        }
        if next.is_none() && before.as_ref().is_none_or(|before| before.next.is_none()) {
            // There is nothing to cancel. Leave the stored rotation unchanged, because it may still
            // be waiting for nodes to drop the old roots.
            self.root_rotation = before;
            return Ok(());
        }
        let previous_target =
            before.as_ref().map_or_else(|| NodeTrust::of(present), |before| before.wanted());
        let (mut former, replaced) = match before.map(Arc::unwrap_or_clone) {
            Some(before) => (before.former, before.next),
            None => (Vec::new(), None),
        };
        former.extend(replaced.map(|next| FormerRoot { digest: next.digest, cert_der: next.ca.cert_der }));
        if let Some(next) = &next {
            former.retain(|former| former.digest != next.digest);
            // No former manager has the new root's key, so it is not exposed.
            self.root_key_exposed = None;
        }
        former.drain(..former.len().saturating_sub(OLD_ROOTS_MAX));
        self.set_rotation(RootRotation { present, next, former, started_at: at, forced }, &previous_target);
        Ok(())
    }

    /// Makes the next root the current one if every node has a certificate from it. Returns whether
    /// it did.
    pub(crate) fn replace_root(&mut self, digest: RootDigest) -> bool {
        let may = self.nodes_behind.is_empty() || is_injected(Bug::RootReplacedEarly);
        let Some(rotation) = self.root_rotation.clone().filter(|_| may) else { return false };
        let next = rotation.next.clone().filter(|next| next.digest == digest);
        let (Some(next), Some(cluster)) = (next, &mut self.cluster) else { return false };
        let cluster = Arc::make_mut(cluster);
        let former = std::mem::replace(&mut cluster.root_ca, next.ca);
        cluster.tokens = next.tokens;
        let previous_target = rotation.wanted();
        let mut rotation = Arc::unwrap_or_clone(rotation);
        rotation.former.push(FormerRoot { digest: rotation.present, cert_der: former.cert_der });
        (rotation.present, rotation.next) = (digest, None);
        self.set_rotation(rotation, &previous_target);
        true
    }

    /// Completes the rotation if every node trusts only the current root.
    pub(crate) fn end_rotation(&mut self) {
        if let Some(rotation) = &mut self.root_rotation
            && rotation.stage() == RotationStage::DroppingOldRoots
            && self.nodes_behind.is_empty()
        {
            Arc::make_mut(rotation).former.clear();
        }
    }

    /// Returns whether a node's reported trust state would change the recorded state.
    #[must_use]
    pub fn is_trust_changed(&self, node: NodeId, trust: &NodeTrust) -> bool {
        let known = self.nodes_behind.get(&node);
        self.nodes.contains_key(&node)
            && self.root_rotation.as_ref().is_some_and(|rotation| match rotation.wanted() == *trust {
                true => known.is_some(),
                false => known != Some(trust),
            })
    }

    /// Records a node's reported trust state. Returns whether anything changed.
    pub(crate) fn set_trust(&mut self, node: NodeId, trust: NodeTrust) -> bool {
        let is_news = self.is_trust_changed(node, &trust);
        if self.root_rotation.as_ref().is_some_and(|rotation| rotation.wanted() == trust) {
            self.nodes_behind.remove(&node);
        } else if is_news {
            self.nodes_behind.insert(node, trust);
        }
        is_news
    }

    /// Stores the new rotation stage, which every node must confirm. An earlier report cannot count,
    /// because the node may have renewed its certificate since.
    fn set_rotation(&mut self, rotation: RootRotation, previous_target: &NodeTrust) {
        let reported = |id: &NodeId| (*id, self.nodes_behind.get(id).unwrap_or(previous_target).clone());
        self.nodes_behind = self.nodes.keys().map(reported).collect();
        self.root_rotation = Some(Arc::new(rotation));
    }
}
