//! Determines which blocking queries a change to the state affects.

use std::collections::BTreeMap;

use super::Query;
use crate::auth::Caller;
use crate::catalog::{self, CatalogTopic};
use crate::store::State;

/// The part of the state that the result of a query depends on.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Topic {
    Key(String),
    /// The keys with this prefix.
    Tree(Vec<u8>),
    Sessions,
    Catalog(CatalogTopic),
}

impl Topic {
    /// Returns the topic of a query, or `None` if the query cannot block.
    #[must_use]
    pub fn of(state: &State, caller: &Caller, query: &Query) -> Option<Self> {
        match query {
            Query::Key(key) => Some(Self::Key(key.clone())),
            Query::Tree(prefix) | Query::Keys { prefix, .. } => Some(Self::Tree(prefix.clone().into_bytes())),
            Query::Session(_) | Query::Sessions { .. } => Some(Self::Sessions),
            Query::Datacenters | Query::Status => None,
            Query::ServiceWithFailover(name) => Self::of(state, caller, &Query::Service(name.clone())),
            Query::Nodes | Query::Node(_) | Query::Services { .. } | Query::Service(_) | Query::Checks => {
                catalog::topic(state, caller, query).map(Self::Catalog)
            }
        }
    }
}

/// The topics that differ between two states. Prefixes are implied by the keys.
#[derive(Debug, Default)]
pub struct Changes(Vec<Topic>);

impl Changes {
    /// Compares two states, in time proportional to their difference.
    #[must_use]
    pub fn between(old: &State, new: &State) -> Self {
        if old.discovery_index() == new.discovery_index() {
            return Self::default();
        }
        let keys = old.kv().changes(new.kv()).keys.into_iter().map(|key| Topic::Key(key.to_string()));
        let sessions = (old.kv().sessions_index() != new.kv().sessions_index()).then_some(Topic::Sessions);
        let catalog = catalog::changes(old.catalog(), new.catalog()).into_iter().map(Topic::Catalog);
        Self(keys.chain(sessions).chain(catalog).collect())
    }

    /// Returns the affected entries of `watched`. Other entries are not visited.
    #[must_use]
    pub fn affected<'a, T>(&self, watched: &'a BTreeMap<Topic, T>) -> BTreeMap<&'a Topic, &'a T> {
        let mut affected = BTreeMap::new();
        for topic in &self.0 {
            affected.extend(watched.get_key_value(topic));
            if let Topic::Key(key) = topic {
                affected.extend(trees_containing(watched, key.as_bytes()));
            }
        }
        affected
    }
}

/// Returns the trees whose prefix is a prefix of `key`, longest first.
fn trees_containing<'a, T>(watched: &'a BTreeMap<Topic, T>, mut key: &[u8]) -> Vec<(&'a Topic, &'a T)> {
    let mut trees = Vec::new();
    // Each remaining prefix of the key is also a prefix of the closest preceding tree.
    while let Some((topic @ Topic::Tree(prefix), value)) =
        watched.range(..=Topic::Tree(key.to_vec())).next_back()
    {
        let mut length = prefix.iter().zip(key).take_while(|(a, b)| a == b).count();
        if length == prefix.len() {
            trees.push((topic, value));
            let Some(shorter) = length.checked_sub(1) else { break };
            length = shorter;
        }
        key = &key[..length];
    }
    trees
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn changed_key_affects_exactly_itself_and_its_prefixes(
            names in prop::collection::vec("[aé/]{0,4}", 0..30),
            key in "[aé/]{1,5}",
        ) {
            let topics = names.iter().flat_map(|it| [Topic::Key(it.clone()), Topic::Tree(it.clone().into())]);
            let watched: BTreeMap<_, _> = topics.chain([Topic::Sessions]).map(|topic| (topic, ())).collect();
            let expected = watched.keys().filter(|topic| match topic {
                Topic::Key(name) => *name == key,
                Topic::Tree(prefix) => key.as_bytes().starts_with(prefix),
                _ => false,
            });
            let affected = Changes(vec![Topic::Key(key.clone())]).affected(&watched);
            prop_assert_eq!(affected.into_keys().collect::<Vec<_>>(), expected.collect::<Vec<_>>());
        }
    }
}
