//! Preconditions under which a dry run's prediction stays valid.

use std::collections::BTreeSet;

use shoal_model::{NodeState, ObjectId};
use shoal_state::store::{Expect, State};

use super::effects::{Prediction, TaskChange};

/// Returns the object that a precondition refers to.
#[must_use]
pub fn object_of(expect: &Expect) -> ObjectId {
    match expect {
        Expect::SpecVersion(object, _)
        | Expect::Revision(object, _)
        | Expect::Exists(object)
        | Expect::Absent(object) => *object,
        Expect::Placeable(node, _) | Expect::Role(node, _) => ObjectId::Node(*node),
        Expect::Tenant(_) | Expect::LatestRelease { .. } => ObjectId::Cluster,
    }
}

impl Prediction {
    /// Returns the preconditions for applying the change as predicted.
    ///
    /// The written objects, the affected services, the nodes that tasks leave or move to, and the
    /// objects in `needs` must still have the spec versions that they have in `before`. Nodes that
    /// were ready must still be ready.
    #[must_use]
    pub fn relies_on(&self, before: &State, needs: impl IntoIterator<Item = ObjectId>) -> Vec<Expect> {
        let mut objects: BTreeSet<ObjectId> = self.objects.keys().copied().chain(needs).collect();
        for service in &self.services {
            objects.insert(ObjectId::Service(service.id));
            for change in service.tasks.values() {
                let (one, other) = match change {
                    TaskChange::Start { on } | TaskChange::Replace { on } | TaskChange::Stay { on, .. } => {
                        (Some(*on), None)
                    }
                    TaskChange::Stop { on } | TaskChange::Wait { from: on, .. } => (*on, None),
                    TaskChange::Move { from, to } => (Some(*from), Some(*to)),
                };
                objects.extend(one.into_iter().chain(other).map(ObjectId::Node));
            }
        }
        let is_ready = |object: &ObjectId| match object {
            ObjectId::Node(id) => {
                before.node(*id).filter(|node| node.status.state == NodeState::Ready).map(|node| node.id)
            }
            _ => None,
        };
        let expect = |object: ObjectId| match (before.meta(object), is_ready(&object)) {
            (None, _) => Expect::Absent(object),
            (Some(meta), Some(node)) => Expect::Placeable(node, meta.spec_version),
            (Some(meta), None) => Expect::SpecVersion(object, meta.spec_version),
        };
        objects.into_iter().map(expect).collect()
    }
}
