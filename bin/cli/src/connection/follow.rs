//! Keeps the hosts of a connection, and its context, in line with the cluster's managers.
//!
//! A refresh follows one of the command's own requests, whose connection it reuses. It never makes
//! the command fail.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use hyper::{Request, Response};
use serde::de::DeserializeOwned;
use serde_json::Value;
use shoal_api_types::v1::RemoteAccess;
use shoal_api_types::{Node, SystemInfo};
use tokio::sync::Mutex;

use super::context::{ContextFile, Observation};
use super::endpoint::{Endpoint, get};
use super::failover::{Connection, MANAGER_PROBE, can_serve};
use super::managers;
use crate::error::ClientError;
use crate::host::Host;
use crate::output::text;

const REFRESH_INTERVAL: Duration = Duration::from_secs(300);
const READ_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct Follower {
    /// Whether the command needs the current managers, even if there is no context to update.
    is_required: AtomicBool,
    state: Mutex<State>,
}

struct State {
    observation: Observation,
    /// The host in use at the last attempt to refresh. Another one means a failover.
    host: Host,
    /// Whether this process has received a list of managers.
    has_refreshed: bool,
}

impl Follower {
    pub(crate) fn new(connection: &Connection) -> Self {
        let observation = match &connection.context {
            Some(context) => context.observation(),
            None => Observation { managers: Some(Vec::new()), ..Observation::default() },
        };
        let state = State { observation, host: connection.host(), has_refreshed: false };

        Self { is_required: AtomicBool::new(false), state: Mutex::new(state) }
    }

    pub(crate) fn require(&self) {
        self.is_required.store(true, Ordering::Relaxed);
    }

    /// Like [`Connection::fetch`], but also refreshes the managers if that is due.
    pub(crate) async fn fetch(
        &self,
        connection: &Connection,
        request: Request<Bytes>,
        limit: Duration,
    ) -> Result<Response<Bytes>, ClientError> {
        let is_required = self.is_required.load(Ordering::Relaxed);
        if !is_required && connection.context.is_none() {
            return connection.fetch(request, limit).await;
        }

        if !request.method().is_safe() && request.uri().path().starts_with("/nodes/") {
            return self.change_node(connection, request, limit).await;
        }

        let response = connection.fetch(request, limit).await?;
        if is_current(&response)
            && let Ok(mut state) = self.state.try_lock()
            && state.is_due(connection, is_required)
        {
            state.refresh(connection).await;
        }
        Ok(response)
    }

    async fn change_node(
        &self,
        connection: &Connection,
        request: Request<Bytes>,
        limit: Duration,
    ) -> Result<Response<Bytes>, ClientError> {
        // The change may demote the only known manager, which then cannot name the others.
        let mut state = self.state.lock().await;
        if !state.has_refreshed {
            state.refresh(connection).await;
        }

        let response = connection.fetch(request, limit).await?;
        if response.status().is_success() && connection.fetch(get(MANAGER_PROBE), READ_TIMEOUT).await.is_ok()
        {
            state.refresh(connection).await;
        }
        Ok(response)
    }
}

impl State {
    fn is_due(&self, connection: &Connection, is_required: bool) -> bool {
        let is_old = now().abs_diff(self.observation.checked_at) >= REFRESH_INTERVAL.as_secs();
        let is_outdated = is_old || self.host != connection.host();

        if is_required {
            return is_outdated || !self.has_refreshed;
        }
        // A read-only context would be refreshed by every command.
        is_outdated && connection.context.as_ref().is_some_and(ContextFile::is_writable)
    }

    async fn refresh(&mut self, connection: &Connection) {
        let (endpoint, known) = (connection.endpoint(), connection.hosts());
        (self.host, self.observation.checked_at) = (endpoint.host.clone(), now());
        let Some(mut managers) = Box::pin(self.read_managers(&endpoint, &known)).await else { return };

        let before = self.observation.managers(&known);
        let hosts = managers::merge(&known, &before, &managers);
        Box::pin(connection.replace_hosts(hosts)).await;
        (self.host, self.has_refreshed) = (connection.host(), true);

        // A former manager that is still in use must not pass for the user's choice later.
        if before.contains(&self.host) && !managers.contains(&self.host) {
            managers.push(self.host.clone());
        }
        self.observation.managers = Some(managers.iter().map(Host::to_string).collect());

        if let Some(context) = &connection.context {
            // The earlier list still works, so a failure does not concern the command.
            let _ = context.update(&known, &connection.hosts(), &self.observation);
        }
    }

    async fn read_managers(&mut self, endpoint: &Endpoint, known: &[Host]) -> Option<Vec<Host>> {
        let nodes: Vec<Node> = read(endpoint, MANAGER_PROBE).await?;
        if let Host::Tls(addr) = &endpoint.host {
            let remote: RemoteAccess = read(endpoint, "/shoal/v1/remote").await?;
            // The port can also come from a node's own configuration, which the others need not share.
            return Some(if remote.enabled {
                managers::over_tls(&nodes, &remote, addr)
            } else {
                self.observation.managers(known)
            });
        }

        // Unlike TLS, SSH still accepts a removed host that has joined another cluster.
        let swarm: Value = read(endpoint, "/swarm").await?;
        let id = text(&swarm, "/ID");
        if self.observation.cluster.get_or_insert_with(|| id.to_owned()).as_str() != id {
            print_status!(
                "warning: {} now belongs to another cluster: to recreate the context, repeat `shoal cluster \
                 create` with the current hosts",
                endpoint.host
            );
            self.has_refreshed = true;
            return None;
        }
        Some(managers::over_ssh(&nodes, known))
    }
}

/// Returns whether a host other than the one in use responds as a manager that is not `leaving`.
pub(crate) async fn can_fail_over(connection: &Connection, leaving: &[Node]) -> bool {
    for endpoint in connection.endpoints().into_iter().skip(1) {
        let Some(info) = read::<SystemInfo>(&endpoint, "/info").await else { continue };
        let stays = leaving.iter().all(|node| node.id() != info.node_id());

        if stays && read::<Value>(&endpoint, MANAGER_PROBE).await.is_some() {
            return true;
        }
    }
    false
}

async fn read<T: DeserializeOwned>(endpoint: &Endpoint, path: &'static str) -> Option<T> {
    let response = endpoint.send::<Bytes>(&get(path), READ_TIMEOUT).await.ok().filter(is_current)?;
    serde_json::from_slice(response.body()).ok()
}

fn is_current(response: &Response<Bytes>) -> bool {
    response.status().is_success() && can_serve(response)
}

fn now() -> u64 {
    crate::clock::now().unix_timestamp().unsigned_abs()
}
