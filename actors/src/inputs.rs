//! Prepares a task's inputs before its container is created: expands templates and fetches secrets
//! and configs.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use shoal_agent::task::{ControllerError, Input, InputRequest, input};
use shoal_model::template::{Expansion, NodeAttributes, TaskFile, templates};
use shoal_model::{ContainerSpec, Grant, MountKind, NodeDescription, NodeId, RegistryAuth, Task, TaskSpec};
use shoal_net::{Endpoint, Peer};
use shoal_raft::RaftHandle;
use shoal_wire::Kind;
use shoal_wire::v1::{InputResponse, Outcome};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use crate::peer_addresses::PeerAddresses;
use crate::socket_mounts::ApiSockets;

/// Timeout for one manager's response. A secret is at most half a megabyte.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for resolving bind mount sources, which may be on an unresponsive network file system.
const BIND_SOURCE_TIMEOUT: Duration = Duration::from_secs(10);
/// Substring of every template that reads the service's labels.
const LABELS: &str = "Labels";

/// Fetches a task's inputs from the managers.
pub(crate) struct Inputs {
    pub(crate) node: NodeId,
    pub(crate) endpoint: Endpoint,
    pub(crate) addresses: PeerAddresses,
    pub(crate) api_sockets: Option<ApiSockets>,
    /// This node's description, for the `.Node` template fields.
    pub(crate) description: watch::Receiver<NodeDescription>,
    pub(crate) expander: Expander,
}

/// The secrets and configs of a task.
#[derive(Default)]
pub(crate) struct Files {
    pub(crate) files: Vec<TaskFile>,
    /// Keeps other tasks from expanding their templates while these results are in memory.
    pub(crate) permit: Option<OwnedSemaphorePermit>,
}

/// Expands the templates of one task at a time, which bounds the total memory used for expansion.
pub(crate) struct Expander {
    permits: Arc<Semaphore>,
    uses_thread: bool,
}

impl Expander {
    pub(crate) fn new(uses_thread: bool) -> Self {
        Self { permits: Arc::new(Semaphore::new(1)), uses_thread }
    }

    async fn run<T: Send + 'static>(
        &self,
        expand: impl FnOnce() -> T + Send + 'static,
    ) -> Result<(T, Option<OwnedSemaphorePermit>), ControllerError> {
        let permit = Arc::clone(&self.permits).acquire_owned().await.ok();
        // The thread owns the permit because the thread keeps running, and using memory, even if
        // the step is cancelled.
        self.unblock(move || (expand(), permit)).await
    }

    /// Runs work that may block without stalling the actors.
    async fn unblock<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ControllerError> {
        let failed = |_| ControllerError::Task("failed to prepare the container's settings".to_owned());
        crate::blocking::unblock(self.uses_thread, work).await.map_err(failed)
    }
}

impl Inputs {
    /// Returns the task with its templates expanded, and its secret and config files. No files are
    /// fetched if `is_created` is set, because the container then already exists and has its files.
    pub(crate) async fn of<'a>(
        &self,
        task: &'a Task,
        is_created: bool,
    ) -> Result<(Cow<'a, Task>, Files), ControllerError> {
        let container = &task.spec.container;
        let grants = if is_created { &[][..] } else { &container.grants };
        let has_binds = container.mounts.iter().any(|mount| mount.kind == MountKind::Bind);
        let sockets = self.api_sockets.as_ref().filter(|_| has_binds);
        let (mut container, files) = if !grants.is_empty() || templates(container).next().is_some() {
            self.expand(task, grants).await?
        } else if sockets.is_some() {
            (container.clone(), Files::default())
        } else {
            return Ok((Cow::Borrowed(task), Files::default()));
        };
        if let Some(sockets) = sockets.cloned() {
            let substituted = self.expander.unblock(move || {
                sockets.substitute(&mut container);
                container
            });
            container = tokio::time::timeout(BIND_SOURCE_TIMEOUT, substituted).await.map_err(|_| {
                ControllerError::Unavailable(
                    "failed to resolve the source of a bind mount: timed out".to_owned(),
                )
            })??;
        }
        let spec = Arc::new(TaskSpec { container, ..TaskSpec::clone(&task.spec) });
        Ok((Cow::Owned(Task { spec, ..task.clone() }), files))
    }

    /// Fetches the secrets and configs in `grants`, and expands all templates.
    async fn expand(&self, task: &Task, grants: &[Grant]) -> Result<(ContainerSpec, Files), ControllerError> {
        let container = &task.spec.container;
        let contents = self.contents(task, grants).await?;
        let in_files = contents.iter().filter(|(_, is_template)| *is_template);
        let in_files = in_files.map(|(file, _)| String::from_utf8_lossy(&file.data.0));
        let uses_labels = templates(container).any(|text| text.contains(LABELS))
            || in_files.into_iter().any(|text| text.contains(LABELS));
        let labels = if uses_labels { self.service_labels(task).await? } else { BTreeMap::new() };
        let description = self.description.borrow().clone();
        let (node, owned) = (self.node, task.clone());
        let expand = move || {
            let expansion = Expansion::new(&owned, &NodeAttributes::of(node, &description), &labels);
            let container = expansion.container()?;
            expansion.files(&container.env, contents).map(|files| (container, files))
        };
        let (expanded, permit) = self.expander.run(expand).await?;
        let (container, files) = expanded
            .map_err(|(name, error)| ControllerError::Task(format!("{name}: {}", error.redacted())))?;
        Ok((container, Files { files, permit }))
    }

    /// Restores the registry credentials of a task that was read from the task cache.
    pub(crate) async fn with_registry_auth<'a>(
        &self,
        task: &'a Task,
    ) -> Result<Cow<'a, Task>, ControllerError> {
        if task.spec.container.registry_auth != Some(RegistryAuth::Omitted) {
            return Ok(Cow::Borrowed(task));
        }
        let Input::RegistryAuth(auth) = self.call_manager(InputRequest::RegistryAuth(task.id)).await? else {
            return Err(unexpected_response());
        };
        let mut task = task.clone();
        Arc::make_mut(&mut task.spec).container.registry_auth = auth;
        Ok(Cow::Owned(task))
    }

    async fn service_labels(&self, task: &Task) -> Result<BTreeMap<String, String>, ControllerError> {
        match self.call_manager(InputRequest::ServiceLabels(task.id)).await? {
            Input::ServiceLabels(labels) => Ok(labels),
            _ => Err(unexpected_response()),
        }
    }

    /// Fetches the task's secrets and configs, each with a flag for whether it is a template.
    async fn contents(
        &self,
        task: &Task,
        grants: &[Grant],
    ) -> Result<Vec<(TaskFile, bool)>, ControllerError> {
        let mut files = Vec::with_capacity(grants.len());
        for grant in grants {
            match self.call_manager(InputRequest::Content(task.id, grant.content)).await? {
                Input::Content { is_template, data } => {
                    files.push((TaskFile { grant: grant.clone(), data }, is_template));
                }
                _ => return Err(unexpected_response()),
            }
        }
        Ok(files)
    }

    /// Sends the request to each manager in turn, starting with the leader.
    async fn call_manager(&self, request: InputRequest) -> Result<Input, ControllerError> {
        let mut last = "no known manager".to_owned();
        for (manager, addr) in self.addresses.candidates() {
            let peer = Peer { node_id: Some(manager), addr };
            let response = self.endpoint.call(&peer, Kind::Input, &request, RESPONSE_TIMEOUT).await;
            let response = response
                .map_err(|error| error.to_string())
                .and_then(|response| response.decode::<InputResponse>().map_err(|error| error.to_string()));
            match response {
                Ok(Outcome::Done(input)) => return Ok(input),
                Ok(Outcome::Conflict(why)) => return Err(ControllerError::Task(why)),
                Ok(Outcome::Rejected(rejected)) => return Err(ControllerError::Task(rejected.to_string())),
                Ok(Outcome::Unavailable(why)) => last = why,
                Ok(Outcome::NotLeader(_)) => {}
                Err(error) => last = error,
            }
        }
        Err(ControllerError::Unavailable(format!(
            "failed to fetch the task's secrets, configs, labels or registry credentials from a \
             manager: {last}"
        )))
    }
}

fn unexpected_response() -> ControllerError {
    ControllerError::Unavailable("unexpected response type from manager".to_owned())
}

/// Handles a node's request for a task's inputs on a manager.
pub(crate) async fn serve_input(raft: &RaftHandle, node: NodeId, request: InputRequest) -> InputResponse {
    // Secrets and configs are immutable, so a successful lookup is valid even if the local
    // cluster state is stale. Catch up with the leader only if the lookup fails.
    if let Ok(input) = input(&raft.state(), node, request) {
        return Outcome::Done(input);
    }
    if let Err(error) = raft.read_index().await {
        return Outcome::Unavailable(error.to_string());
    }
    match input(&raft.state(), node, request) {
        Ok(input) => Outcome::Done(input),
        Err(rejected) => Outcome::Conflict(rejected.to_string()),
    }
}
