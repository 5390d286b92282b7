//! Tests each validation rule, and that chitchat survives any message that passes validation.

use std::collections::HashSet;
use std::time::Duration;

use chitchat::{
    Chitchat, ChitchatId, ChitchatMessage, DeletionStatus, Deserializable as _, Serializable as _,
    VersionedValue,
};
use proptest::prelude::*;
use shoal_model::NodeId;
use tokio::sync::watch;

use super::check::{DIGEST_BYTES_MAX, INCARNATIONS_MAX, Rejection, Rules, take};
use super::harness::{CLUSTER, Harness, REMOVED, config, incarnation, is_signed, own};
use super::message::{DeltaEntry, Kind, MESSAGE_BYTES_MAX, Received, write};
use super::messages::{ack, bad_cluster, delta, entry, id, key, max_version, node, syn, syn_ack};
use super::neighbours::NEIGHBOURS_MAX;

/// Returns the state of a node that knows itself and incarnation 1 of node 2, at entry version 2.
fn chitchat() -> Chitchat {
    let mut chitchat =
        Chitchat::with_chitchat_id_and_seeds(config(), watch::channel(HashSet::new()).1, Vec::new());
    add_member(&mut chitchat, incarnation(2, 1), 2);
    chitchat
}

fn add_member(chitchat: &mut Chitchat, id: ChitchatId, version: u64) {
    let value = VersionedValue { value: "worker signed".into(), version, status: DeletionStatus::Set };
    chitchat.reset_node_state_if_update(&id, [("entry".to_owned(), value)].into_iter(), version, 0);
}

fn bytes(node: u128, number: u64) -> Vec<u8> {
    incarnation(node, number).serialize_to_vec()
}

/// Encodes a `Syn` whose digest lists these incarnations, each at version 3.
fn digest(ids: &[(u128, u64)]) -> Vec<u8> {
    let entries: Vec<_> = ids.iter().map(|(node, number)| entry(&bytes(*node, *number), 7, 3)).collect();
    syn(&CLUSTER.to_string(), &entries)
}

/// Encodes the delta operations for an entry of the (node, incarnation) `of`.
fn entry_ops(of: (u128, u64), text: &str, version: u64) -> Vec<u8> {
    [node(&bytes(of.0, of.1), 0, 0), key("entry", text, version, 0)].concat()
}

/// Processes `message` as if it came from node 9.
fn receive(
    chitchat: &mut Chitchat,
    message: &[u8],
) -> Result<(Option<ChitchatMessage>, Option<Rejection>), Rejection> {
    let received = Received::read(message, &CLUSTER.to_string())?;
    let rules = Rules { is_removed: &|node| node == REMOVED, is_genuine: &is_signed };
    Ok(take(&received, NodeId::from_u128(9), chitchat, &rules))
}

/// Returns (node, incarnation, version) for everything that chitchat knows.
fn known(chitchat: &Chitchat) -> Vec<(u128, u64, u64)> {
    let known = chitchat.node_states().iter();
    let known = known.map(|(id, state)| {
        (id.node_id.parse::<NodeId>().unwrap().as_u128(), id.generation_id, state.max_version())
    });
    known.collect()
}

/// Delivers a delta with the entries in `announced`. Asserts that the rejection reason is `rejected`, and
/// that the other known nodes then equal `after`.
#[track_caller]
fn leaves(
    chitchat: &mut Chitchat,
    announced: &[Vec<u8>],
    after: &[(u128, u64, u64)],
    rejected: Option<Rejection>,
) {
    assert_eq!(receive(chitchat, &ack(&delta(announced))).unwrap(), (None, rejected));
    assert_eq!(known(chitchat)[1..], *after);
}

#[test]
fn malformed_and_foreign_messages_are_rejected() {
    let other_protocol = [&[0], &digest(&[])[1..]].concat();
    let of_two = |operations: &[Vec<u8>]| ack(&delta(&[&[node(&bytes(2, 1), 0, 0)], operations].concat()));
    let long = "x".repeat(5_000);
    let cases = [
        (Vec::new(), Rejection::Malformed),
        (other_protocol, Rejection::Malformed),
        (digest(&[(2, 1)])[..60].to_vec(), Rejection::Malformed),
        (ack(&delta(&[node(&id("node-2", 1, 1), 0, 0)])), Rejection::Malformed),
        (syn("another", &[]), Rejection::OtherCluster),
        (bad_cluster(), Rejection::OtherCluster),
        (of_two(&[key("entry", "", u64::MAX, 0)]), Rejection::Malformed),
        (of_two(&[key("entry", "", 0, 0)]), Rejection::Malformed),
        (of_two(&[key("entry", "", 3, 1)]), Rejection::Malformed),
        (of_two(&[key("entry", &long, 3, 0)]), Rejection::Malformed),
        (of_two(&[key("role", "worker signed", 3, 0)]), Rejection::Malformed),
        (of_two(&[key("entry", "", 3, 0), key("entry", "", 4, 0)]), Rejection::Malformed),
        (of_two(&[max_version(15)]), Rejection::Malformed),
        (ack(&delta(&[key("entry", "", 3, 0)])), Rejection::Malformed),
    ];
    for (message, rejection) in cases {
        assert_eq!(receive(&mut chitchat(), &message).unwrap_err(), rejection, "{message:?}");
    }
}

#[test]
fn entry_is_accepted_only_if_signed() {
    let mut chitchat = chitchat();
    let announced = [entry_ops((2, 1), "worker signed", 5), entry_ops((3, 4), "worker signed", 1)];
    leaves(&mut chitchat, &announced, &[(2, 1, 5), (3, 4, 1)], None);
    let forged = [entry_ops((2, 1), "worker", 9), entry_ops((4, 1), "manager", 1)];
    leaves(&mut chitchat, &forged, &[(2, 1, 5), (3, 4, 1)], Some(Rejection::Forged));
    // A header without an entry and already known versions are ignored without an error.
    let old =
        [node(&bytes(7, 1), 0, 0), entry_ops((2, 1), "worker", 5), entry_ops((2, 1), "worker signed", 4)];
    leaves(&mut chitchat, &old, &[(2, 1, 5), (3, 4, 1)], None);
}

#[test]
fn verification_stops_after_four_forged_entries() {
    let counted = std::sync::atomic::AtomicUsize::new(0);
    let forged: Vec<_> = (100..900).map(|number| entry_ops((number, 1), "worker", 1)).collect();
    let received = Received::read(&ack(&delta(&forged)), &CLUSTER.to_string()).unwrap();
    let is_genuine = |_: &DeltaEntry, _: Option<&str>| {
        counted.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        false
    };
    let rules = Rules { is_removed: &|_| false, is_genuine: &is_genuine };
    take(&received, NodeId::from_u128(9), &mut chitchat(), &rules);
    assert_eq!(counted.into_inner(), 4, "verification should stop after four forged entries");
}

#[test]
fn peers_cannot_change_local_nodes_entry_or_incarnation() {
    let mut chitchat = chitchat();
    chitchat.self_node_state().set("entry", "worker signed");
    let known = [(2, 1, 2)];
    leaves(&mut chitchat, &[entry_ops((1, 5), "worker signed", 2)], &known, Some(Rejection::OwnEntry));
    // Neither case is an error: a reordered message can contain the node's own current entry, and
    // peers still remember its previous incarnation.
    leaves(&mut chitchat, &[entry_ops((1, 5), "worker signed", 1)], &known, None);
    leaves(&mut chitchat, &[entry_ops((1, 4), "worker signed", 9)], &known, None);
}

#[test]
fn only_newest_incarnation_is_accepted() {
    let mut chitchat = chitchat();
    let announced =
        [(2, 0), (2, 2), (2, 1), (3, 2), (3, 1), (8, 1)].map(|of| entry_ops(of, "worker signed", 3));
    // The previous incarnation of node 2 stays until it expires.
    leaves(&mut chitchat, &announced, &[(2, 1, 2), (2, 2, 3), (3, 2, 3)], None);
}

#[test]
fn incarnations_per_node_are_limited() {
    let mut chitchat = chitchat();
    let last = INCARNATIONS_MAX as u64;
    (2..=last).for_each(|number| add_member(&mut chitchat, incarnation(2, number), 1));
    let announced = [entry_ops((2, last + 1), "worker signed", 1), entry_ops((3, 1), "worker signed", 1)];
    let (_, rejected) = receive(&mut chitchat, &ack(&delta(&announced))).unwrap();
    assert_eq!(rejected, Some(Rejection::Restarts));
    let known = known(&chitchat);
    assert_eq!((known.len(), known.last()), (INCARNATIONS_MAX + 2, Some(&(3, 1, 1))));
}

#[test]
fn new_manager_is_rejected_when_digest_is_full() {
    let mut chitchat = chitchat();
    let most = (DIGEST_BYTES_MAX - 2) / entry(&bytes(2, 1), 0, 0).len();
    // Two entries exist already: this node and node 2.
    (100..).take(most - 2).for_each(|number| add_member(&mut chitchat, incarnation(number, 1), 1));
    let one_more = ack(&delta(&[entry_ops((3, 1), "manager signed", 1)]));
    assert_eq!(receive(&mut chitchat, &one_more).unwrap(), (None, Some(Rejection::Full)));
    assert_eq!(most, 930, "the digest capacity should match the documented limit");
}

/// Builds the sanitized `Syn` for a digest of (node, incarnation, heartbeat, version) entries.
fn syn_message(digest: &[(u128, u64, u64, u64)]) -> ChitchatMessage {
    let ids: Vec<_> = digest.iter().map(|(node, number, ..)| incarnation(*node, *number)).collect();
    let entries = ids.iter().zip(digest).map(|(id, (_, _, heartbeat, version))| (id, *heartbeat, *version));
    let entries: Vec<_> = entries.collect();
    ChitchatMessage::deserialize(&mut &write(Kind::Syn, &CLUSTER.to_string(), &entries)[..]).unwrap()
}

#[test]
fn digest_cannot_add_members_or_forge_heartbeats() {
    let mut chitchat = chitchat();
    let (message, rejected) = receive(&mut chitchat, &digest(&[(2, 1), (2, 2), (3, 1), (8, 1)])).unwrap();
    // The heartbeat is the locally known version, regardless of what the sender claims.
    assert_eq!((message, rejected), (Some(syn_message(&[(2, 1, 2, 3)])), None));
    assert_eq!(known(&chitchat).len(), 2);
}

#[test]
fn syn_ack_delta_is_applied_before_digest() {
    let mut chitchat = chitchat();
    let announced = delta(&[entry_ops((3, 1), "worker signed", 6)]);
    let response = syn_ack(&[entry(&bytes(3, 1), 99, 6), entry(&bytes(4, 1), 99, 1)], &announced);
    let (message, rejected) = receive(&mut chitchat, &response).unwrap();
    let id = incarnation(3, 1);
    let expected = write(Kind::SynAck, &CLUSTER.to_string(), &[(&id, 6, 6)]);
    assert_eq!(message, ChitchatMessage::deserialize(&mut &expected[..]).ok());
    assert_eq!((rejected, known(&chitchat).len()), (None, 3));
}

#[test]
fn large_cluster_exchanges_only_neighbors_and_managers() {
    let mut chitchat = chitchat();
    let crowd = |role: &str, from: u128, to: u128| {
        (from..to).map(|number| entry_ops((number, 1), &format!("{role} signed"), 1)).collect::<Vec<_>>()
    };
    for part in crowd("worker", 100, 2_000).chunks(500) {
        assert_eq!(receive(&mut chitchat, &ack(&delta(part))).unwrap().1, None);
    }
    // Early entries are displaced by nearer ones, but remain until they expire.
    let workers = known(&chitchat).len();
    assert!((NEIGHBOURS_MAX..6 * NEIGHBOURS_MAX).contains(&workers), "{workers}");
    receive(&mut chitchat, &ack(&delta(&crowd("manager", 5_000, 5_010)))).unwrap();
    assert_eq!(known(&chitchat).len(), workers + 10, "all 10 managers should be added");
    // A sender with a full neighborhood is sent the managers but few other nodes.
    let theirs: Vec<_> = (10_000..10_000 + 20 * NEIGHBOURS_MAX as u128).map(|number| (number, 1)).collect();
    let (message, _) = receive(&mut chitchat, &digest(&theirs)).unwrap();
    let syn_message = format!("{:?}", message.unwrap());
    let has = |number| syn_message.contains(&format!("{:?}", incarnation(number, 1)));
    let kept: Vec<u128> = known(&chitchat).iter().map(|(number, ..)| *number).collect();
    let withheld = kept.iter().filter(|number| has(**number)).count();
    assert!(withheld > workers * 3 / 4, "most workers should be withheld, got {withheld} of {workers}");
    assert!((5_000..5_010).all(|number| !has(number)), "managers should not be withheld");
}

/// Performs 20 rolling restarts of 500 hosts, seven of which are managers.
#[tokio::test(start_paused = true)]
async fn old_incarnations_expire_during_many_restarts() {
    const RESTARTS: u64 = 20;
    let (hosts, managers) = (100..600, 100..107);
    let mut trial = Harness::start().await;
    for number in 1..=RESTARTS {
        for part in hosts.clone().collect::<Vec<u128>>().chunks(25) {
            let role = |host| if managers.contains(host) { "manager signed" } else { "worker signed" };
            let announced: Vec<_> =
                part.iter().map(|host| entry_ops((*host, number), role(host), 1)).collect();
            trial.send(ack(&delta(&announced))).await;
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    }
    trial.assert_alive().await;
    let known = known(&*trial.handle.chitchat().lock().await);
    let last: Vec<_> = known.iter().filter(|(.., number, _)| *number == RESTARTS).map(|of| of.0).collect();
    assert!(
        managers.clone().all(|manager| last.contains(&manager)),
        "all managers should be known: {known:?}"
    );
    assert!(last.len() >= NEIGHBOURS_MAX && known.len() < 4 * NEIGHBOURS_MAX, "{known:?}");
}

/// Encodes `bytes` as a compressed delta block.
fn compressed(bytes: &[u8]) -> Vec<u8> {
    let block = zstd::bulk::compress(bytes, 0).unwrap();
    [&[1][..], &(block.len() as u16).to_le_bytes(), &block].concat()
}

#[test]
fn delta_decompression_is_limited() {
    let long = "x".repeat(4_000);
    let groups: Vec<u128> = (0..100).collect();
    let blocks = groups.iter().map(|group| {
        let announced = (0..15).map(|number| entry_ops((100 + group * 15 + number, 1), &long, 1));
        compressed(&announced.collect::<Vec<_>>().concat())
    });
    let all = ack(&[blocks.collect::<Vec<_>>().concat(), vec![0]].concat());
    assert!(all.len() < MESSAGE_BYTES_MAX);
    let announced = Received::read(&all, &CLUSTER.to_string()).unwrap().announced;
    assert_eq!(announced.len(), 270, "decompression should stop just past 1 MiB");
}

#[derive(Debug, Clone)]
enum Step {
    Message(Vec<u8>),
    Wait(u64),
    /// Announces a range of managers, given as (first node number, count).
    Crowd(u128, u128),
}

/// Generates an incarnation ID, usually of a node that is already known.
fn arb_id() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        20 => (2u128..5).prop_map(|node| bytes(node, 1)),
        5 => Just(own().serialize_to_vec()),
        5 => (1u128..9, 0u64..8).prop_map(|(node, number)| bytes(node, number)),
        1 => (1u128..9).prop_map(|node| bytes(node, u64::MAX)),
        1 => ".{0,30}".prop_map(|text| id(&text, 1, 1)),
    ]
}

fn arb_version() -> impl Strategy<Value = u64> {
    prop_oneof![20 => 0u64..12, 1 => Just(u64::MAX), 1 => Just(u64::MAX - 1), 1 => any::<u64>()]
}

fn arb_key() -> impl Strategy<Value = (String, String)> {
    let name = prop_oneof![30 => "entry", 1 => ".{0,3}"];
    let value = prop_oneof![
        20 => "(worker|manager) signed".boxed(),
        2 => "(worker|manager)?.{0,3}".boxed(),
        1 => (0usize..65_000).prop_map(|len| "x".repeat(len)).boxed()
    ];
    (name, value)
}

/// Generates the delta operations for one node, occasionally followed by an arbitrary operation.
fn arb_node() -> impl Strategy<Value = Vec<Vec<u8>>> {
    let keys = prop_oneof![1 => Just(0usize), 9 => Just(1), 1 => Just(2)]
        .prop_flat_map(|count| prop::collection::vec((1u64..4, arb_key()), count));
    let more = prop_oneof![9 => Just(None), 1 => arb_operation().prop_map(Some)];
    (arb_id(), prop_oneof![4 => Just(0), 1 => 0u64..12], keys, more).prop_map(|(id, from, keys, more)| {
        let mut version = from;
        let keys = keys.into_iter().map(|(further, (name, value))| {
            version += further;
            key(&name, &value, version, 0)
        });
        [node(&id, 0, from)].into_iter().chain(keys).chain(more).collect()
    })
}

fn arb_operation() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        (arb_id(), arb_version(), arb_version()).prop_map(|(id, last_gc_version, from)| node(
            &id,
            last_gc_version,
            from
        )),
        (arb_key(), arb_version(), 0u8..4)
            .prop_map(|((name, value), version, status)| key(&name, &value, version, status)),
        arb_version().prop_map(max_version),
    ]
}

fn arb_delta() -> impl Strategy<Value = Vec<u8>> {
    (prop::collection::vec(arb_node(), 0..4), any::<bool>()).prop_map(|(nodes, plain)| {
        let operations = nodes.concat();
        let bytes = operations.concat();
        if plain || bytes.len() > 60_000 {
            delta(&operations)
        } else {
            [compressed(&bytes), vec![0]].concat()
        }
    })
}

fn arb_message() -> impl Strategy<Value = Vec<u8>> {
    let entries = || {
        let entry = (arb_id(), arb_version(), arb_version())
            .prop_map(|(id, heartbeat, max_version)| entry(&id, heartbeat, max_version));
        prop::collection::vec(entry, 0..6)
    };
    prop_oneof![
        4 => entries().prop_map(|entries| syn(&CLUSTER.to_string(), &entries)),
        4 => (entries(), arb_delta()).prop_map(|(entries, delta)| syn_ack(&entries, &delta)),
        4 => arb_delta().prop_map(|delta| ack(&delta)),
        1 => Just(bad_cluster()),
    ]
}

fn arb_step() -> impl Strategy<Value = Step> {
    let corrupted = (arb_message(), prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..4))
        .prop_map(|(mut message, spots)| {
            spots.into_iter().for_each(|(at, byte)| *at.get_mut(&mut message) = byte);
            message
        });
    prop_oneof![
        12 => arb_message().prop_map(Step::Message),
        6 => corrupted.prop_map(Step::Message),
        3 => (0u64..25_000).prop_map(Step::Wait),
        1 => (100u128..1_500, 0u128..900).prop_map(|(from, count)| Step::Crowd(from, count)),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn arbitrary_messages_do_not_crash_chitchat(steps in prop::collection::vec(arb_step(), 1..40)) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        runtime.unwrap().block_on(async {
            let mut trial = Harness::start().await;
            trial.send(ack(&delta(&[2, 3, 4].map(|number| entry_ops((number, 1), "worker signed", 1))))).await;
            for step in steps {
                match step {
                    Step::Message(message) => trial.send(message).await,
                    Step::Wait(ms) => tokio::time::sleep(Duration::from_millis(ms)).await,
                    Step::Crowd(from, count) => {
                        let crowd = (from..from + count).map(|number| entry_ops((number, 1), "manager signed", 1));
                        trial.send(ack(&delta(&crowd.collect::<Vec<_>>()))).await;
                    }
                }
            }
            trial.assert_alive().await;
        });
    }
}
