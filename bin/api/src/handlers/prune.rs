//! `POST /networks/prune`: removes unused engine networks and cluster networks.
//!
//! Local bridges of cluster networks are skipped. The node removes those itself, because a bridge
//! may be about to get its first container.

use std::collections::BTreeMap;
use std::sync::Arc;

use hyper::{Method, StatusCode};
use serde_json::{Value, json};
use shoal_model::{GATEWAY_BRIDGE, ObjectId, Timestamp};
use shoal_runtime_docker::BRIDGE_LABEL;
use shoal_state::releases;
use shoal_state::store::{Expect, Write};

use super::networks::{is_used, query_engine, read};
use super::stale_attachments;
use crate::clock;
use crate::context::{Context, Snapshot};
use crate::http::body::{self, HttpResponse};
use crate::http::error::HttpError;
use crate::http::query::{Filters, Query, escape};

const FILTERS: [&str; 3] = ["until", "label", "label!"];
/// Engine filter for user-defined networks without containers.
pub(crate) const UNUSED: &str = r#"{"type":["custom"],"dangling":["true"]}"#;

/// Selects the objects to prune by label and age.
pub(crate) struct PruneFilter {
    filters: Filters,
    until: Option<Timestamp>,
}

impl PruneFilter {
    pub(crate) fn read(query: &Query) -> Result<Self, HttpError> {
        Self::new(query.filters(&FILTERS)?)
    }

    pub(crate) fn new(filters: Filters) -> Result<Self, HttpError> {
        let times: Vec<&str> = filters.values("until").collect();
        let until = match times[..] {
            [] => None,
            [text] => Some(clock::parse_time(text, clock::now()).ok_or_else(|| {
                HttpError::invalid(format!(
                    "invalid filter 'until={text}': expected a duration such as 24h, a Unix \
                     timestamp, or a time such as 2026-01-31T12:00:00Z"
                ))
            })?),
            _ => return Err(HttpError::invalid("more than one 'until' filter specified: expected only one")),
        };
        Ok(Self { until, filters })
    }

    pub(crate) fn takes(&self, labels: &BTreeMap<String, String>, created: Option<Timestamp>) -> bool {
        let is_old = match (self.until, created) {
            (None, _) => true,
            (Some(until), Some(created)) => created <= until,
            (Some(_), None) => false,
        };
        let is_excluded = self.filters.has("label!") && self.filters.labels("label!", labels);
        is_old && !is_excluded && self.filters.labels("label", labels)
    }

    /// Returns the ID and name of an unused engine network if it is to be pruned.
    pub(crate) fn select_network<'a>(&self, network: &'a Value) -> Option<(&'a str, &'a str)> {
        let labels = network["Labels"].as_object().into_iter().flatten();
        let labels: BTreeMap<String, String> =
            labels.map(|(key, value)| (key.clone(), value.as_str().unwrap_or_default().to_owned())).collect();
        let created = network["Created"].as_str().and_then(|text| clock::parse_time(text, clock::now()));
        // A network with this scope belongs to a Docker Swarm on the same engine.
        let is_local = !labels.contains_key(BRIDGE_LABEL) && network["Scope"] != "swarm";
        // Like the engine, keep config-only networks. They never have containers.
        // The next task needs the gateway network, even if no container uses it now.
        let is_kept = network["ConfigOnly"] == true || network["Name"] == GATEWAY_BRIDGE;
        let is_selected = is_local && !is_kept && self.takes(&labels, created);
        network["Id"].as_str().zip(network["Name"].as_str()).filter(|_| is_selected)
    }
}

/// `POST /networks/prune?filters`
pub(crate) async fn networks(context: &Arc<Context>, query: &Query) -> Result<HttpResponse, HttpError> {
    let filter = PruneFilter::read(query)?;
    let snapshot = read(context).await?;
    let mut deleted = match query_engine(context, &format!("/networks?filters={}", escape(UNUSED))).await {
        Ok(Ok(found)) => engine_networks(context, &filter, found).await?,
        Ok(Err(response)) => return Ok(response),
        Err(error) if snapshot.is_none() => return Err(error),
        // Cluster networks can be pruned even without an engine.
        Err(_) => Vec::new(),
    };
    if let Some(snapshot) = snapshot {
        deleted.extend(cluster_networks(context, &filter, &snapshot).await?);
    }
    Ok(body::json(StatusCode::OK, &json!({ "NetworksDeleted": deleted })))
}

async fn engine_networks(
    context: &Context,
    filter: &PruneFilter,
    found: Vec<Value>,
) -> Result<Vec<String>, HttpError> {
    let mut deleted = Vec::new();
    for network in found {
        let Some((id, name)) = filter.select_network(&network) else { continue };
        // The engine rejects this if a container has connected in the meantime.
        let (status, _, _) = context
            .server
            .engine
            .send_bodyless(&Method::DELETE, &format!("/networks/{}", escape(id)))
            .await?;
        if status.is_success() {
            deleted.push(name.to_owned());
        }
    }
    Ok(deleted)
}

pub(crate) async fn cluster_networks(
    context: &Context,
    filter: &PruneFilter,
    snapshot: &Snapshot,
) -> Result<Vec<String>, HttpError> {
    let mut deleted = Vec::new();
    for network in snapshot.state.networks() {
        let fits = filter.takes(&network.spec.labels, Some(network.meta.created_at));
        let is_retained =
            snapshot.state.releases().iter().any(|it| releases::uses(it, ObjectId::Network(network.id)));
        if !fits || is_retained {
            continue;
        }
        stale_attachments::release(context, &snapshot.state, network.id).await;
        if is_used(&context.api.state()?, network.id) {
            continue;
        }
        let there = Expect::Exists(ObjectId::Network(network.id));
        match context.propose(vec![there], vec![Write::NetworkRemove(network.id)]).await {
            Ok(_) => deleted.push(network.spec.name.clone()),
            // The network came into use or was removed concurrently, or a rollback may still need
            // it.
            Err(error) if matches!(error.status, StatusCode::FORBIDDEN | StatusCode::NOT_FOUND) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(deleted)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filter(filters: &str) -> Result<PruneFilter, HttpError> {
        PruneFilter::read(&Query::parse(Some(&format!("filters={}", escape(filters))))?)
    }

    #[test]
    fn config_only_and_gateway_networks_are_not_pruned() {
        let network = |is_config: bool| json!({"Id": "f00", "Name": "range", "ConfigOnly": is_config});
        let filter = filter("{}").unwrap();
        assert_eq!(filter.select_network(&network(false)), Some(("f00", "range")));
        assert_eq!(filter.select_network(&network(true)), None);
        assert_eq!(filter.select_network(&json!({"Id": "f01", "Name": GATEWAY_BRIDGE})), None);
    }

    #[test]
    fn prune_filter_matches_labels_and_age() {
        let labels = BTreeMap::from([("a".to_owned(), "1".to_owned()), ("b".to_owned(), String::new())]);
        let hour_ago = Timestamp(clock::now().0 - 3_600_000);
        for (filters, taken) in [
            ("{}", true),
            (r#"{"label":["a"]}"#, true),
            (r#"{"label":["a=2"]}"#, false),
            (r#"{"label!":["a"]}"#, false),
            (r#"{"label!":["a=2"]}"#, true),
            (r#"{"label!":["a","c"]}"#, true),
            (r#"{"label":["b"],"until":["30m"]}"#, true),
            (r#"{"until":{"2h":true}}"#, false),
            (r#"{"until":["2000-01-01"]}"#, false),
        ] {
            assert_eq!(filter(filters).unwrap().takes(&labels, Some(hour_ago)), taken, "{filters}");
        }
        assert!(
            !filter(r#"{"until":["1h"]}"#).unwrap().takes(&labels, None),
            "a network of unknown age must be kept"
        );
        for filters in [r#"{"until":["soon"]}"#, r#"{"until":["1h","2h"]}"#, r#"{"name":["a"]}"#] {
            assert!(filter(filters).is_err(), "{filters}");
        }
    }
}
