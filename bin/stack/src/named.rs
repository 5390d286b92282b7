//! Resolves the objects that a project names against those in the cluster.
//!
//! | Object | Is missing | Belongs to another stack |
//! |---|---|---|
//! | An external network, secret or config | An error | Used |
//! | An external volume | An error. A stack file creates it, as in Swarm | Used |
//! | A network with a `name` | Created | Used. A stack file is rejected, as in Swarm |
//!
//! None of this grants access. The cluster checks every use against the owner of the object.

use serde_json::json;
use shoal_api_types as types;
use shoal_api_types::v1::operations::ListVolumes;
use shoal_model::labels::stack_of;
use shoal_model::limits::{CONTENT_NAME_BYTES_MAX, NETWORK_NAME_BYTES_MAX, SERVICE_NAME_BYTES_MAX};

use crate::api::{Transport, call, decode, encode, get};
use crate::compose::{ComposeError, ContentSource, Location, NamedVolume, Network, Project};
use crate::objects::list_in_stack;
use crate::{Cause, Error, Result, versions};

/// Checks the project's names and external objects. A network that it shares becomes external.
pub(crate) async fn resolve(api: &dyn Transport, stack: &str, project: &mut Project) -> Result {
    let is_compose = project.dialect.is_compose();
    if is_compose {
        reject(long_names(project, stack), Cause::Invalid)?;
        check_volumes(api, project).await?;
    }

    let own: Vec<types::Network> = list_in_stack(api, "/networks?", stack).await?;
    for network in &mut project.networks {
        let existing = own.iter().find(|it| it.name() == network.name);
        match existing {
            _ if network.body.is_none() => check_external_network(api, network).await?,
            Some(existing) => compare(api, network, existing, "remove the stack and deploy it again")?,
            None if is_compose && !network.name.starts_with(&format!("{stack}_")) => {
                share_network(api, network).await?;
            }
            None => {}
        }
    }

    for content in project.contents.iter().filter(|it| it.source == ContentSource::External) {
        let found = versions::current(api, content.kind.noun(), &content.name).await;
        found.map_err(|error| locate(error, &content.location))?;
    }
    Ok(())
}

fn reject(errors: Vec<ComposeError>, cause: Cause) -> Result {
    if errors.is_empty() { Ok(()) } else { Err(Error::File { errors, cause }) }
}

/// Compose has no such limits, and the files do not show the names that exceed them.
fn long_names(project: &Project, stack: &str) -> Vec<ComposeError> {
    let check = |name: &str, limit: usize, location: &Location, remedy: &str| {
        let excess = name.len().checked_sub(limit).filter(|excess| *excess > 0)?;
        let mut problem = format!("invalid name {name:?}: expected at most {limit} characters. {remedy}");
        if name.starts_with(stack) && stack.len() > excess {
            let most = stack.len() - excess;
            problem += &format!(", or give the project a `name` of at most {most} characters");
        }
        Some(location.error(problem))
    };

    let rename = "Use a shorter key, with the present one in the `aliases` of its networks";
    let services = project.services.iter();
    let services =
        services.filter_map(|it| check(&it.name, SERVICE_NAME_BYTES_MAX, &it.location(""), rename));

    let name = "Give it a shorter `name`";
    let networks = project.networks.iter();
    let networks = networks.filter_map(|it| check(&it.name, NETWORK_NAME_BYTES_MAX, &it.location, name));
    let contents = project.contents.iter();
    let contents = contents.filter_map(|it| check(&it.name, CONTENT_NAME_BYTES_MAX, &it.location, name));

    services.chain(networks).chain(contents).collect()
}

/// An engine would create a missing volume, and the service would start without its data.
async fn check_volumes(api: &dyn Transport, project: &Project) -> Result {
    let mounts = || project.services.iter().flat_map(|service| service.spec.mounts());
    let is_needed = |volume: &&NamedVolume| {
        // Only a node can expand a template.
        volume.is_external && !volume.name.contains("{{") && mounts().any(|it| it.source() == volume.name)
    };
    let mut missing = Vec::from_iter(project.volumes.iter().filter(is_needed));
    if missing.is_empty() {
        return Ok(());
    }

    let existing = call(api, ListVolumes {}).await?;
    missing.retain(|volume| existing.iter().all(|it| it.name != volume.name));

    let error = |NamedVolume { name, location, .. }: &NamedVolume| {
        location.error(format!(
            "external volume {name} not found: run `docker volume create {name}` on a node, or remove \
             `external`. A tenant also needs the grant volume:{name}"
        ))
    };
    reject(missing.into_iter().map(error).collect(), Cause::Conflict)
}

async fn find_network(api: &dyn Transport, network: &Network) -> Result<Option<types::Network>> {
    match get(api, &format!("/networks/{}", encode(&network.name))).await {
        Err(Error::Rejected { status: 404, .. }) => Ok(None),
        found => found.map(Some).map_err(|error| locate(error, &network.location)),
    }
}

async fn check_external_network(api: &dyn Transport, network: &Network) -> Result {
    let name = &network.name;
    // These networks are predefined on every Docker engine.
    if matches!(name.as_str(), "host" | "bridge" | "none") || find_network(api, network).await?.is_some() {
        return Ok(());
    }

    let problem = format!("external network {name} not found: create it with `shoal network create {name}`");
    Err(Error::conflict(network.location.error(problem)))
}

/// Uses the overlay network that already has the name, if there is one.
async fn share_network(api: &dyn Transport, network: &mut Network) -> Result {
    let found = match find_network(api, network).await {
        // The cluster explains why the stack cannot create it either.
        Err(Error::File { cause: Cause::Denied, .. }) => None,
        found => found?,
    };
    let is_same = |it: &types::Network| it.name() == network.name && it.driver.as_deref() == Some("overlay");
    let Some(existing) = found.filter(is_same) else { return Ok(()) };

    let creator = existing.labels.as_ref().and_then(stack_of);
    let creator = creator.map_or_else(|| "already exists".to_owned(), |it| format!("belongs to stack {it}"));
    let problem =
        format!("network {} {creator}, and is shared: set `external: true` to confirm", network.name);
    api.warn(network.location.error(problem).to_string());

    compare(api, network, &existing, "use another name")?;
    network.body = None;
    Ok(())
}

/// Warns if an existing network lacks the settings in the file.
fn compare(api: &dyn Transport, network: &Network, existing: &types::Network, remedy: &str) -> Result {
    let wanted: types::Network = decode(&json!(network.body))?;
    let flags = |it: &types::Network| (it.is_attachable(), it.is_internal(), it.has_ipv6());
    let has_subnet = |subnet: &str| existing.subnets().iter().any(|it| it.subnet() == subnet);

    if flags(&wanted) != flags(existing) || !wanted.subnets().iter().all(|it| has_subnet(it.subnet())) {
        let problem = format!("the existing network has other settings and is kept: {remedy} to apply them");
        api.warn(network.location.error(problem).to_string());
    }
    Ok(())
}

/// Attributes a missing object or a missing permission to a key of the stack file.
fn locate(error: Error, location: &Location) -> Error {
    match error {
        Error::Failed(message) => Error::conflict(location.error(message)),
        Error::Rejected { status: 403, message } => {
            Error::File { errors: vec![location.error(message)], cause: Cause::Denied }
        }
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use serde_json::Value;
    use shoal_api_types::v1::Volume;

    use super::*;
    use crate::api::Request;
    use crate::compose::testing::compose_project;
    use crate::compose::{Dialect, STACK_LABEL};

    /// Has the volume `books`, the network `front` of another stack, and the engine's network `local`.
    struct Cluster;

    #[async_trait::async_trait]
    impl Transport for Cluster {
        async fn request(&self, request: &Request) -> Result<Value> {
            Ok(match request.path.as_str() {
                "/shoal/v1/volumes" => json!([Volume { name: "books".into(), ..Volume::default() }]),
                "/networks/front" => {
                    json!({"Name": "front", "Driver": "overlay", "Labels": {STACK_LABEL: "proxy"}})
                }
                "/networks/local" => json!({"Name": "local", "Driver": "bridge"}),
                path if path.starts_with("/networks?") => json!([]),
                _ => return Err(Error::Rejected { status: 404, message: String::new() }),
            })
        }

        fn warn(&self, _: String) {}
    }

    fn resolved(stack: &str, text: &str, dialect: Dialect) -> Result<Project, String> {
        let mut project = Project { dialect, ..compose_project(stack, &[("compose.yaml", text)]).0 };

        let polled =
            pin!(resolve(&Cluster, stack, &mut project)).poll(&mut Context::from_waker(Waker::noop()));
        let Poll::Ready(result) = polled else { panic!("the cluster responds at once") };
        result.map(|()| project).map_err(|error| error.to_string())
    }

    #[test]
    fn missing_external_volume_is_an_error_only_if_a_project_mounts_it() {
        let text = |key: &str| {
            format!(
                "services: {{db: {{image: db, volumes: ['{key}:/data']}}}}
volumes: {{books: {{external: true}}, typo: {{external: true}}}}"
            )
        };

        let error = resolved("shop", &text("typo"), Dialect::Compose).unwrap_err();
        assert!(error.contains("compose.yaml:2: volumes.typo: external volume typo not found"), "{error}");
        assert!(resolved("shop", &text("books"), Dialect::Compose).is_ok());
        assert!(resolved("shop", &text("typo"), Dialect::Stack).is_ok());
    }

    #[test]
    fn only_a_project_shares_an_existing_overlay_network() {
        for (name, dialect, is_shared) in [
            ("front", Dialect::Compose, true),
            ("front", Dialect::Stack, false),
            ("local", Dialect::Compose, false),
            ("new", Dialect::Compose, false),
        ] {
            let text = format!("services: {{web: {{image: web}}}}\nnetworks: {{default: {{name: {name}}}}}");
            let project = resolved("shop", &text, dialect).unwrap();

            assert_eq!(project.networks[0].body.is_none(), is_shared, "{name}, {dialect:?}");
        }
    }

    #[test]
    fn error_for_a_long_name_has_the_length_that_fits() {
        let text = "services: {background-worker: {image: web}}";

        let error = resolved(&"a".repeat(50), text, Dialect::Compose).unwrap_err();
        assert!(error.contains("services.background-worker: invalid name"), "{error}");
        assert!(error.contains("a `name` of at most 45 characters"), "{error}");
        assert!(resolved(&"a".repeat(45), text, Dialect::Compose).is_ok());
    }
}
