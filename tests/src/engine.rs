//! Lists service containers directly from a Docker engine, bypassing the cluster.

use anyhow::{Context, Result};
use serde_json::Value;

use crate::http::Api;

/// The bridge through which the containers of overlay networks reach other networks.
pub const GATEWAY_BRIDGE: &str = "docker_gwbridge";

/// A container that belongs to a service.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Container {
    pub id: String,
    /// Service name.
    pub service: String,
    /// Task ID.
    pub task: String,
    /// Task name without the task ID, such as `web.1`, or `web.NODE_ID` for a global service.
    pub slot: String,
}

/// Lists the running containers of all services.
pub fn running(engine: &Api) -> Result<Vec<Container>> {
    list(engine, "")
}

/// Lists the containers of all services, including stopped ones.
pub fn all(engine: &Api) -> Result<Vec<Container>> {
    list(engine, "?all=1")
}

fn list(engine: &Api, query: &str) -> Result<Vec<Container>> {
    let list = engine.get(&format!("/containers/json{query}"))?;
    Ok(list.as_array().context("expected a list of containers")?.iter().filter_map(container).collect())
}

fn container(value: &Value) -> Option<Container> {
    let label = |name: &str| value["Labels"][name].as_str().map(str::to_owned);
    let name = label("com.docker.swarm.task.name")?;
    Some(Container {
        id: value["Id"].as_str()?.to_owned(),
        service: label("com.docker.swarm.service.name")?,
        task: label("com.docker.swarm.task.id")?,
        slot: name.rsplit_once('.').map(|(slot, _)| slot.to_owned()).unwrap_or(name),
    })
}
