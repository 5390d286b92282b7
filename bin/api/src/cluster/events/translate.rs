//! Checks the events of one engine, and replaces engine-local names and IDs with the cluster's.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::json;
use shoal_model::labels::CLUSTER_CONTAINER_ID;
use shoal_model::{ClusterContainer, NETWORK_DRIVER, Node, Reference};
use shoal_state::store::State;

use super::owner::{self, Owner};
use crate::cluster::COMPOSE_PREFIX;
use crate::context::Context;
use crate::convert::network::DRIVER;
use crate::engine::fleet::{is_manager, is_named, shares_engine};
use crate::engine::identities::Identities;
use crate::http::query::Filters;

/// The types of events that an engine can send. Events of other types come from the cluster state.
const TYPES: [&str; 7] = ["builder", "container", "daemon", "image", "network", "plugin", "volume"];
/// Maximum number of entries in `Translator::known`.
const KNOWN_MAX: usize = 8192;

/// An engine's event. Other fields are dropped, so that clients see only what was checked.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Event {
    #[serde(rename = "Type")]
    kind: String,
    action: String,
    actor: Actor,
    #[serde(rename = "timeNano")]
    pub(super) nanos: i64,
    /// Present if the API version has the fields `status`, `id` and `from`.
    #[serde(rename = "status")]
    status: Option<String>,
}

#[derive(Deserialize, Serialize)]
struct Actor {
    #[serde(rename = "ID", default)]
    id: String,
    #[serde(rename = "Attributes")]
    attributes: Option<BTreeMap<String, String>>,
}

impl Event {
    /// Returns whether the event may be about a new container whose node assignment is not in
    /// `state` yet.
    pub(super) fn is_ahead_of(&self, state: &State) -> bool {
        let attribute = |name: &str| self.actor.attributes.as_ref()?.get(name);
        let record = attribute("name").and_then(|name| state.container_named(name));
        self.action == "create"
            && attribute(CLUSTER_CONTAINER_ID.key).is_some_and(|id| !id.is_empty())
            && record.is_none_or(|it| it.state.exists() || it.node.is_none())
    }
}

pub(super) struct Translator {
    context: Arc<Context>,
    node: Arc<Node>,
    filters: Arc<Filters>,
    /// The engine's cluster containers by engine ID, because `destroy` can arrive after the record
    /// is gone.
    known: BTreeMap<String, Arc<ClusterContainer>>,
}

impl Translator {
    pub(super) fn new(context: Arc<Context>, state: &State, node: Arc<Node>, filters: Arc<Filters>) -> Self {
        let users = state.nodes().filter(|other| shares_engine(&context, node.id, other.id));
        let records = users.flat_map(|node| state.containers_of_node(node.id)).filter(|it| it.state.exists());
        let known = records.map(|record| (record.engine_id.clone(), Arc::clone(record))).collect();
        Self { context, node, filters, known }
    }

    fn owner(&mut self, state: &State, id: &str, name: &str) -> Owner {
        if let Some(record) = self.known.get(id)
            && state.container(record.id).is_none()
            && state.containers_with_id_prefix(id).next().is_none()
        {
            return Owner::Record(Arc::clone(record));
        }
        let owner = owner::of(&self.context, state, &self.node, id, name);
        if let Owner::Record(record) = &owner {
            if self.known.len() >= KNOWN_MAX {
                self.known.pop_first();
            }
            self.known.insert(id.to_owned(), Arc::clone(record));
        }
        owner
    }

    /// Returns the line for the client, or `None` if the event is dropped.
    pub(super) fn translate(&mut self, state: &State, event: Event) -> Option<Bytes> {
        let Event { kind, action, actor: Actor { mut id, attributes }, nanos, status } = event;
        let (mut attributes, mut node) = (attributes.unwrap_or_default(), Arc::clone(&self.node));
        let name = attributes.get("name").cloned().unwrap_or_default();
        if !TYPES.contains(&kind.as_str()) {
            return None;
        }
        if kind == "container" {
            let owner = self.owner(state, &id, &name);
            if !is_manager(&node) {
                attributes.retain(|key, _| !key.starts_with(COMPOSE_PREFIX));
            }
            match owner {
                Owner::Foreign => return None,
                Owner::Other => {}
                Owner::Record(record) => {
                    attributes.extend(record.spec.labels.clone());
                    attributes.insert("image".into(), record.spec.image.clone());
                    // The engine and the record are not renamed at the same moment.
                    if action != "rename" || state.container_named(&name).is_some() {
                        attributes.insert("name".into(), record.name.clone());
                    }
                    node = record.node.and_then(|id| state.node(id)).cloned().unwrap_or(node);
                }
            }
            if action == "destroy" {
                self.known.remove(&id);
            }
        } else if attributes
            .get("container")
            .is_some_and(|id| matches!(self.owner(state, id, ""), Owner::Foreign))
        {
            return None;
        }
        if kind == "network"
            && let Some(network) = Identities::of_state(state).identify(&name)
        {
            // This is the node's instance of a cluster network. Keep only events about a container,
            // such as `connect`, because the network's own events come from the cluster state.
            attributes.get("container")?;
            id = network.id.to_string();
            attributes.insert("name".into(), network.name);
            if let Some(driver) = attributes.get_mut("type").filter(|it| it.as_str() == NETWORK_DRIVER) {
                DRIVER.clone_into(driver);
            }
        }
        let home = state.cluster_volume(&id).filter(|_| kind == "volume").and_then(|volume| volume.node);
        if home.is_some_and(|home| !shares_engine(&self.context, home, node.id)) {
            return None;
        }
        if !self.passes(&kind, &id, &attributes, &node) {
            return None;
        }
        let addr = node.description.as_ref().map_or("", |host| &host.addr);
        let ip = addr.rsplit_once(':').map_or(addr, |(ip, _)| ip.trim_matches(['[', ']']));
        let origin = [("id", &*node.id.to_string()), ("name", node.name()), ("addr", addr), ("ip", ip)]
            .map(|(key, value)| (format!("node.{key}"), value.to_owned()));
        attributes.extend(origin);
        let mut json = json!({
            "Type": kind, "Action": action, "scope": "local", "time": nanos / 1_000_000_000, "timeNano": nanos,
        });
        if status.is_some() {
            (json["status"], json["id"]) = (json!(action), json!(id));
            if let Some(image) = attributes.get("image").filter(|_| kind == "container") {
                json["from"] = json!(image);
            }
        }
        json["Actor"] = json!(Actor { id, attributes: Some(attributes) });
        Some(format!("{json}\n").into())
    }

    /// Applies the filters that the engine cannot evaluate. Also reapplies others, so that an
    /// untrusted node cannot send the client events of unrelated containers.
    fn passes(&self, kind: &str, id: &str, attributes: &BTreeMap<String, String>, node: &Node) -> bool {
        let attribute = |key: &str| attributes.get(key).map_or("", String::as_str);
        let image = attribute(if kind == "image" { "name" } else { "image" });
        let is_image =
            |name: &str, wanted: &str| name == wanted || Reference::parse(name).repository == wanted;
        self.filters.any("node", |wanted| is_named(node, wanted))
            && self.filters.any("type", |wanted| wanted == kind)
            && self.filters.labels("label", attributes)
            && self.filters.any("image", |wanted| is_image(id, wanted) || is_image(image, wanted))
            && self
                .filters
                .any("container", |wanted| id.starts_with(wanted) || attribute("name").starts_with(wanted))
            && self
                .filters
                .any("network", |wanted| id.starts_with(wanted) || attribute("name").starts_with(wanted))
    }
}
