//! The copies of cluster containers on a simulated engine.

use std::sync::Arc;

use shoal_agent::attach::StandaloneContainer;
use shoal_agent::task::{CreateFailure, EngineCreated, NewContainer};
use shoal_model::{ClusterContainer, ContainerState, CreateRequest, NetworkRequest, Secret};

use super::containers::Engine;

/// One generation of a cluster container on an engine.
#[derive(Debug, Clone)]
pub struct ContainerCopy {
    pub host: usize,
    pub engine_id: String,
    pub state: ContainerState,
    /// The record from which the copy was created.
    pub record: Arc<ClusterContainer>,
}

/// Returns a create request for a simulated engine. The request body is the name of a network, or
/// is empty.
#[must_use]
pub fn create_request(network: &str) -> CreateRequest {
    CreateRequest { body: Secret(network.into()), ..CreateRequest::default() }
}

pub(super) fn requested_networks(request: &CreateRequest) -> Vec<NetworkRequest> {
    let name = std::str::from_utf8(&request.body.0).ok().filter(|name| !name.is_empty());
    name.map(|name| NetworkRequest { network: name.to_owned(), aliases: Vec::new() }).into_iter().collect()
}

fn rejected(status: u16, message: &str) -> CreateFailure {
    CreateFailure::Rejected { status, message: format!("simulated: {message}") }
}

fn unknown(error: impl ToString) -> CreateFailure {
    CreateFailure::Unknown(error.to_string())
}

impl Engine {
    pub(super) async fn create_copy(&self, new: NewContainer<'_>) -> Result<EngineCreated, CreateFailure> {
        self.ensure_responsive().map_err(|_| rejected(503, "the engine is not running"))?;
        let record = Arc::new(new.container.clone());
        let memberships = new.attachment.into_iter().flat_map(|attachment| &attachment.networks);
        let container = StandaloneContainer {
            name: record.name.clone(),
            attachment: new.attachment.map(|attachment| attachment.id),
            networks: memberships.map(|membership| membership.network.name.to_string()).collect(),
            owner: Some((record.id, record.generation)),
            state: ContainerState::Created,
            ..StandaloneContainer::default()
        };
        let (engine, wipes) = (self.clone(), self.wipes());
        // Like Docker, complete the request even if the caller is cancelled.
        let creating = tokio::spawn(async move {
            engine.respond().await.map_err(unknown)?;
            engine.creation_delay().await;
            if engine.should_inject(|rates| rates.prepare_fails) {
                return Err(rejected(500, "the container cannot be created"));
            }
            if engine.wipes() != wipes {
                return Err(unknown("simulated machine is lost"));
            }
            let engine_id = engine.standalone.add_copy(engine.host, container, &record);
            let engine_id = engine_id.ok_or_else(|| rejected(409, "the name is already in use"))?;
            for volume in &record.spec.volumes {
                engine.volumes.create(volume);
            }
            engine.note(format!("creates {} ({}, generation {})", record.name, record.id, record.generation));
            // The response is lost if the daemon has died in the meantime.
            engine.respond().await.map_err(unknown)?;
            Ok(EngineCreated { engine_id, warnings: Vec::new() })
        });
        creating.await.map_err(unknown)?
    }
}
