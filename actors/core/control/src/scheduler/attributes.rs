//! Cached bitmasks of the nodes that satisfy each constraint or platform list in use. The masks are
//! updated per node, so filtering all nodes is a bitwise AND.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use shoal_model::constraint::{Attribute, Constraint, normalize_arch};
use shoal_model::{Node, Platform};

use super::bits::Bits;

/// Maximum number of cached masks. The cache is cleared when full and refilled on demand.
const MASKS_MAX: usize = 1024;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Key {
    Constraint(Attribute, bool, String),
    Platforms(Vec<(String, String)>),
}

#[derive(Debug, Clone)]
enum Predicate {
    Constraint(Constraint),
    Platforms(Vec<Platform>),
}

impl Predicate {
    fn holds(&self, node: &Node) -> bool {
        match self {
            Self::Constraint(constraint) => constraint.matches(node),
            Self::Platforms(platforms) => platform_fits(platforms, node),
        }
    }
}

/// Cache of node masks, keyed by constraint or platform list.
#[derive(Debug, Clone, Default)]
pub(super) struct Masks {
    masks: BTreeMap<Key, (Predicate, Bits)>,
}

impl Masks {
    /// Updates all masks for a node that was added, changed or removed (`None`).
    pub(super) fn update(&mut self, slot: u32, node: Option<&Node>) {
        for (predicate, bits) in self.masks.values_mut() {
            bits.set(slot, node.is_some_and(|node| predicate.holds(node)));
        }
    }

    /// Returns the nodes that satisfy the constraint.
    pub(super) fn constraint(&mut self, nodes: &[Option<Arc<Node>>], constraint: &Constraint) -> &Bits {
        let key = Key::Constraint(constraint.attribute.clone(), constraint.equal, constraint.value.clone());
        self.mask(nodes, key, || Predicate::Constraint(constraint.clone()))
    }

    /// Returns the nodes that match any of the platforms.
    pub(super) fn platforms(&mut self, nodes: &[Option<Arc<Node>>], platforms: &[Platform]) -> &Bits {
        let key = Key::Platforms(platforms.iter().map(|p| (p.os.clone(), p.architecture.clone())).collect());
        self.mask(nodes, key, || Predicate::Platforms(platforms.to_vec()))
    }

    fn mask(
        &mut self,
        nodes: &[Option<Arc<Node>>],
        key: Key,
        predicate: impl FnOnce() -> Predicate,
    ) -> &Bits {
        if self.masks.len() >= MASKS_MAX && !self.masks.contains_key(&key) {
            self.masks.clear();
        }
        let (_, bits) = self.masks.entry(key).or_insert_with(|| {
            let predicate = predicate();
            let mut bits = Bits::default();
            bits.grow(nodes.len());
            for (slot, node) in (0u32..).zip(nodes) {
                if node.as_ref().is_some_and(|node| predicate.holds(node)) {
                    bits.set(slot, true);
                }
            }
            (predicate, bits)
        });
        bits
    }
}

/// Returns whether the node matches any of the platforms. An empty list or field matches all.
pub(super) fn platform_fits(platforms: &[Platform], node: &Node) -> bool {
    let (os, arch) = platform_of(node);
    let same = |wanted: &str, actual: &str| wanted.is_empty() || wanted.eq_ignore_ascii_case(actual);
    platforms.is_empty()
        || platforms.iter().any(|wanted| {
            same(&wanted.os, os) && same(normalize_arch(&wanted.architecture), normalize_arch(arch))
        })
}

/// Returns the node's operating system and architecture, which are empty until the node has first
/// connected.
pub(super) fn platform_of(node: &Node) -> (&str, &str) {
    node.description.as_ref().map_or(("", ""), |d| (d.platform.os.as_str(), d.platform.architecture.as_str()))
}

/// Returns the node's value for a spread attribute, or `None` if it has none.
pub(super) fn value_of(attribute: &Attribute, node: &Node) -> Option<String> {
    let description = node.description.as_ref();
    match attribute {
        Attribute::NodeId => Some(node.id.to_string()),
        Attribute::Hostname => description.map(|d| d.hostname.clone()),
        Attribute::Role => Some(node.role.to_string()),
        Attribute::Ip => {
            description.and_then(|d| d.addr.parse::<SocketAddr>().ok()).map(|addr| addr.ip().to_string())
        }
        Attribute::PlatformOs => description.map(|d| d.platform.os.clone()),
        Attribute::PlatformArch => description.map(|d| normalize_arch(&d.platform.architecture).to_owned()),
        Attribute::NodeLabel(key) => node.spec.labels.get(key).cloned(),
        Attribute::EngineLabel(key) => description.and_then(|d| d.engine.labels.get(key)).cloned(),
    }
}
