//! `/shoal/v1/engines`: the services and networks on every node's engine.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use hyper::{Method, StatusCode};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use shoal_api_types::v1;
use shoal_api_types::v1::operations::ListEngines;
use shoal_model::sanitize_text;
use shoal_runtime_docker::BRIDGE_LABEL;

use crate::context::Context;
use crate::convert::network::SCOPE;
use crate::engine::engines::{Reply, gather};
use crate::engine::remote;
use crate::http::error::HttpError;
use crate::http::reply::{self, Handled};

const TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of JSON values in an engine's list.
const VALUES_MAX: usize = 400_000;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Container {
    state: String,
    names: Option<Vec<String>>,
    labels: Option<Labels>,
    network_settings: Option<NetworkSettings>,
}

#[derive(Deserialize)]
struct Labels {
    #[serde(rename = "com.docker.swarm.service.id")]
    service: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct NetworkSettings {
    networks: Option<BTreeMap<String, IgnoredAny>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Network {
    name: String,
    scope: Option<String>,
    labels: Option<BTreeMap<String, IgnoredAny>>,
}

impl Network {
    fn is_local(&self) -> bool {
        self.scope.as_deref() != Some(SCOPE) && !self.labels.iter().any(|it| it.contains_key(BRIDGE_LABEL))
    }
}

pub(crate) async fn list(context: &Context, _: ListEngines) -> Handled<Vec<v1::Engine>> {
    let snapshot = context.read().await?;
    let get = |path| gather(context, &snapshot.state, Method::GET, path, TIMEOUT);
    let (containers, networks) = tokio::join!(get("/containers/json?all=1"), get("/networks"));
    let engines = containers.into_iter().zip(networks).map(|((node, containers), (_, networks))| {
        let engine = summarize(containers, networks)
            .unwrap_or_else(|error| v1::Engine { error: error.message, ..v1::Engine::default() });
        v1::Engine { node: node.hostname().to_owned(), node_id: node.id.to_string(), ..engine }
    });
    Ok(snapshot.mark(reply::Reply::json(&engines.collect::<Vec<_>>())))
}

fn summarize(containers: Reply, networks: Reply) -> Result<v1::Engine, HttpError> {
    let (mut services, mut starting, mut standalone) = (BTreeSet::new(), BTreeSet::new(), Vec::new());
    for container in parse::<Container>(containers)? {
        match container.labels.and_then(|labels| labels.service) {
            Some(_) if matches!(container.state.as_str(), "exited" | "dead") => {}
            Some(service) if container.state == "created" => drop(starting.insert(service)),
            Some(service) => drop(services.insert(service)),
            None => {
                let networks = container.network_settings.and_then(|settings| settings.networks);
                // The other names are those of links, such as `/web/db`.
                let name = container.names.iter().flatten().min_by_key(|name| name.matches('/').count());
                standalone.push(v1::StandaloneContainer {
                    name: sanitize_text(name.map_or("", |name| name.trim_start_matches('/'))),
                    networks: networks.unwrap_or_default().into_keys().collect(),
                });
            }
        }
    }
    let networks = parse::<Network>(networks)?;
    Ok(v1::Engine {
        services: services.into_iter().collect(),
        starting_services: starting.into_iter().collect(),
        local_networks: networks.iter().filter(|it| it.is_local()).map(|it| it.name.clone()).collect(),
        networks: networks.into_iter().map(|network| network.name).collect(),
        standalone_containers: standalone,
        ..v1::Engine::default()
    })
}

fn parse<T: DeserializeOwned>(reply: Reply) -> Result<Vec<T>, HttpError> {
    match reply? {
        (StatusCode::OK, bytes) => {
            Ok(remote::parse::<Option<Vec<T>>>(&bytes, VALUES_MAX)?.unwrap_or_default())
        }
        (status, _) => Err(remote::invalid(format!("unexpected status {}", status.as_u16()))),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn reply(body: &Value) -> Reply {
        Ok((StatusCode::OK, body.to_string().into()))
    }

    #[test]
    fn engine_summary_separates_running_tasks_from_standalone_containers() {
        let task = |state: &str| {
            json!({"State": state, "Labels": {"com.docker.swarm.service.id": state},
                "NetworkSettings": {"Networks": {"back": {}}}})
        };
        let tool = json!({"State": "exited", "Names": ["/psql"], "Labels": null, "NetworkSettings": {"Networks": {"tools": {}}}});
        let containers = json!([task("running"), task("paused"), task("exited"), task("created"), tool]);
        let engine = summarize(reply(&containers), reply(&json!([{"Name": "back"}]))).unwrap();
        assert_eq!(engine.services, ["paused", "running"]);
        assert_eq!(engine.starting_services, ["created"]);
        assert_eq!(engine.networks, ["back"]);
        let [tool] = &engine.standalone_containers[..] else { panic!("expected one container") };
        assert!(tool.name == "psql" && tool.networks == ["tools"], "{tool:?}");
    }

    #[test]
    fn networks_of_either_cluster_are_not_local() {
        let networks = json!([{"Name": "own", "Scope": "local", "Labels": null}, {"Name": "a", "Scope": "swarm"},
            {"Name": "b", "Scope": "local", "Labels": {(BRIDGE_LABEL): "1"}}]);
        assert_eq!(summarize(reply(&json!([])), reply(&networks)).unwrap().local_networks, ["own"]);
    }

    #[test]
    fn failed_engine_is_not_reported_as_empty() {
        let failed = Ok((StatusCode::INTERNAL_SERVER_ERROR, "[]".into()));
        assert!(summarize(failed, reply(&json!([]))).is_err());
        assert!(summarize(reply(&json!([{}])), reply(&json!([]))).is_err());
    }
}
