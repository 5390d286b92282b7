//! Independently updated page elements, and the diff between two renderings.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher as _};

use serde::Serialize;

use super::html::Html;

/// A rendered HTML element that the browser can replace by its unique ID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Part {
    id: String,
    html: Html,
    /// The part is sent to the browser whenever this changes.
    fingerprint: u64,
}

impl Part {
    /// `html` must be a single element with this ID.
    pub(crate) fn new(id: String, html: Html) -> Self {
        Self { id, fingerprint: hash(&html), html }
    }

    /// Creates a part that contains a [`List`]. It is only sent when `frame`, the markup around the
    /// list, changes.
    pub(crate) fn around(id: String, html: Html, frame: &Html) -> Self {
        Self { id, fingerprint: hash(frame), html }
    }
}

/// The children of a container element.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct List {
    /// ID of the container element.
    id: &'static str,
    parts: Vec<Part>,
}

impl List {
    pub(crate) fn new(id: &'static str, parts: impl IntoIterator<Item = Part>) -> Self {
        Self { id, parts: parts.into_iter().collect() }
    }

    pub(crate) fn id(&self) -> &'static str {
        self.id
    }

    pub(crate) fn html(&self) -> Html {
        self.parts.iter().map(|part| part.html.clone()).collect()
    }
}

/// The changes that a browser must apply to its page.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Patch<'a> {
    /// HTML of new and changed elements, by ID.
    parts: BTreeMap<&'a str, &'a str>,
    /// The new child order of each list whose order changed, by list ID.
    lists: BTreeMap<&'static str, Vec<&'a str>>,
}

impl Patch<'_> {
    pub(crate) fn is_empty(&self) -> bool {
        self.parts.is_empty() && self.lists.is_empty()
    }
}

/// Hashes of the content that a browser currently shows, used to compute patches.
#[derive(Debug, Default)]
pub(crate) struct Shown {
    parts: BTreeMap<String, u64>,
    lists: BTreeMap<&'static str, u64>,
}

pub(crate) fn hash(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

impl Shown {
    /// Returns the patch from the previous rendering to `lists`, and records `lists` as shown.
    pub(crate) fn diff<'a>(&mut self, lists: &'a [List]) -> Patch<'a> {
        let mut patch = Patch::default();
        let mut parts = BTreeMap::new();
        for list in lists {
            let order: Vec<&str> = list.parts.iter().map(|part| part.id.as_str()).collect();
            let order_changed = self.lists.insert(list.id, hash(&order)) != Some(hash(&order));
            if order_changed {
                patch.lists.insert(list.id, order);
            }
            for part in &list.parts {
                if self.parts.get(&part.id) != Some(&part.fingerprint) {
                    patch.parts.insert(&part.id, part.html.as_str());
                }
                parts.insert(part.id.clone(), part.fingerprint);
            }
        }
        self.parts = parts;
        patch
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn list(texts: &[(u8, u8)]) -> List {
        let mut known = std::collections::BTreeSet::new();
        let parts = texts.iter().filter(|(id, _)| known.insert(*id));
        let part = |(id, text): &(u8, u8)| Part::new(format!("p{id}"), text.to_string().into());
        List { id: "list", parts: parts.map(part).collect() }
    }

    proptest! {
        /// A simulated browser that applies each patch must end up with the full rendering.
        #[test]
        fn applying_patches_reproduces_each_rendering(
            all in prop::collection::vec(prop::collection::vec((0u8..12, 0u8..4), 0..12), 1..6),
        ) {
            let mut shown = Shown::default();
            let (mut known, mut order): (BTreeMap<String, String>, Vec<String>) = Default::default();
            for texts in all {
                let lists = [list(&texts)];
                let patch = shown.diff(&lists);
                known.extend(patch.parts.iter().map(|(id, html)| ((*id).to_owned(), (*html).to_owned())));
                if let Some(now) = patch.lists.get("list") {
                    order = now.iter().map(|id| (*id).to_owned()).collect();
                    known.retain(|id, _| order.contains(id));
                }
                let html: String = order.iter().map(|id| known[id].as_str()).collect();
                prop_assert_eq!(html, lists[0].html().to_string());
                prop_assert!(shown.diff(&lists).is_empty());
            }
        }
    }
}
