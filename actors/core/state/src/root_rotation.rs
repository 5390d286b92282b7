//! Root CA rotation: its next step, the nodes it waits for, and when it starts automatically.
//!
//! Each step is committed, so a rotation survives leader changes. Any two nodes trust each other
//! throughout:
//!
//! 1. Every node gets a certificate from the new root and trusts both roots. Nodes that do not have
//!    the new root yet verify peers through its cross-signed certificate.
//! 2. Once all nodes have done so, the new root replaces the old one and the join tokens change.
//! 3. Every node drops the old root, which completes the rotation.

use std::sync::Arc;
use std::time::Duration;

use shoal_faults::{Bug, is_injected};
use shoal_model::labels::ROTATE_CA;
use shoal_model::{Node, RotationStage, Timestamp};

use crate::store::{State, Write};

/// Delay from a manager's demotion or removal to the automatic rotation, so that one rotation also
/// covers managers that leave shortly afterwards.
const ROTATION_DELAY: Duration = Duration::from_secs(10 * 60);
/// Minimum time from the start of one rotation to the next automatic one.
const ROTATION_COOLDOWN: Duration = Duration::from_secs(3600);

/// Returns the write that advances the rotation, or `None` if it cannot advance yet.
#[must_use]
pub fn next_step(state: &State) -> Option<Write> {
    let rotation = state.root_rotation()?;
    let is_early = state.nodes_behind().len() > 0;
    match (rotation.stage(), &rotation.next) {
        (RotationStage::Reissuing, Some(next)) if !is_early || is_injected(Bug::RootReplacedEarly) => {
            Some(Write::RootReplace(next.digest))
        }
        (RotationStage::DroppingOldRoots, _) if !is_early => Some(Write::RootRotationEnd),
        _ => None,
    }
}

/// Returns the nodes that the current rotation is waiting for.
pub fn awaited(state: &State) -> impl Iterator<Item = &Arc<Node>> {
    let runs = state.root_rotation().is_some_and(|rotation| rotation.stage() != RotationStage::Finished);
    state.nodes_behind().filter(move |_| runs).filter_map(|id| state.node(id))
}

/// Returns whether an automatic rotation should start now.
#[must_use]
pub fn is_due(state: &State, now: Timestamp) -> bool {
    let is_automatic =
        state.cluster().is_some_and(|cluster| ROTATE_CA.stored_or_default(&cluster.spec.labels));
    let Some(exposed) = state.root_key_exposed().filter(|_| is_automatic) else {
        return false;
    };
    let rests = state.root_rotation().is_some_and(|rotation| {
        rotation.stage() != RotationStage::Finished
            || rotation.started_at.pending_until(ROTATION_COOLDOWN, now).is_some()
    });
    !rests && exposed.pending_until(ROTATION_DELAY, now).is_none()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;
    use shoal_model::{Cluster, NodeId, NodeTrust, RootDigest};

    use super::*;
    use crate::store::Command;
    use crate::testkit::{root_change, state_with_root};

    fn join(state: &mut State, id: u128) {
        let node = Node { id: NodeId::from_u128(id), ..Node::default() };
        apply(state, Write::NodeCreate(Box::new(node)));
    }

    fn apply(state: &mut State, write: Write) {
        apply_at(state, write, Timestamp(0));
    }

    fn apply_at(state: &mut State, write: Write, at: Timestamp) {
        let index = state.applied() + 1;
        state.apply(index, 1, Command { at, writes: vec![write], ..Command::default() }).unwrap();
    }

    #[test]
    fn ca_rotation_advances_only_after_all_nodes_complete_current_stage() {
        let mut state = state_with_root(2);
        assert_eq!((next_step(&state), awaited(&state).count()), (None, 0));
        apply(&mut state, root_change(1, Some(2)));
        assert_eq!((next_step(&state), awaited(&state).count()), (None, 2));
        let early = state.clone();
        apply(&mut state, Write::RootReplace([2; 32]));
        assert_eq!(
            state.cluster(),
            early.cluster(),
            "expected the root CA to stay unchanged while nodes lag behind"
        );
        for stage in [RotationStage::Reissuing, RotationStage::DroppingOldRoots] {
            let wanted = state.root_rotation().unwrap().wanted();
            assert_eq!(state.root_rotation().unwrap().stage(), stage);
            for id in [1, 2] {
                assert_eq!(next_step(&state), None);
                apply(&mut state, Write::NodeTrust(NodeId::from_u128(id), wanted.clone()));
            }
            let version = state.cluster().unwrap().meta.spec_version;
            let step = next_step(&state).unwrap();
            apply(&mut state, step);
            let cluster = state.cluster().unwrap();
            assert_eq!((cluster.tokens.worker.as_str(), &cluster.root_ca.cert_der[..]), ("2", &[2][..]));
            assert_eq!(cluster.meta.spec_version > version, stage == RotationStage::Reissuing);
        }
        assert_eq!(state.root_rotation().unwrap().stage(), RotationStage::Finished);
        assert_eq!((next_step(&state), awaited(&state).count()), (None, 0));
        let kept = State::from_records(state.records()).unwrap();
        assert_eq!(kept.root_rotation(), state.root_rotation());
    }

    #[test]
    fn automatic_ca_rotations_are_batched_and_at_least_an_hour_apart() {
        let mut state = state_with_root(5);
        let mut cluster = Cluster::clone(state.cluster().unwrap());
        cluster.spec.labels.insert(ROTATE_CA.key.into(), "auto".into());
        apply(&mut state, Write::Cluster(Box::new(cluster)));
        let minute = |minutes: u64| Timestamp(minutes * 60_000);
        assert!(!is_due(&state, minute(100)));
        for left in [100, 105] {
            apply_at(&mut state, Write::RootKeyExposed, minute(left));
        }
        assert!(!is_due(&state, minute(109)) && is_due(&state, minute(110)));
        apply_at(&mut state, root_change(1, Some(2)), minute(110));
        assert_eq!(state.root_key_exposed(), None);
        apply_at(&mut state, Write::RootKeyExposed, minute(111));
        assert!(!is_due(&state, minute(300)), "expected no second rotation while the first is in progress");
        for _ in 0..2 {
            let wanted = state.root_rotation().unwrap().wanted();
            for node in state.nodes_behind().collect::<Vec<_>>() {
                apply(&mut state, Write::NodeTrust(node, wanted.clone()));
            }
            let step = next_step(&state).unwrap();
            apply(&mut state, step);
        }
        assert!(!is_due(&state, minute(169)) && is_due(&state, minute(170)));
    }

    /// A node's stored certificate and trusted roots.
    #[derive(Debug, Clone, PartialEq)]
    struct NodeCerts {
        trust: NodeTrust,
        /// The root that cross-signed the certificate's issuer, for peers that do not trust the
        /// issuer yet.
        cross_signed_by: Option<RootDigest>,
    }

    /// Returns the certificate and roots that a manager would issue now.
    fn signed(state: &State) -> NodeCerts {
        match state.root_rotation() {
            Some(rotation) => {
                let cross_signed_by = rotation.next.as_ref().map(|_| rotation.present);
                NodeCerts { trust: rotation.wanted(), cross_signed_by }
            }
            None => NodeCerts { trust: NodeTrust::of([1; 32]), cross_signed_by: None },
        }
    }

    fn verifies(one: &NodeCerts, other: &NodeCerts) -> bool {
        let trusts = |root: &RootDigest| one.trust.roots.contains(root);
        trusts(&other.trust.issuer) || other.cross_signed_by.as_ref().is_some_and(trusts)
    }

    #[derive(Debug, Clone)]
    enum Op {
        Rotate(u8),
        Cancel,
        /// A node renews its certificate.
        Renew(u8),
        /// A node reports its trust state, possibly long after renewing.
        Report(u8),
        Join,
        Remove(u8),
        /// The leader takes the next step, if there is one.
        Step,
    }

    fn apply_op() -> impl Strategy<Value = Op> {
        prop_oneof![
            1 => (2u8..250).prop_map(Op::Rotate),
            1 => Just(Op::Cancel),
            8 => any::<u8>().prop_map(Op::Renew),
            8 => any::<u8>().prop_map(Op::Report),
            1 => Just(Op::Join),
            1 => any::<u8>().prop_map(Op::Remove),
            6 => Just(Op::Step),
        ]
    }

    proptest! {
        #[test]
        fn nodes_trust_each_other_throughout_ca_rotation_and_end_with_one_root(
            history in prop::collection::vec(apply_op(), 0..200)
        ) {
            let mut state = state_with_root(4);
            let mut has: BTreeMap<NodeId, NodeCerts> = state.nodes().map(|node| (node.id, signed(&state))).collect();
            let mut joined = 4;
            let nth = |has: &BTreeMap<NodeId, NodeCerts>, at: u8| has.keys().nth(usize::from(at) % has.len()).copied();
            for event in history {
                let present = state.root_rotation().map_or(1, |rotation| rotation.present[0]);
                match event {
                    Op::Rotate(to) if to != present => apply(&mut state, root_change(present, Some(to))),
                    Op::Rotate(_) => {}
                    Op::Cancel => apply(&mut state, root_change(present, None)),
                    Op::Renew(at) => drop(nth(&has, at).map(|node| has.insert(node, signed(&state)))),
                    Op::Report(at) => {
                        let node = nth(&has, at).unwrap();
                        apply(&mut state, Write::NodeTrust(node, has[&node].trust.clone()));
                    }
                    Op::Join => {
                        joined += 1;
                        join(&mut state, joined);
                        has.insert(NodeId::from_u128(joined), signed(&state));
                    }
                    Op::Remove(at) if has.len() > 1 => {
                        let node = nth(&has, at).unwrap();
                        has.remove(&node);
                        apply(&mut state, Write::NodeRemove(node));
                    }
                    Op::Remove(_) => {}
                    Op::Step => {
                        if let Some(step) = next_step(&state) {
                            apply(&mut state, step);
                        }
                    }
                }
                for (one, other) in has.values().flat_map(|one| has.values().map(move |other| (one, other))) {
                    prop_assert!(
                        verifies(one, other),
                        "expected all nodes to trust each other, but {one:?} rejects {other:?}"
                    );
                }
            }
            // Renew the certificates of the lagging nodes and advance the rotation until it
            // completes.
            for _ in 0..3 {
                for node in state.nodes_behind().collect::<Vec<_>>() {
                    has.insert(node, signed(&state));
                    apply(&mut state, Write::NodeTrust(node, has[&node].trust.clone()));
                }
                if let Some(step) = next_step(&state) {
                    apply(&mut state, step);
                }
            }
            if let Some(rotation) = state.root_rotation() {
                prop_assert_eq!(rotation.stage(), RotationStage::Finished);
                for has in has.values() {
                    prop_assert_eq!(&has.trust, &NodeTrust::of(rotation.present));
                }
            }
        }
    }
}
