//! Creates, starts and removes cluster containers.

mod http;
mod request;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;

use bollard::query_parameters::{
    InspectContainerOptions, InspectNetworkOptions, RemoveContainerOptionsBuilder, StartContainerOptions,
};
use serde_json::{Map, Value, json};
use shoal_agent::task::{ControllerError, CreateFailure, EngineCreated, NewContainer, Progress};
use shoal_model::{ClusterContainer, ClusterVolume, ImageUser};

use self::http::{escape, post};
use self::request::{EngineRequest, Host};
use crate::call::{CHANGE_TIMEOUT, INSPECT_TIMEOUT, within};
use crate::controller::DockerController;
use crate::json::parse_request;
use crate::standalone::{is_named, wanted};
use crate::{images, labels};

fn rejected(status: u16, message: impl Into<String>) -> CreateFailure {
    CreateFailure::Rejected { status, message: message.into() }
}

fn unavailable(error: &ControllerError) -> CreateFailure {
    rejected(503, error.to_string())
}

impl DockerController {
    pub(crate) async fn cluster_image(&self, container: &ClusterContainer) -> Result<String, CreateFailure> {
        let docker = self.docker().map_err(|error| unavailable(&error))?;
        let spec = container.spec.image_spec();
        if container.spec.resolved_image.is_none() {
            // As with a single engine, the client decides whether to pull.
            let found = images::id_of(docker, &spec.image).await.map_err(|error| unavailable(&error))?;
            return found
                .map(|_| spec.image.clone())
                .ok_or_else(|| rejected(404, format!("No such image: {}", spec.image)));
        }
        let progress: Progress = Arc::new(drop);
        match Box::pin(self.images.get_for(
            docker,
            container.id.as_task(),
            &spec,
            &ImageUser::Administrator,
            &progress,
        ))
        .await
        {
            Ok(image) => Ok(image.reference),
            Err(ControllerError::Task(message)) => Err(rejected(404, message.trim_end_matches([':', ' ']))),
            Err(error) => Err(unavailable(&error)),
        }
    }

    pub(crate) async fn create_cluster_container(
        &self,
        new: NewContainer<'_>,
    ) -> Result<EngineCreated, CreateFailure> {
        let body = parse_request(new.request)?;
        let missing_networks =
            &self.missing_networks(&body, &new).await.map_err(|error| unavailable(&error))?;
        let host = Host { node: self.node, missing_networks };
        let EngineRequest { body, connect } =
            request::adapt(body, &new, &host).map_err(|why| rejected(400, why))?;
        for volume in new.volumes {
            self.create_volume(volume).await?;
        }
        let version = match &*new.request.api_version {
            "" => String::new(),
            version => format!("/v{}", escape(version)),
        };
        let (name, platform) = (escape(&new.container.name), escape(&new.request.platform));
        let target = format!("{version}/containers/create?name={name}&platform={platform}");
        let (created, connected) = match post(&self.socket, &target, &body).await {
            Ok(response) => (parse_created(&response)?, BTreeSet::new()),
            Err(conflict @ CreateFailure::Rejected { status: 409, .. }) => {
                self.existing_copy(new.container).await?.ok_or(conflict)?
            }
            Err(failure) => return Err(failure),
        };
        for (network, settings) in connect.into_iter().filter(|(network, _)| !connected.contains(network)) {
            let target = format!("{version}/networks/{}/connect", escape(&network));
            let body = json!({"Container": created.engine_id, "EndpointConfig": settings});
            if let Err(failure) = post(&self.socket, &target, &body).await {
                let removed = self.remove_by_id(&created.engine_id).await;
                return Err(if removed.is_ok() {
                    failure
                } else {
                    CreateFailure::Unknown(failure.to_string())
                });
            }
        }
        Ok(created)
    }

    /// Returns the networks in the original request that a rescheduled container cannot join here.
    async fn missing_networks(
        &self,
        body: &Map<String, Value>,
        new: &NewContainer<'_>,
    ) -> Result<Vec<String>, ControllerError> {
        let mut missing = Vec::new();
        if new.container.restore.is_none() {
            return Ok(missing);
        }
        let memberships = new.attachment.map_or(&[][..], |attachment| &attachment.networks);
        for name in wanted(&body.clone().into()).into_iter().map(|wanted| wanted.network) {
            if memberships.iter().any(|membership| is_named(membership, &name)) {
                continue;
            }
            let call = self.docker()?.inspect_network(&name, None::<InspectNetworkOptions>);
            let is_usable = match within(INSPECT_TIMEOUT, call).await {
                // An overlay's bridge may exist for other containers, but this container has no
                // address in that network.
                Ok(network) => network.labels.is_none_or(|found| !found.contains_key(labels::NETWORK_ID)),
                Err(failure) if failure.status() == Some(404) => false,
                Err(failure) => return Err(failure.unavailable()),
            };
            missing.extend((!is_usable).then_some(name));
        }
        Ok(missing)
    }

    async fn create_volume(&self, volume: &ClusterVolume) -> Result<(), CreateFailure> {
        let ClusterVolume { name, driver, options, labels, .. } = volume;
        if driver.is_empty() && options.is_empty() && labels.is_empty() {
            // The engine creates it with the container.
            return Ok(());
        }
        let body = json!({"Name": name, "Driver": driver, "DriverOpts": options, "Labels": labels});
        match post(&self.socket, "/volumes/create", &body).await {
            Err(CreateFailure::Unknown(why)) => {
                Err(rejected(503, format!("failed to create volume {name}: {why}")))
            }
            result => result.map(drop),
        }
    }

    /// Returns the container that an earlier attempt has created, and its networks.
    async fn existing_copy(
        &self,
        container: &ClusterContainer,
    ) -> Result<Option<(EngineCreated, BTreeSet<String>)>, CreateFailure> {
        let docker = self.docker().map_err(|error| unavailable(&error))?;
        let call = docker.inspect_container(&container.name, None::<InspectContainerOptions>);
        let found = match within(INSPECT_TIMEOUT, call).await {
            Ok(found) => found,
            Err(failure) if failure.status() == Some(404) => return Ok(None),
            Err(failure) => return Err(CreateFailure::Unknown(failure.message())),
        };
        let owner = found.config.and_then(|config| labels::owner(&config.labels?));
        let networks = found.network_settings.and_then(|settings| settings.networks).unwrap_or_default();
        let own_id = found.id.filter(|_| owner == Some((container.id, container.generation)));
        Ok(own_id.map(|engine_id| {
            (EngineCreated { engine_id, warnings: Vec::new() }, networks.into_keys().collect())
        }))
    }

    pub(crate) async fn start_by_id(&self, engine_id: &str) -> Result<(), ControllerError> {
        let call = self.docker()?.start_container(engine_id, None::<StartContainerOptions>);
        match within(CHANGE_TIMEOUT, call).await {
            Ok(_) => Ok(()),
            Err(failure) if failure.status().is_some() => Err(ControllerError::Task(failure.message())),
            Err(failure) => Err(failure.unavailable()),
        }
    }

    pub(crate) async fn remove_by_id(&self, engine_id: &str) -> Result<(), ControllerError> {
        let options = RemoveContainerOptionsBuilder::default().force(true).v(false).build();
        match within(CHANGE_TIMEOUT, self.docker()?.remove_container(engine_id, Some(options))).await {
            Err(failure) if failure.status() != Some(404) => Err(failure.unavailable()),
            _ => Ok(()),
        }
    }
}

fn parse_created(response: &Value) -> Result<EngineCreated, CreateFailure> {
    let id = response["Id"].as_str();
    let id =
        id.ok_or_else(|| CreateFailure::Unknown("the container engine returned no container ID".into()))?;
    let warnings = response["Warnings"].as_array().into_iter().flatten().filter_map(Value::as_str);
    Ok(EngineCreated { engine_id: id.to_owned(), warnings: warnings.map(ToOwned::to_owned).collect() })
}
