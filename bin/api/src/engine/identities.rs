//! Translates between an engine's networks and the cluster's.
//!
//! Each engine has its own *instance* of a cluster network, with a local ID, driver and scope. An
//! instance has the network's name, or `NAME.ID` if a removed network still holds that name. Clients
//! see only the cluster's identity, which is the same on every node.

use serde_json::{Map, Value};
use shoal_model::labels::CONTAINER_NETWORKS;
use shoal_model::{EndpointOption, EngineNetwork, NETWORK_DRIVER, NetworkId};
use shoal_runtime_docker::BRIDGE_LABEL;
use shoal_state::store::State;

use crate::context::Context;
use crate::convert::network::DRIVER;

/// The `NetworkMode` of a task in Swarm, unless it uses a built-in network.
const TASK_NETWORK_MODE: &str = "default";

/// How the cluster knows a network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Identity {
    pub(crate) id: NetworkId,
    pub(crate) name: String,
}

impl Identity {
    /// Returns the identity of an engine's network, if it is an instance.
    pub(crate) fn of(network: &Value) -> Option<Self> {
        let id = network["Labels"][BRIDGE_LABEL].as_str()?.parse().ok()?;
        Some(Self::with_id(id, network["Name"].as_str()?))
    }

    fn with_id(id: NetworkId, instance: &str) -> Self {
        Self { id, name: instance.strip_suffix(&format!(".{id}")).unwrap_or(instance).to_owned() }
    }

    /// Returns the names that an instance can have.
    pub(crate) fn instance_names(&self) -> [String; 2] {
        [self.name.clone(), format!("{}.{}", self.name, self.id)]
    }

    /// Returns whether `wanted` is the network's name or a prefix of its ID.
    pub(crate) fn matches(&self, wanted: &str) -> bool {
        self.name == wanted || !wanted.is_empty() && self.id.to_string().starts_with(wanted)
    }
}

/// Lists the networks of this node's engine. The list is empty if the engine does not respond.
pub(crate) async fn engine_networks(context: &Context) -> Vec<Value> {
    let response = context.server.engine.fetch("/networks").await;
    response.ok().and_then(|(_, _, bytes)| serde_json::from_slice(&bytes).ok()).unwrap_or_default()
}

/// Returns whether a container's description has a network that could be an instance.
pub(crate) fn may_have_instance(container: &Value) -> bool {
    let networks = container["NetworkSettings"]["Networks"].as_object();
    networks.into_iter().flat_map(Map::keys).any(|name| !is_built_in(name))
}

fn is_built_in(name: &str) -> bool {
    name == "none" || EngineNetwork::named(name).is_some()
}

/// Returns the labels in a container's description or list entry.
pub(crate) fn labels_of(container: &Value) -> &Value {
    container.get("Labels").unwrap_or_else(|| &container["Config"]["Labels"])
}

/// Maps the networks of one engine to cluster networks.
#[derive(Clone, Copy)]
pub(crate) struct Identities<'a> {
    /// `None` on a worker.
    pub(crate) state: Option<&'a State>,
    /// The result of [`engine_networks`]. Empty for the engine of another node, which is untrusted.
    pub(crate) networks: &'a [Value],
}

impl<'a> Identities<'a> {
    pub(crate) const fn of_state(state: &'a State) -> Self {
        Self { state: Some(state), networks: &[] }
    }

    /// Returns the cluster network that the engine calls `name`.
    pub(crate) fn identify(&self, name: &str) -> Option<Identity> {
        if let Some(network) = self.networks.iter().find(|network| network["Name"] == name) {
            return Identity::of(network);
        }
        let named = self.state.and_then(|state| state.network_named(name)).map(|network| network.id);
        let id = named.or_else(|| name.rsplit_once('.')?.1.parse().ok())?;
        Some(Identity::with_id(id, name))
    }

    /// Returns the engine's names for the cluster networks with the name or ID prefix `wanted`.
    pub(crate) fn instance_names(&self, wanted: &str) -> Vec<String> {
        let stored = self.state.into_iter().flat_map(|state| state.networks());
        let stored = stored.map(|network| Identity { id: network.id, name: network.spec.name.clone() });
        let mut names: Vec<String> =
            stored.filter(|it| it.matches(wanted)).flat_map(|it| it.instance_names()).collect();
        names.retain(|name| self.networks.iter().all(|network| network["Name"] != name.as_str()));
        let listed = self.networks.iter().filter(|it| Identity::of(it).is_some_and(|it| it.matches(wanted)));
        names.extend(listed.filter_map(|network| network["Name"].as_str().map(str::to_owned)));
        names
    }

    /// Translates a container's description or list entry. Returns whether it has changed.
    pub(crate) fn translate_container(&self, container: &mut Value, is_task: bool) -> bool {
        let mode = container["HostConfig"]["NetworkMode"].as_str().unwrap_or_default().to_owned();
        // The container of a finished task outlives the instance, and has its ID in a label.
        let labeled = labels_of(container)[CONTAINER_NETWORKS.key].as_str().filter(|_| is_task);
        let primary: Option<NetworkId> = labeled.and_then(|ids| ids.split(',').next()?.parse().ok());
        let identify = |name: &str| {
            let id = primary.filter(|_| name == mode && !is_built_in(name));
            id.map(|id| Identity::with_id(id, name)).or_else(|| self.identify(name))
        };
        let Some(Value::Object(networks)) = container.pointer_mut("/NetworkSettings/Networks") else {
            return false;
        };
        let (mut is_changed, mut shown_mode) = (false, None);
        for (name, mut endpoint) in std::mem::take(networks) {
            let (Some(identity), Some(fields)) = (identify(&name), endpoint.as_object_mut()) else {
                networks.insert(name, endpoint);
                continue;
            };
            translate_endpoint(fields, identity.id);
            if name == mode {
                shown_mode = Some(if is_task { TASK_NETWORK_MODE.to_owned() } else { identity.name.clone() });
            }
            networks.insert(identity.name, endpoint);
            is_changed = true;
        }
        if let Some((field, mode)) = container.pointer_mut("/HostConfig/NetworkMode").zip(shown_mode) {
            *field = mode.into();
        }
        is_changed
    }

    /// Translates an event of the type `network`.
    pub(crate) fn translate_event(&self, event: &mut Value) {
        let attributes = &event["Actor"]["Attributes"];
        let driver = (attributes["type"] == NETWORK_DRIVER).then(|| DRIVER.to_owned());
        let identity = attributes["name"].as_str().and_then(|name| self.identify(name));
        let (id, name) = identity.map(|it| (it.id.to_string(), it.name)).unzip();
        for (pointer, value) in
            [("/Actor/ID", id), ("/Actor/Attributes/name", name), ("/Actor/Attributes/type", driver)]
        {
            if let Some((field, value)) = event.pointer_mut(pointer).zip(value) {
                *field = value.into();
            }
        }
    }
}

fn translate_endpoint(endpoint: &mut Map<String, Value>, id: NetworkId) {
    endpoint.insert("NetworkID".to_owned(), id.to_string().into());
    let Some(Value::Object(options)) = endpoint.get_mut("DriverOpts") else { return };
    if options.remove(EndpointOption::KEY).is_some() && options.is_empty() {
        endpoint.insert("DriverOpts".to_owned(), Value::Null);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const BACK: NetworkId = NetworkId::from_u128(7);

    fn container(network: &str) -> Value {
        let endpoint = json!({"NetworkID": "f00", "DriverOpts": {(EndpointOption::KEY): "x"}});
        json!({"HostConfig": {"NetworkMode": network}, "NetworkSettings": {"Networks": {network: endpoint}}})
    }

    #[test]
    fn container_shows_the_cluster_network_for_both_instance_names() {
        for name in ["back".to_owned(), format!("back.{BACK}")] {
            let networks = [json!({"Name": name, "Labels": {BRIDGE_LABEL: BACK.to_string()}})];
            let identities = Identities { state: None, networks: &networks };
            for (is_task, mode) in [(true, "default"), (false, "back")] {
                let mut shown = container(&name);
                assert!(identities.translate_container(&mut shown, is_task));
                let endpoint = json!({"NetworkID": BACK.to_string(), "DriverOpts": null});
                assert_eq!(shown["NetworkSettings"]["Networks"], json!({"back": endpoint}));
                assert_eq!(shown["HostConfig"]["NetworkMode"], mode);
            }
            assert_eq!(identities.instance_names(&BACK.to_string()), [name]);
        }
    }

    #[test]
    fn local_network_is_not_translated() {
        let networks = [json!({"Name": "plain", "Labels": null})];
        let mut shown = container("plain");
        assert!(!Identities { state: None, networks: &networks }.translate_container(&mut shown, false));
        assert_eq!(shown, container("plain"));
    }

    #[test]
    fn finished_task_keeps_the_id_of_its_network() {
        let mut shown = container("back");
        shown["Labels"] = json!({CONTAINER_NETWORKS.key: BACK.to_string()});
        Identities { state: None, networks: &[] }.translate_container(&mut shown, true);
        assert_eq!(shown["NetworkSettings"]["Networks"]["back"]["NetworkID"], BACK.to_string());
    }
}
