//! The cluster networks that have an instance on this node's engine. A worker shows only these.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use serde::Deserialize as _;
use serde_json::Value;
use shoal_api_types::NetworkContainer;
use shoal_model::{LocalNetwork, NETWORK_DRIVER, Network, NetworkKind, NetworkSpec, Pool};

use crate::context::Context;
use crate::engine::identities::Identity;

/// Time that a request waits for a manager to describe a network.
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Finds an instance by the name or an ID prefix of its cluster network. `networks` is the engine's
/// list.
pub(super) fn find<'a>(networks: &'a [Value], wanted: &str) -> Option<&'a Value> {
    if networks.iter().any(|network| network["Name"] == wanted && Identity::of(network).is_none()) {
        return None;
    }
    let instances = networks.iter().filter_map(|network| Some((network, Identity::of(network)?)));
    let (named, prefixed): (Vec<_>, Vec<_>) =
        instances.filter(|(_, it)| it.matches(wanted)).partition(|(_, it)| it.name == wanted);
    // Of two networks with one name, the removed one has the instance with that name.
    let newest = named.into_iter().max_by_key(|(network, _)| network["Name"] != wanted);
    newest.or_else(|| prefixed.first().filter(|_| prefixed.len() == 1).cloned()).map(|(network, _)| network)
}

/// Returns the running containers in an inspected instance.
pub(super) fn containers(instance: &Value) -> BTreeMap<String, NetworkContainer> {
    BTreeMap::deserialize(&instance["Containers"]).unwrap_or_default()
}

/// Returns the cluster networks of all instances in the engine's list.
pub(super) async fn describe_all(context: &Context, networks: &[Value]) -> Vec<Arc<Network>> {
    let mut calls = Vec::new();
    for network in networks {
        calls.push(describe(context, network));
    }
    join_all(calls).await.into_iter().flatten().collect()
}

/// Returns the cluster network of an instance. Without a manager, it may lack some settings.
pub(super) async fn describe(context: &Context, instance: &Value) -> Option<Arc<Network>> {
    let identity = Identity::of(instance)?;
    match tokio::time::timeout(DESCRIBE_TIMEOUT, context.api.network(identity.id)).await {
        Ok(Ok(network)) => Some(network),
        _ => Some(Arc::new(from_instance(identity, instance))),
    }
}

fn from_instance(Identity { id, name }: Identity, instance: &Value) -> Network {
    let kind = match instance["Driver"].as_str().unwrap_or_default() {
        NETWORK_DRIVER => NetworkKind::default(),
        driver => {
            let (driver, options) = (driver.to_owned(), BTreeMap::new());
            NetworkKind::Local(Arc::new(LocalNetwork { driver, config_from: None, options }))
        }
    };
    let pool = |config: &Value| {
        let gateway = config["Gateway"].as_str().and_then(|text| text.parse().ok());
        Pool::new(config["Subnet"].as_str()?.parse().ok()?, gateway).ok()
    };
    let configs = instance["IPAM"]["Config"].as_array().filter(|_| kind.is_overlay());
    let pools: Vec<Pool> = configs.into_iter().flatten().filter_map(pool).collect();
    let (internal, ipv6) = (instance["Internal"] == true, pools.len() > 1);
    let spec = NetworkSpec { name, internal, ipv6, pools, kind, ..NetworkSpec::default() };
    Network { id, spec, ..Network::default() }
}
