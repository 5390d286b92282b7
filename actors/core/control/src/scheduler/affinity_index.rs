//! Indexes the names, IDs and labels of cluster containers for affinities.
//!
//! A scan of the containers themselves spends most of its time on cache misses, because it follows
//! several pointers to reach each value.

use std::collections::{BTreeMap, BTreeSet};

use shoal_model::{ClusterContainer, ContainerId, Pattern, TaskId};

use super::bits::Bits;
use super::containers::HeldCopy;

/// An attribute of a container that an affinity can match.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Field {
    Name,
    EngineId,
    Label(String),
}

/// The values of each field in sorted order, with the node index and ID of their containers.
/// Obsolete copies are omitted.
#[derive(Debug, Clone, Default)]
pub(super) struct AffinityIndex(BTreeMap<Field, BTreeSet<(String, u32, ContainerId)>>);

fn fields(container: &ClusterContainer) -> impl Iterator<Item = (Field, String)> {
    let labels = container.spec.labels.iter().map(|(key, value)| (Field::Label(key.clone()), value.clone()));
    [(Field::Name, container.name.clone()), (Field::EngineId, container.engine_id.clone())]
        .into_iter()
        .chain(labels)
}

impl AffinityIndex {
    pub(super) fn insert(&mut self, copy: &HeldCopy) {
        if copy.is_obsolete {
            return;
        }
        for (field, value) in fields(&copy.container) {
            self.0.entry(field).or_default().insert((value, copy.slot, copy.container.id));
        }
    }

    pub(super) fn remove(&mut self, copy: &HeldCopy) {
        if copy.is_obsolete {
            return;
        }
        for (field, value) in fields(&copy.container) {
            let Some(values) = self.0.get_mut(&field) else { continue };
            values.remove(&(value, copy.slot, copy.container.id));
            if values.is_empty() {
                self.0.remove(&field);
            }
        }
    }

    /// Adds to `nodes` those that have a container whose `field` is set and matches `pattern`.
    pub(super) fn find(
        &self,
        field: &Field,
        pattern: &Pattern<'_>,
        is_ignored: impl Fn(TaskId) -> bool,
        nodes: &mut Bits,
    ) {
        let Some(values) = self.0.get(field) else { return };
        let prefix = pattern.prefix();
        let candidates = values.range((prefix.to_owned(), 0, ContainerId::from_u128(0))..);
        // Equal values are adjacent, so each distinct value is matched at most once.
        let mut last: Option<(&str, bool)> = None;
        for (value, slot, id) in
            candidates.take_while(|(value, ..)| prefix.is_empty() || value.starts_with(prefix))
        {
            if nodes.get(*slot) {
                continue;
            }
            let known = last.filter(|(previous, _)| *previous == value.as_str());
            let is_match = known.map_or_else(|| pattern.matches(value), |(_, is_match)| is_match);
            last = Some((value.as_str(), is_match));
            if is_match && !is_ignored(id.as_task()) {
                nodes.set(*slot, true);
            }
        }
    }
}
