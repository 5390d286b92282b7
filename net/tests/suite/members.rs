//! Tests member discovery and the propagation of member state through gossip.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use shoal_model::time_scale::TimeScale;
use shoal_model::{ClusterId, NodeId, Role};
use shoal_net::gossip::{GossipConfig, Membership};
use shoal_net::{Endpoint, Peer};
use shoal_wire::Kind;

use crate::support::{CLUSTER, DAY, NOW, TestNetwork, WAIT, World};

pub(super) struct Member {
    pub(super) endpoint: Endpoint,
    pub(super) addr: SocketAddr,
    pub(super) membership: Arc<dyn Membership>,
}

impl Member {
    pub(super) fn alive(&self) -> Vec<u128> {
        self.membership
            .view()
            .iter()
            .filter(|member| member.alive)
            .map(|member| member.node_id.as_u128())
            .collect()
    }

    /// Returns the role of member `id` in this member's view.
    pub(super) fn role_of(&self, id: u128) -> Option<Role> {
        let view = self.membership.view();
        view.iter().find(|member| member.node_id.as_u128() == id).map(|member| member.role)
    }

    fn incarnation(&self, id: u128) -> u64 {
        let view = self.membership.view();
        view.iter().find(|member| member.node_id.as_u128() == id).map_or(0, |member| member.incarnation)
    }

    async fn die(self) {
        self.membership.shutdown().await;
        self.endpoint.shutdown().await;
    }
}

pub(super) async fn member(
    world: &World,
    id: u128,
    incarnation: u64,
    seeds: &[SocketAddr],
    cluster: ClusterId,
) -> Member {
    let credentials = world.signed(id, Role::Worker, cluster, NOW - DAY, NOW + DAY);
    let (endpoint, peer) = world.endpoint(Some(credentials.clone()));
    let (time_scale, seeds) = (TimeScale::DEFAULT, seeds.to_vec());
    let config = GossipConfig {
        every: Duration::from_millis(100),
        time_scale,
        credentials,
        incarnation,
        addr: peer.addr,
        seeds,
    };
    let membership = world.member(&endpoint, config).await;
    Member { endpoint, addr: peer.addr, membership }
}

pub(super) async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let wait = async {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), wait)
        .await
        .unwrap_or_else(|_| panic!("expected before the timeout: {what}"));
}

pub async fn gossip_spreads_joins_role_changes_and_failures(test_net: Arc<dyn TestNetwork>) {
    let world = World::new(&test_net);
    let mut nodes = vec![member(&world, 1, 1, &[], CLUSTER).await];
    let seed = nodes[0].addr;
    for id in 2..=4 {
        nodes.push(member(&world, id, 1, &[seed], CLUSTER).await);
    }
    until("all members see each other as alive", || nodes.iter().all(|node| node.alive() == [1, 2, 3, 4]))
        .await;
    nodes[2].membership.renewed(world.credentials(3, Role::Manager));
    until("all members learn the new role", || {
        nodes.iter().all(|node| node.role_of(3) == Some(Role::Manager))
    })
    .await;
    let dead = nodes.pop().unwrap();
    dead.die().await;
    until("all members detect the failure", || nodes.iter().all(|node| node.alive() == [1, 2, 3])).await;
    assert!(
        nodes[0].membership.view().iter().any(|member| member.node_id.as_u128() == 4),
        "dead members should remain in the view"
    );
    let (one, other) = (nodes[0].membership.view(), nodes[0].membership.view());
    assert!(Arc::ptr_eq(&one, &other), "an unchanged view should return the same slice");
}

/// A probe opens a second connection with the gossip protocol, from which the caller reads no gossip.
pub async fn gossip_continues_after_a_probe(test_net: Arc<dyn TestNetwork>) {
    let world = World::new(&test_net);
    let one = member(&world, 1, 1, &[], CLUSTER).await;
    let two = member(&world, 2, 1, &[one.addr], CLUSTER).await;
    until("both are alive", || one.alive() == [1, 2] && two.alive() == [1, 2]).await;
    let to = Peer { node_id: Some(NodeId::from_u128(2)), addr: two.addr };
    one.endpoint.call(&to, Kind::Probe, &(), WAIT).await.unwrap();
    two.membership.renewed(world.credentials(2, Role::Manager));
    until("the caller learns the new role", || one.role_of(2) == Some(Role::Manager)).await;
}

pub async fn restarted_member_rejoins_with_new_incarnation(test_net: Arc<dyn TestNetwork>) {
    let world = World::new(&test_net);
    let one = member(&world, 1, 1, &[], CLUSTER).await;
    let two = member(&world, 2, 1, &[one.addr], CLUSTER).await;
    until("both are alive", || one.alive() == [1, 2]).await;
    two.die().await;
    until("one is dead", || one.alive() == [1]).await;
    let two = member(&world, 2, 2, &[one.addr], CLUSTER).await;
    until("the member is alive again", || one.alive() == [1, 2] && one.incarnation(2) == 2).await;
    until("the member knows its peer", || two.alive() == [1, 2]).await;
}

pub async fn member_of_another_cluster_is_ignored(test_net: Arc<dyn TestNetwork>) {
    let world = World::new(&test_net);
    let one = member(&world, 1, 1, &[], CLUSTER).await;
    let outsider = member(&world, 2, 1, &[one.addr], ClusterId::from_u128(9)).await;
    let three = member(&world, 3, 1, &[one.addr], CLUSTER).await;
    until("members of one cluster know each other", || one.alive() == [1, 3] && three.alive() == [1, 3])
        .await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(!one.alive().contains(&2) && !three.alive().contains(&2));
    assert!(!outsider.alive().contains(&1) && !outsider.alive().contains(&3));
}

/// Checks that members find each other again after a long partition without a seed node. `separate`
/// partitions or reconnects all nodes. The case spans minutes, so it runs only in simulated time.
#[allow(dead_code)]
pub async fn members_reconnect_after_long_partition(test_net: Arc<dyn TestNetwork>, separate: impl Fn(bool)) {
    let world = World::new(&test_net);
    let one = member(&world, 1, 1, &[], CLUSTER).await;
    let two = member(&world, 2, 1, &[one.addr], CLUSTER).await;
    let three = member(&world, 3, 1, &[one.addr], CLUSTER).await;
    until("all know each other", || two.alive() == [1, 2, 3] && three.alive() == [1, 2, 3]).await;
    // Stop the only seed node.
    one.die().await;
    until("the seed's failure is detected", || two.alive() == [2, 3] && three.alive() == [2, 3]).await;
    separate(true);
    tokio::time::sleep(Duration::from_secs(300)).await;
    assert_eq!((two.alive(), three.alive()), (vec![2], vec![3]));
    assert!(two.membership.view().iter().all(|member| member.alive || member.forgotten));
    separate(false);
    until("the members are alive again", || two.alive() == [2, 3] && three.alive() == [2, 3]).await;
}
