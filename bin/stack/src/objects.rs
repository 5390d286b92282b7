//! The objects that make up a deployed stack.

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

/// The result of [`Object::remove`].
#[derive(Debug, PartialEq, Eq)]
pub enum Removal {
    Removed,
    /// A project's network stays, because the service with this name is not the project's and uses it.
    KeptFor(String),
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

    /// Removes the object of `stack`. Succeeds if it was removed concurrently.
    pub async fn remove(&self, api: &dyn Transport, stack: &str) -> Result<Removal> {
        let Self { kind, id, name } = self;
        match Request::delete(format!("/{kind}s/{}", encode(id))).send(api).await {
            Ok(_) | Err(Error::Rejected { status: 404, .. }) => Ok(Removal::Removed),
            Err(Error::Rejected { status, message }) => match self.other_user(api, stack).await {
                Some(service) => Ok(Removal::KeptFor(service)),
                None => Err(Error::Rejected { status, message: format!("{kind} {name}: {message}") }),
            },
            Err(error) => Err(error),
        }
    }

    /// Returns a service that shares this network of a Compose project, if one is known.
    async fn other_user(&self, api: &dyn Transport, stack: &str) -> Option<String> {
        if self.kind != "network" {
            return None;
        }
        call(api, InspectStack { name: stack.to_owned() }).await.ok()?.settings?;

        let services: Vec<Service> = get_list(api, "/services").await.ok()?;
        let mut others = services.iter().map(Service::spec).filter(|it| stack_of(it.labels()) != Some(stack));
        let is_this = |target: &str| target == self.id || target == self.name;
        others
            .find(|spec| spec.networks().iter().any(|it| is_this(it.target())))
            .map(|it| it.name().to_owned())
    }
}
