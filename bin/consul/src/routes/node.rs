//! The routes that describe the node and the cluster. They work without quorum.

use std::net::SocketAddr;

use hyper::StatusCode;
use serde_json::{Value, json};
use shoal_state::catalog::{CatalogNode, Health, SERF_HEALTH};
use shoal_state::discovery::{Body, Query};

use crate::call::{Call, Outcome};
use crate::error::Error;

/// The version of Consul whose API is implemented. Clients select features by it.
const CONSUL_VERSION: &str = "1.7.3";
/// The member statuses "alive" and "failed".
const ALIVE: u8 = 1;
const FAILED: u8 = 4;

#[derive(Clone, Copy)]
pub(super) enum Route {
    Describe,
    Members,
    Leader,
    Peers,
    Datacenters,
}

pub(super) async fn handle(call: &Call<'_>, route: Route) -> Outcome {
    let value = match route {
        Route::Describe => describe(call).await?,
        Route::Members => members(call).await.or_else(Error::or_empty)?.into(),
        Route::Leader => json!(status(call).await?.0.unwrap_or_default()),
        Route::Peers => json!(status(call).await?.1),
        Route::Datacenters => match &*call.read_stale(Query::Datacenters).await?.body {
            Body::Names(names) => json!(names),
            _ => return Err(Error::unexpected()),
        },
    };
    call.json(StatusCode::OK, &value)
}

/// Returns the addresses of the leader and of all managers.
async fn status(call: &Call<'_>) -> Result<(Option<String>, Vec<String>), Error> {
    match &*call.read_stale(Query::Status).await?.body {
        Body::Status { leader, managers } => Ok((leader.clone(), managers.clone())),
        _ => Err(Error::unexpected()),
    }
}

async fn describe(call: &Call<'_>) -> Result<Value, Error> {
    let response = call.read_stale(Query::Node(None)).await?;
    let Body::Node { node, .. } = &*response.body else { return Err(Error::unexpected()) };
    let (leader, _) = status(call).await?;
    let agent = call.api.agent.borrow().clone();
    // Clients need the node's name and datacenter even if they may not read the node.
    let node = node.as_deref().cloned().unwrap_or_else(|| CatalogNode {
        name: agent.node_name,
        address: agent.address.map(|address| address.to_string()).unwrap_or_default(),
        ..CatalogNode::default()
    });
    Ok(json!({
        "Config": {
            "Datacenter": response.datacenter,
            "NodeName": node.name,
            "NodeID": node.id,
            "Revision": concat!("shoal-", env!("CARGO_PKG_VERSION")),
            "Server": agent.is_manager,
            "Version": CONSUL_VERSION,
        },
        "DebugConfig": {},
        "Coord": null,
        "Member": member(&node, &response.datacenter, agent.is_manager, ALIVE),
        "Stats": {
            "consul": {"leader_addr": leader.unwrap_or_default(), "server": agent.is_manager.to_string()},
        },
        "Meta": node.meta,
    }))
}

async fn members(call: &Call<'_>) -> Result<Vec<Value>, Error> {
    let response = call.read_stale(Query::Checks).await?;
    let Body::Checks(nodes) = &*response.body else { return Err(Error::unexpected()) };
    let managers: Vec<SocketAddr> =
        status(call).await?.1.iter().filter_map(|text| text.parse().ok()).collect();
    let is_wan = call.params.text("wan").is_some();
    let mut members = Vec::new();
    for (node, checks) in nodes.iter().filter(|(node, _)| node.member.is_some()) {
        let Some(check) = checks.iter().find(|check| check.spec.id == SERF_HEALTH) else { continue };
        let is_manager = managers.iter().any(|manager| node.address.parse() == Ok(manager.ip()));
        let status = if check.status.health == Health::Critical { FAILED } else { ALIVE };
        let mut member = member(node, &response.datacenter, is_manager, status);
        if is_wan {
            member["Name"] = format!("{}.{}", node.name, response.datacenter).into();
        }
        if is_manager || !is_wan {
            members.push(member);
        }
    }
    Ok(members)
}

/// Describes a node as a member of Consul's gossip pool. The protocol versions are constants that
/// clients expect.
fn member(node: &CatalogNode, datacenter: &str, is_manager: bool, status: u8) -> Value {
    json!({
        "Name": node.name,
        "Addr": node.address,
        "Port": 0,
        "Tags": {
            "build": format!("{CONSUL_VERSION}:"),
            "dc": datacenter,
            "id": node.id,
            "role": if is_manager { "consul" } else { "node" },
            "segment": "",
            "vsn": "2",
        },
        "Status": status,
        "ProtocolMin": 1,
        "ProtocolMax": 5,
        "ProtocolCur": 2,
        "DelegateMin": 2,
        "DelegateMax": 5,
        "DelegateCur": 4,
    })
}
