//! Typed access to the objects of the Docker API.

use std::collections::BTreeSet;

use serde::de::DeserializeOwned;
use serde_json::Value;
use shoal_api_types::{Map, Node, SystemInfo, Task};
pub(crate) use shoal_stack::api::{WithJson, without_json};

use crate::client::{Client, encode, filters};
use crate::error::Outcome;
use crate::output::{items, text};

/// Decodes a response body or a specification.
pub(crate) fn decode<T: DeserializeOwned>(json: &Value) -> Outcome<T> {
    Ok(shoal_stack::api::decode(json)?)
}

/// Returns the named volumes that the services mount.
pub(crate) fn volumes(services: &[Value]) -> BTreeSet<String> {
    let mounts = services.iter().flat_map(|service| {
        service.pointer("/Spec/TaskTemplate/ContainerSpec/Mounts").map_or(&[][..], items)
    });
    let named = mounts.filter(|mount| text(mount, "/Type") == "volume" && !text(mount, "/Source").is_empty());
    let data = named.filter(|mount| mount["Files"].is_null());
    data.map(|mount| text(mount, "/Source").to_owned()).collect()
}

/// Fetches a list. Docker may encode an empty list as `null`.
pub(crate) async fn get_list<T: DeserializeOwned>(client: &Client, path: &str) -> Outcome<Vec<T>> {
    Ok(client.get_as::<Option<Vec<T>>>(path).await?.unwrap_or_default())
}

/// Fetches the tasks that match the filters.
pub(crate) async fn get_tasks(client: &Client, filter: &[(&str, &[&str])]) -> Outcome<Vec<Task>> {
    get_list(client, &format!("/tasks?{}", filters(filter))).await
}

/// Fetches a node by ID, name or `self`. The API does not accept `self`, so it is resolved through
/// `/info`.
pub(crate) async fn find_node(client: &Client, node: &str) -> Outcome<WithJson<Node>> {
    let own = match node {
        "self" => client.get_as::<SystemInfo>("/info").await?.node_id().to_owned(),
        _ => String::new(),
    };
    let node = if own.is_empty() { node } else { &own };
    client.get_as(&format!("/nodes/{}", encode(node))).await
}

/// Fetches a node's specification, edits it and writes it back. Returns `false` if nothing changed.
pub(crate) async fn change_node(client: &Client, node: &str, edit: impl Fn(&mut Value)) -> Outcome<bool> {
    let found = find_node(client, node).await?;
    let mut spec = found.spec_json().clone();
    edit(&mut spec);
    if spec == *found.spec_json() {
        return Ok(false);
    }
    let version = found.version_index();
    let id = found.id();
    client.post(&format!("/nodes/{}/update?version={version}", encode(id)), &spec).await?;
    Ok(true)
}

/// Converts `KEY=VALUE` flags to a request field, which is omitted if there are none.
pub(crate) fn optional_map(pairs: &[(String, String)]) -> Option<Map> {
    (!pairs.is_empty()).then(|| pairs.iter().cloned().collect())
}

/// Decodes a test fixture.
#[cfg(test)]
pub(crate) fn fixture<T: DeserializeOwned>(json: impl serde::Serialize) -> T {
    decode(&serde_json::json!(json)).expect("the fixture should be valid")
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use shoal_api_types::{Network, Service, Swarm, SystemInfo};

    use super::*;

    #[test]
    fn unknown_fields_are_preserved_for_output_and_updates() {
        let json = json!({"ID": "s", "New": 1, "Spec": {"Name": "web", "Labels": null, "Mode": {"New": {}}}});
        let service: WithJson<Service> = fixture(&json);
        assert_eq!((service.name(), service.spec().is_job()), ("web", false));
        assert_eq!((&json!(service), service.spec_json()), (&json, &json["Spec"]));
    }

    #[test]
    fn nulls_and_unknown_states_are_accepted() {
        let swarm: Swarm =
            fixture(json!({"DefaultAddrPool": null, "Spec": {"Labels": null, "TaskDefaults": {}}}));
        assert!(swarm.default_addr_pool.is_empty() && !swarm.spec.has_autolock());
        let info: SystemInfo =
            fixture(json!({"Swarm": {"LocalNodeState": "inactive", "RemoteManagers": null}}));
        assert_eq!((info.node_state(), info.managers().len()), ("inactive", 0));
        let network: Network = fixture(json!({"IPAM": {"Options": null, "Config": null}, "Peers": [{}]}));
        assert!(network.subnets().is_empty());
        let task: Task = fixture(
            json!({"Status": {"State": "migrating", "ContainerStatus": {"ExitCode": -1}}, "Volumes": null}),
        );
        assert_eq!((task.state(), task.has_ended()), ("migrating", false));
    }
}
