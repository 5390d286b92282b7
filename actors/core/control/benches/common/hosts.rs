//! Benchmark nodes with identical resources, spread over five zones.

use std::collections::BTreeMap;

use shoal_model::{Node, NodeDescription, NodeId, NodeState, NodeStatus, Platform, Resources};

/// Returns a random-looking ID that is deterministic for a given `kind` and `number`.
pub(crate) fn pseudo_random_id(kind: u64, number: u64) -> u128 {
    let mut z = (kind << 40 | number).wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    u128::from(z ^ (z >> 31)) << 64 | u128::from(number)
}

pub(crate) fn node_id(number: u64) -> NodeId {
    NodeId::from_u128(pseudo_random_id(1, number))
}

pub(crate) fn node(number: u64) -> Node {
    let mut node = Node { id: node_id(number), ..Node::default() };
    node.status = NodeStatus { state: NodeState::Ready, ..NodeStatus::default() };
    node.spec.labels = BTreeMap::from([
        ("zone".to_owned(), format!("zone-{}", number % 5)),
        ("rack".to_owned(), format!("rack-{}", number % 50)),
        ("disk".to_owned(), (if number.is_multiple_of(3) { "hdd" } else { "ssd" }).to_owned()),
    ]);
    node.description = Some(NodeDescription {
        hostname: format!("host-{number}"),
        platform: Platform { os: "linux".into(), architecture: "x86_64".into() },
        resources: Resources { nano_cpus: 64_000_000_000, memory_bytes: 256 << 30, ..Resources::default() },
        ..NodeDescription::default()
    });
    node
}
