//! Attaches standalone containers to overlay networks, with the same engine settings as for tasks.
//!
//! The keys of requests and endpoint settings must have been [folded](mod@crate::json).

use std::collections::HashMap;
use std::net::IpAddr;

use bollard::models::{
    ContainerSummary, ContainerSummaryStateEnum as SummaryState, EventMessage, EventMessageTypeEnum,
};
use bollard::query_parameters::{EventsOptionsBuilder, ListContainersOptionsBuilder};
use futures_util::StreamExt;
use serde_json::{Map, Value, json};
use shoal_agent::attach::StandaloneContainer;
use shoal_agent::dns::ContainerResolver;
use shoal_agent::task::{ControllerError, CreateFailure, EngineCreated, NewContainer, StandaloneContainers};
use shoal_model::{
    Attachment, AttachmentId, BoxFuture, ClusterContainer, ContainerHealth, ContainerState, CreateRequest,
    EndpointOption, NetworkRequest, SHORT_ID_LEN, TaskNetwork,
};

use crate::call::{Failure, INSPECT_TIMEOUT, within};
use crate::controller::DockerController;
use crate::{labels, networks};

/// Label on the engine networks that a node creates. Its value is the cluster network ID.
pub const BRIDGE_LABEL: &str = labels::NETWORK_ID;
/// Built-in networks and network modes of the engine.
const BUILTIN_NETWORKS: [&str; 5] = ["", "default", "bridge", "host", "none"];
const CONTAINER_MODE_PREFIX: &str = "container:";

/// Removes an object-valued field and returns it. A missing or non-object field yields an empty
/// map.
pub(crate) fn take(object: &mut Map<String, Value>, name: &str) -> Map<String, Value> {
    match object.remove(name) {
        Some(Value::Object(fields)) => fields,
        _ => Map::new(),
    }
}

fn texts(value: Option<&Value>) -> Vec<String> {
    let items = value.and_then(Value::as_array).into_iter().flatten();
    items.filter_map(|item| Some(item.as_str()?.to_owned())).collect()
}

/// Returns the networks named in a container create request, primary network first. Skips the
/// engine's built-in networks.
#[must_use]
pub fn wanted(request: &Value) -> Vec<NetworkRequest> {
    let mode = request["HostConfig"]["NetworkMode"].as_str();
    let endpoints = request["NetworkingConfig"]["EndpointsConfig"].as_object();
    let hostname = request["Hostname"].as_str().filter(|name| !name.is_empty());
    let of = |name: &str| {
        let mut names = endpoints.and_then(|all| all.get(name)).map(aliases).unwrap_or_default();
        names.extend(hostname.filter(|host| !names.iter().any(|name| name == host)).map(ToOwned::to_owned));
        names
    };
    let others = endpoints.into_iter().flat_map(Map::keys).map(String::as_str);
    let mut names: Vec<&str> = Vec::new();
    for name in mode.into_iter().chain(others) {
        let is_builtin = BUILTIN_NETWORKS.contains(&name) || name.starts_with(CONTAINER_MODE_PREFIX);
        if !is_builtin && !names.contains(&name) {
            names.push(name);
        }
    }
    names.into_iter().map(|name| NetworkRequest { network: name.to_owned(), aliases: of(name) }).collect()
}

/// The fields of an endpoint's `IPAMConfig` that hold static addresses.
const ADDRESS_FIELDS: [&str; 2] = ["IPv4Address", "IPv6Address"];

/// Returns the aliases in a container's endpoint settings.
#[must_use]
pub fn aliases(settings: &Value) -> Vec<String> {
    texts(settings.get("Aliases"))
}

/// Returns the hostname from a container's inspect output if it serves as an alias. The default
/// hostname, a prefix of the container ID, does not.
#[must_use]
pub fn hostname(container: &Value) -> Option<String> {
    let name = container["Config"]["Hostname"].as_str()?;
    let id = container["Id"].as_str().unwrap_or_default();
    (!id.starts_with(name)).then(|| name.to_owned())
}

/// Returns whether `name_or_id` is the name, ID or short ID of the attachment's network.
#[must_use]
pub fn is_named(membership: &TaskNetwork, name_or_id: &str) -> bool {
    let is_id = name_or_id.len() >= SHORT_ID_LEN && membership.network.id.to_string().starts_with(name_or_id);
    is_id || *membership.network.name == *name_or_id
}

/// Returns the static addresses in a container's endpoint settings. Malformed ones are left for
/// [`enter`] to reject.
#[must_use]
pub fn static_addresses(settings: &Value) -> Vec<IpAddr> {
    let address = |name: &str| settings["IPAMConfig"][name].as_str()?.parse().ok();
    ADDRESS_FIELDS.into_iter().filter_map(address).collect()
}

/// Returns the static addresses in all endpoints of a container create request.
#[must_use]
pub fn wanted_addresses(request: &Value) -> Vec<IpAddr> {
    let endpoints = request["NetworkingConfig"]["EndpointsConfig"].as_object();
    endpoints.into_iter().flat_map(Map::values).flat_map(static_addresses).collect()
}

/// Adds the container's allocated addresses and the network driver's option to
/// its endpoint settings for one network.
///
/// # Errors
/// Returns an error if the settings request an address that was not allocated.
pub fn enter(settings: Value, membership: &TaskNetwork) -> Result<Value, String> {
    let mut settings = match settings {
        Value::Object(settings) => settings,
        _ => Map::new(),
    };
    // Clients copy the cluster's ID from an inspected container, and the engine does not know it.
    settings.remove("NetworkID");
    if !membership.is_overlay() {
        return Ok(Value::Object(settings));
    }
    let (requested, network) = (take(&mut settings, "IPAMConfig"), &membership.network.name);
    for name in ADDRESS_FIELDS {
        let text = requested.get(name).and_then(Value::as_str).unwrap_or_default();
        if !text.is_empty() && !text.parse().is_ok_and(|it: IpAddr| membership.addresses.contains(&it)) {
            return Err(format!(
                "IPAMConfig.{name}: invalid address {text:?}: expected an address in a subnet of \
                 network '{network}'"
            ));
        }
    }
    if !texts(requested.get("LinkLocalIPs")).is_empty() {
        return Err(format!(
            "IPAMConfig.LinkLocalIPs: not supported in overlay network '{network}': omit --link-local-ip"
        ));
    }
    let addresses =
        serde_json::to_value(networks::addresses(membership)).map_err(|error| error.to_string())?;
    settings.insert("IPAMConfig".to_owned(), addresses);
    let mut options = take(&mut settings, "DriverOpts");
    options.insert(
        EndpointOption::KEY.to_owned(),
        json!(EndpointOption::new(&membership.network, None).to_string()),
    );
    settings.insert("DriverOpts".to_owned(), Value::Object(options));
    Ok(Value::Object(settings))
}

/// Rewrites a container create request to join the networks of `attachment`.
///
/// # Errors
/// Returns an error if the request specifies an address that was not allocated.
pub fn attach_on_create(request: &mut Map<String, Value>, attachment: &Attachment) -> Result<(), String> {
    let mut config = take(request, "NetworkingConfig");
    let mut endpoints = take(&mut config, "EndpointsConfig");
    for membership in &attachment.networks {
        let known = endpoints.keys().find(|name| is_named(membership, name)).cloned();
        let settings = known.and_then(|name| endpoints.remove(&name)).unwrap_or_default();
        endpoints.insert(membership.network.name.to_string(), enter(settings, membership)?);
    }
    config.insert("EndpointsConfig".to_owned(), Value::Object(endpoints));
    request.insert("NetworkingConfig".to_owned(), Value::Object(config));

    let mut host = take(request, "HostConfig");
    let requested = host.get("NetworkMode").and_then(Value::as_str).unwrap_or_default();
    if let Some(membership) = attachment.networks.iter().find(|membership| is_named(membership, requested)) {
        host.insert("NetworkMode".to_owned(), json!(*membership.network.name));
    }
    request.insert("HostConfig".to_owned(), Value::Object(host));

    let mut labels = take(request, "Labels");
    labels.insert(labels::ATTACHMENT.to_owned(), json!(attachment.id.to_string()));
    request.insert("Labels".to_owned(), Value::Object(labels));
    Ok(())
}

/// Returns whether a container's inspect output belongs to a task.
#[must_use]
pub fn is_task(container: &Value) -> bool {
    container["Config"]["Labels"].get(labels::TASK_ID).is_some()
}

fn from_summary(found: ContainerSummary) -> Option<StandaloneContainer> {
    if labels::task_of(&found).is_some() {
        return None;
    }
    let labels = found.labels.unwrap_or_default();
    let owner = labels::owner(&labels);
    let state = match found.state {
        Some(SummaryState::CREATED) => ContainerState::Created,
        Some(SummaryState::RUNNING | SummaryState::PAUSED | SummaryState::RESTARTING) => {
            ContainerState::Running
        }
        _ => ContainerState::Exited,
    };
    // Before API 1.52, a listing shows the health only in its status text.
    let health = match found.status.as_deref().and_then(|status| status.rsplit_once('(')) {
        Some((_, "healthy)")) => ContainerHealth::Healthy,
        Some((_, "unhealthy)")) => ContainerHealth::Unhealthy,
        Some((_, "health: starting)")) => ContainerHealth::Starting,
        _ => ContainerHealth::None,
    };
    let name = found.names.unwrap_or_default().into_iter().find_map(|name| {
        // Skip the extra names that legacy links add, such as `/other/alias`.
        name.strip_prefix('/').filter(|name| !name.contains('/')).map(ToOwned::to_owned)
    });
    Some(StandaloneContainer {
        id: found.id?,
        name: name.unwrap_or_default(),
        attachment: labels.get(labels::ATTACHMENT).and_then(|id| id.parse().ok()),
        networks: found.network_settings.and_then(|s| s.networks).unwrap_or_default().into_keys().collect(),
        owner,
        state,
        health,
    })
}

/// Returns the ID of the container that an event refers to.
fn subject(event: EventMessage) -> Option<String> {
    let actor = event.actor?;
    match event.typ {
        // Network events carry the container ID in an attribute.
        Some(EventMessageTypeEnum::NETWORK) => actor.attributes?.remove("container"),
        _ => actor.id,
    }
}

impl StandaloneContainers for DockerController {
    fn hold<'a>(
        &'a self,
        id: AttachmentId,
        memberships: &'a [TaskNetwork],
    ) -> BoxFuture<'a, Result<(), ControllerError>> {
        Box::pin(async move { self.bridges.create_for_attachment(self.docker()?, id, memberships).await })
    }

    fn release_attachment(&self, id: AttachmentId) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Ok(docker) = self.docker() {
                self.bridges.release_attachment(docker, id).await;
            }
        })
    }

    fn containers(&self) -> BoxFuture<'_, Result<Vec<StandaloneContainer>, ControllerError>> {
        Box::pin(async move {
            let options = ListContainersOptionsBuilder::default().all(true).build();
            let listed = within(INSPECT_TIMEOUT, self.docker()?.list_containers(Some(options))).await;
            let mut containers: Vec<_> =
                listed.map_err(Failure::unavailable)?.into_iter().filter_map(from_summary).collect();

            for container in &mut containers {
                if container.health == ContainerHealth::Unhealthy
                    && self.is_unhealthy_from_pause(&container.id).await
                {
                    container.health = ContainerHealth::Healthy;
                }
            }
            Ok(containers)
        })
    }

    fn resolver<'a>(
        &'a self,
        engine_id: &'a str,
    ) -> BoxFuture<'a, Result<ContainerResolver, ControllerError>> {
        Box::pin(async move { crate::resolver::inspect(self.docker()?, engine_id).await })
    }

    fn requested_networks(&self, request: &CreateRequest) -> Vec<NetworkRequest> {
        crate::json::parse_request(request).map(|body| wanted(&body.into())).unwrap_or_default()
    }

    fn fetch_image<'a>(
        &'a self,
        container: &'a ClusterContainer,
    ) -> BoxFuture<'a, Result<String, CreateFailure>> {
        Box::pin(self.cluster_image(container))
    }

    fn create_container<'a>(
        &'a self,
        new: NewContainer<'a>,
    ) -> BoxFuture<'a, Result<EngineCreated, CreateFailure>> {
        Box::pin(self.create_cluster_container(new))
    }

    fn start_container<'a>(&'a self, engine_id: &'a str) -> BoxFuture<'a, Result<(), ControllerError>> {
        Box::pin(self.start_by_id(engine_id))
    }

    fn remove_container<'a>(&'a self, engine_id: &'a str) -> BoxFuture<'a, Result<(), ControllerError>> {
        Box::pin(self.remove_by_id(engine_id))
    }

    fn watch<'a>(&'a self, notify: &'a (dyn Fn(&str) + Send + Sync)) -> BoxFuture<'a, ControllerError> {
        Box::pin(async move {
            let docker = match self.docker() {
                Ok(docker) => docker,
                Err(error) => return error,
            };
            let actions = vec!["start", "die", "health_status", "destroy", "rename", "connect", "disconnect"];
            let filters = [("type", vec!["container", "network"]), ("event", actions)];
            let text = |values: Vec<&str>| values.into_iter().map(ToOwned::to_owned).collect::<Vec<_>>();
            let filters: HashMap<String, Vec<String>> =
                filters.map(|(name, values)| (name.to_owned(), text(values))).into();
            let mut events = docker.events(Some(EventsOptionsBuilder::default().filters(&filters).build()));
            loop {
                match events.next().await {
                    Some(Ok(event)) => {
                        if let Some(container) = subject(event) {
                            notify(&container);
                        }
                    }
                    Some(Err(error)) => return Failure::Engine(error).unavailable(),
                    None => return ControllerError::Unavailable("the engine closed the connection".into()),
                }
            }
        })
    }
}

#[cfg(test)]
#[path = "standalone_tests.rs"]
mod tests;
