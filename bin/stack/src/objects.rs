//! The objects that make up a deployed stack.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;
use shoal_api_types::v1::operations::{InspectStack, RemoveReleases};
use shoal_api_types::{Content, Network, Service};
use shoal_model::labels::stack_of;

use crate::api::{Request, Transport, call, encode, filters, get_list};
use crate::compose::STACK_LABEL;
use crate::{Error, Result};

/// Checks the name of a stack that is about to be deployed.
pub fn check_name(stack: &str) -> Result<(), String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
    if stack.starts_with(|c: char| c.is_ascii_alphanumeric()) && stack.chars().all(is_allowed) {
        return Ok(());
    }
    Err(format!(
        "invalid stack name {stack:?}: expected letters, digits, - and _, starting with a letter or digit"
    ))
}

/// Lists the objects at `path` that carry the stack's label. `path` ends with `?` or `&`.
pub async fn list_in_stack<T: DeserializeOwned>(
    api: &dyn Transport,
    path: &str,
    stack: &str,
) -> Result<Vec<T>> {
    let label = format!("{STACK_LABEL}={stack}");
    get_list(api, &format!("{path}{}", filters(&[("label", &[&label])]))).await
}

/// Stops and removes a stack's releases, and returns whether it had any. Call this before listing
/// the objects to remove, because an active release creates more.
pub async fn remove_releases(api: &dyn Transport, stack: &str) -> Result<bool> {
    match Request::of(&RemoveReleases { name: stack.to_owned() }).send(api).await {
        Ok(_) => Ok(true),
        Err(Error::Rejected { status: 404, .. }) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Returns the IDs of a Compose project's networks that stay when it is removed, each with the name of
/// another stack's service that uses it. Call this before the releases are removed.
pub async fn shared_networks(api: &dyn Transport, stack: &str) -> Result<BTreeMap<String, String>> {
    let is_project = match call(api, InspectStack { name: stack.to_owned() }).await {
        // Version 0.4 has no records.
        Err(Error::Rejected { status: 404, .. }) => false,
        record => record?.settings.is_some(),
    };
    if !is_project {
        return Ok(BTreeMap::new());
    }

    let networks: Vec<Network> = list_in_stack(api, "/networks?", stack).await?;
    let services: Vec<Service> = get_list(api, "/services").await?;
    let user_of = |network: &Network| {
        let is_this = |target: &str| target == network.id() || target == network.name();
        let mut others = services.iter().map(Service::spec).filter(|it| stack_of(it.labels()) != Some(stack));

        let user = others.find(|spec| spec.networks().iter().any(|it| is_this(it.target())))?;
        Some((network.id().to_owned(), user.name().to_owned()))
    };
    Ok(networks.iter().filter_map(user_of).collect())
}

/// A service, secret, config or network of a stack.
#[derive(Debug)]
pub struct Object {
    /// `service`, `secret`, `config` or `network`.
    pub kind: &'static str,
    pub id: String,
    pub name: String,
}

impl Object {
    /// Lists a stack's objects in the order of their removal. Services go first, because secrets and
    /// networks in use cannot be removed.
    pub async fn all(api: &dyn Transport, stack: &str) -> Result<Vec<Self>> {
        let object = |kind, id: &str, name: &str| Self { kind, id: id.to_owned(), name: name.to_owned() };
        let services: Vec<Service> = list_in_stack(api, "/services?", stack).await?;
        let mut all: Vec<Self> = services.iter().map(|it| object("service", it.id(), it.name())).collect();
        for kind in ["secret", "config"] {
            let contents: Vec<Content> = list_in_stack(api, &format!("/{kind}s?"), stack).await?;
            all.extend(contents.iter().map(|it| object(kind, it.id(), it.name())));
        }
        let networks: Vec<Network> = list_in_stack(api, "/networks?", stack).await?;
        all.extend(networks.iter().map(|it| object("network", it.id(), it.name())));
        Ok(all)
    }

    /// Removes the object. Succeeds if it was removed concurrently.
    pub async fn remove(&self, api: &dyn Transport) -> Result {
        let Self { kind, id, name } = self;
        match Request::delete(format!("/{kind}s/{}", encode(id))).send(api).await {
            Ok(_) | Err(Error::Rejected { status: 404, .. }) => Ok(()),
            Err(Error::Rejected { status, message }) => {
                Err(Error::Rejected { status, message: format!("{kind} {name}: {message}") })
            }
            Err(error) => Err(error),
        }
    }
}
