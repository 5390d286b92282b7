//! Tests gossip against malicious messages from a compromised worker. They target the real chitchat
//! implementation and do not run on transports with simulated gossip.
#![allow(dead_code)]

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use shoal_model::{NodeId, Role};
use shoal_net::runtime::task_scope::Scope;
use shoal_wire::Protocol;

use super::members::{Member, member, until};
use crate::support::messages::{ack, delta, entry, id, key, max_version, node, syn, syn_ack};
use crate::support::speaker::Speaker;
use crate::support::{CLUSTER, TestNetwork, World};

const INTRUDER: u128 = 9;

/// A gossip client that has a worker certificate but does not take part in membership.
struct Intruder(Speaker);

impl Intruder {
    async fn dial(world: &World, to: &Member) -> Self {
        let credentials = world.credentials(INTRUDER, Role::Worker);
        let speaker =
            Speaker::member(world.transport(Scope::new(), None), credentials, Protocol::Gossip, to.addr)
                .await;
        Self(speaker.expect("the intruder should be able to connect"))
    }

    async fn send(&self, message: Vec<u8>) {
        assert!(self.0.send(message).await, "the node's gossip should keep accepting messages");
    }

    /// Sends a SYN and waits for the SYN-ACK.
    async fn request(&self, message: Vec<u8>) {
        self.send(message).await;
        let response = self.0.response().await.expect("the node's gossip should keep responding");
        assert_eq!(response[3], 1, "the response to a digest should be a SynAck");
    }
}

/// Sends `messages` to the first of two members and asserts that gossip between them still works.
async fn assert_gossip_survives(
    test_net: &Arc<dyn TestNetwork>,
    messages: impl Fn(&Member) -> Vec<Vec<u8>>,
) -> (World, Member, Member) {
    let world = World::new(test_net);
    let one = member(&world, 1, 1, &[], CLUSTER).await;
    let two = member(&world, 2, 1, &[one.addr], CLUSTER).await;
    until("they know each other", || two.alive() == [1, 2] && one.alive() == [1, 2]).await;
    let intruder = Intruder::dial(&world, &one).await;
    for message in messages(&one) {
        let is_requested = message[3] == 0;
        if is_requested { intruder.request(message).await } else { intruder.send(message).await }
    }
    intruder.request(syn(&CLUSTER.to_string(), &[])).await;
    for (from, to, number) in [(&one, &two, 1), (&two, &one, 2)] {
        from.membership.renewed(world.credentials(number, Role::Manager));
        until("an update is propagated", || to.role_of(number) == Some(Role::Manager)).await;
    }
    // Wait long enough for a silent member to be marked dead.
    tokio::time::sleep(Duration::from_secs(1)).await;
    until("they still reach each other", || one.alive() == [1, 2] && two.alive() == [1, 2]).await;
    (world, one, two)
}

fn outsider(number: u128) -> Vec<u8> {
    id(&NodeId::from_u128(number).to_string(), 1, 1)
}

fn itself(one: &Member) -> Vec<u8> {
    id(&NodeId::from_u128(1).to_string(), 1, one.addr.port())
}

pub async fn gossip_survives_delta_with_false_max_version(test_net: Arc<dyn TestNetwork>) {
    let falling = [node(&outsider(7), 0, 0), key("a", "x", 10, 0), key("b", "x", 20, 0), max_version(15)];
    let introduced = syn(&CLUSTER.to_string(), &[entry(&outsider(7), 1, 0)]);
    assert_gossip_survives(&test_net, |_| vec![introduced.clone(), ack(&delta(&falling))]).await;
}

pub async fn gossip_survives_delta_about_receiving_node(test_net: Arc<dyn TestNetwork>) {
    assert_gossip_survives(&test_net, |one| {
        let own = [node(&itself(one), 0, 0), key("entry", "manager", 1 << 40, 0)];
        vec![ack(&delta(&own))]
    })
    .await;
}

pub async fn gossip_survives_non_ascii_key(test_net: Arc<dyn TestNetwork>) {
    let key = [node(&outsider(7), 0, 0), key("ärger", "x", 1, 0)];
    let message = syn_ack(&[entry(&outsider(7), 1, 0)], &delta(&key));
    assert_gossip_survives(&test_net, |_| vec![message.clone()]).await;
}

pub async fn gossip_survives_digest_with_too_many_members(test_net: Arc<dyn TestNetwork>) {
    let crowd: Vec<_> = (100..1_100).map(|number| entry(&outsider(number), 1, 0)).collect();
    assert_gossip_survives(&test_net, |_| {
        let (most, rest) = crowd.split_at(900);
        let groups = [most].into_iter().chain(rest.chunks(7));
        groups.map(|group| syn(&CLUSTER.to_string(), group)).collect()
    })
    .await;
}

pub async fn gossip_survives_flood_of_incarnations(test_net: Arc<dyn TestNetwork>) {
    let number = NodeId::from_u128(7).to_string();
    let starts = || (1..=100).map(|incarnation| entry(&id(&number, incarnation, 1), 1, 0));
    let messages = |_: &Member| starts().map(|start| syn(&CLUSTER.to_string(), &[start])).collect();
    let (world, one, two) = assert_gossip_survives(&test_net, messages).await;
    let three = member(&world, 3, 1, &[one.addr], CLUSTER).await;
    until("another member joins", || [&one, &two, &three].iter().all(|node| node.alive() == [1, 2, 3])).await;
}

pub async fn removed_member_is_not_reintroduced_by_peers(test_net: Arc<dyn TestNetwork>) {
    let world = World::new(&test_net);
    let one = member(&world, 1, 1, &[], CLUSTER).await;
    let two = member(&world, 2, 1, &[one.addr], CLUSTER).await;
    let removed = member(&world, 3, 1, &[one.addr], CLUSTER).await;
    until("all know each other", || [&one, &two, &removed].iter().all(|node| node.alive() == [1, 2, 3]))
        .await;
    one.endpoint.set_banned(BTreeSet::from([NodeId::from_u128(3)]));
    until("the banned member is no longer alive", || one.alive() == [1, 2]).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    until("the other member receives it", || two.alive() == [1, 2, 3]).await;
    assert!(!one.alive().contains(&3));
}

pub async fn gossip_connections_per_node_are_limited(test_net: Arc<dyn TestNetwork>) {
    let world = World::new(&test_net);
    let one = member(&world, 1, 1, &[], CLUSTER).await;
    let mut intruders = Vec::new();
    for _ in 0..20 {
        intruders.push(Intruder::dial(&world, &one).await);
    }
    let open = || intruders.iter().filter(|intruder| intruder.0.connection.closed().is_none()).count();
    until("the oldest connections are closed", || open() <= 8).await;
    intruders[19].request(syn(&CLUSTER.to_string(), &[])).await;
}
