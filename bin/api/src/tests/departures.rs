//! Tests for `/shoal/v1/departures`, and for the names of hosts that have joined again.

use serde_json::json;
use shoal_actors::api::NodeApi as _;
use shoal_model::version::ShoalVersion;
use shoal_model::{Node, NodeId, Timestamp};
use shoal_state::departures::Departures;
use shoal_state::store::{Command, Write};

use super::failures::{OTHER, cluster, down};
use super::fake::Fake;
use super::harness::{Reply, Server};

const REJOINED: NodeId = NodeId::from_u128(3);

async fn depart(server: &Server, purpose: &str) -> Reply {
    let request = json!({"Nodes": ["host2"], "Purpose": purpose});
    server.call("POST", "/shoal/v1/departures", &request.to_string()).await
}

/// Adds a later node with the name of `host2`. Without `addr`, it also has the same address.
async fn join_again(fake: &Fake, addr: Option<&str>) {
    let mut node = Node { id: REJOINED, ..Node::clone(fake.now().node(OTHER).unwrap()) };
    if let Some(addr) = addr {
        node.description.as_mut().unwrap().addr = addr.into();
    }

    let writes = vec![Write::NodeCreate(Box::new(node))];
    fake.propose(Command { at: Timestamp(1_000), writes, ..Command::default() }).await.unwrap();
}

#[tokio::test]
async fn removal_is_rejected_until_all_nodes_are_upgraded() {
    let (fake, server) = cluster().await;
    fake.faults(|faults| faults.oldest_version = Some(ShoalVersion::new(0, 4)));

    let reply = depart(&server, "removal").await;
    assert_eq!(reply.status, 409);
    assert!(reply.message().contains("the upgrade from Shoal 0.4 is not complete"));
    assert!(fake.now().needs() < Departures::SINCE);

    fake.faults(|faults| faults.oldest_version = None);
    assert_eq!(depart(&server, "removal").await.status, 200);
    assert_eq!(fake.now().needs(), Departures::SINCE);
}

#[tokio::test]
async fn reboot_does_not_finalize_an_upgrade() {
    let (fake, server) = cluster().await;

    assert_eq!(depart(&server, "reboot").await.status, 409);
    assert!(fake.now().needs() < Departures::SINCE);
}

#[tokio::test]
async fn name_of_a_host_that_has_joined_again_resolves_to_the_new_node() {
    let (fake, server) = cluster().await;
    join_again(&fake, None).await;
    assert_eq!(server.call("GET", "/nodes/host2", "").await.status, 400, "both nodes are ready");

    fake.apply(vec![down(OTHER)]);
    assert_eq!(server.call("GET", "/nodes/host2", "").await.json()["ID"], REJOINED.to_string());

    // A user can mean either entry in a removal.
    assert!(server.call("DELETE", "/nodes/host2?force=1", "").await.message().contains("ambiguous"));
}

#[tokio::test]
async fn name_of_a_lost_node_does_not_resolve_to_a_node_at_another_address() {
    let (fake, server) = cluster().await;
    join_again(&fake, Some("10.9.9.9:2377")).await;
    fake.apply(vec![down(OTHER)]);

    assert!(server.call("GET", "/nodes/host2", "").await.message().contains("ambiguous"));
}
