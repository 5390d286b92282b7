//! A proxy's side of its session with the daemon.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use shoal_agent::dns::NameTable;
use shoal_agent::feed::View;
use shoal_agent::mesh::{IngressConfig, Route, RouteOwner, Routes};
use shoal_model::version::ShoalVersion;
use shoal_model::{BoxFuture, ServiceId, TaskId};
use tokio::net::UnixStream;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};

use super::messages::{self, Call, Hello, Response, ToDaemon, ToProxy};
use crate::dns::DnsServer;
use crate::driver::Driver;
use crate::mesh::{Addresses, Broker, Leader, Location, RESTART_TIMEOUT};

/// Maximum number of messages that wait to be sent.
const QUEUE_MAX: usize = 1_024;
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a session has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ended {
    /// The daemon has exited or hangs.
    Lost,
    Stopped,
    Left,
}

/// The proxy's requests to the daemon.
#[derive(Default)]
pub(super) struct Calls(Mutex<CallsState>);

#[derive(Default)]
struct CallsState {
    /// `None` without a session.
    queue: Option<mpsc::Sender<ToDaemon>>,
    last_number: u64,
    waiting: BTreeMap<u64, oneshot::Sender<Result<Response, String>>>,
}

impl Calls {
    async fn call(&self, call: Call) -> Result<Response, String> {
        let unavailable = || "the daemon does not respond".to_owned();
        let (sender, response) = oneshot::channel();
        {
            let mut state = self.0.lock();
            state.last_number += 1;
            let number = state.last_number;
            state
                .queue
                .as_ref()
                .and_then(|it| it.try_send(ToDaemon::Call(number, call)).ok())
                .ok_or_else(unavailable)?;
            state.waiting.retain(|_, caller| !caller.is_closed());
            state.waiting.insert(number, sender);
        }
        timeout(CALL_TIMEOUT, response).await.ok().and_then(Result::ok).ok_or_else(unavailable)?
    }
}

impl Addresses for Calls {
    fn of(&self, task: TaskId) -> BoxFuture<'_, Result<Location, String>> {
        Box::pin(async move {
            let Response::Location(location) = self.call(Call::Locate(task)).await? else {
                return Err("unexpected response".into());
            };
            Ok(location)
        })
    }
}

impl Leader for Calls {
    fn wake(&self, service: ServiceId) -> BoxFuture<'_, Result<Option<Duration>, String>> {
        Box::pin(async move {
            let Response::Hold(hold) = self.call(Call::Wake(service)).await? else {
                return Err("unexpected response".into());
            };
            Ok(hold)
        })
    }
}

/// The routes and names received in all sessions.
#[derive(Default)]
pub(super) struct Tables {
    routes: BTreeMap<RouteOwner, Arc<Route>>,
    names: NameTable,
    ingress: IngressConfig,
    pub(super) has_routes: bool,
}

pub(super) struct Session<'a> {
    pub(super) names: &'a DnsServer,
    pub(super) broker: Option<&'a Broker>,
    pub(super) driver: &'a RefCell<Option<Driver>>,
    pub(super) calls: &'a Calls,
    pub(super) tables: &'a RefCell<Tables>,
}

impl Session<'_> {
    /// Follows the daemon. Returns how the session has ended, and when the daemon was last heard.
    pub(super) async fn run(&self, stream: &mut UnixStream, hello: &Hello) -> (Ended, Instant) {
        let ((mut reader, mut writer), (queue, mut queued)) = (stream.split(), mpsc::channel(QUEUE_MAX));
        self.calls.0.lock().queue = Some(queue.clone());
        let format = Cell::new(ShoalVersion::BASE);
        let write = async {
            messages::send(&mut writer, hello, ShoalVersion::BASE).await?;
            while let Some(message) = queued.recv().await {
                messages::send(&mut writer, &message, format.get()).await?;
            }
            io::Result::Ok(())
        };
        let (mut heard_at, mut view) = (Instant::now(), View::default());
        let read = async {
            loop {
                let receive = async {
                    let (message, version) = messages::receive(&mut reader).await?;
                    format.set(version);
                    io::Result::Ok(message)
                };
                match timeout(RESTART_TIMEOUT, receive).await {
                    Ok(Ok(ToProxy::Stop)) => return Ended::Stopped,
                    Ok(Ok(ToProxy::Leave)) => return Ended::Left,
                    Ok(Ok(ToProxy::Heartbeat)) => drop(queue.try_send(ToDaemon::Heartbeat)),
                    Ok(Ok(message)) => self.apply(message, &mut view),
                    Ok(Err(error)) if error.kind() == io::ErrorKind::InvalidData => {
                        tracing::debug!(%error, "ignored a message of a newer daemon");
                    }
                    Ok(Err(_)) | Err(_) => return Ended::Lost,
                }
                heard_at = Instant::now();
            }
        };
        let ended = tokio::select! {
            biased;
            ended = read => ended,
            _ = write => Ended::Lost,
        };
        let mut calls = self.calls.0.lock();
        (calls.queue, calls.waiting) = (None, BTreeMap::new());
        (ended, heard_at)
    }

    /// `view` is the catalog as this session has sent it.
    fn apply(&self, message: ToProxy, view: &mut View) {
        match message {
            ToProxy::Routes(updates) => self.set_routes(updates),
            ToProxy::Catalog(updates) => {
                updates.into_iter().for_each(|update| view.apply(update));
                self.names.update_consul(|zone| zone.view = view.clone());
            }
            ToProxy::Exclusions(exclusions) => {
                self.broker.iter().for_each(|it| it.set_silent_nodes(exclusions.silent_without_leader()));
                self.update_names(|names| names.set_has_leader(exclusions.has_leader));
                self.names.update_consul(|zone| zone.exclusions = exclusions);
            }
            ToProxy::Resolver(id, resolver) => self.update_names(|names| names.set_resolver(id, resolver)),
            ToProxy::Perimeter(perimeter) => {
                if let Some(driver) = &*self.driver.borrow() {
                    driver.set_perimeter(perimeter);
                }
            }
            ToProxy::Ingress(changes) => {
                let config = &mut self.tables.borrow_mut().ingress;
                config.apply(changes);
                self.broker.iter().for_each(|broker| broker.set_ingress(config));
            }
            ToProxy::Origins(origins) => self.broker.iter().for_each(|it| it.set_origins(&origins)),
            ToProxy::PeerRestarting(node) => self.broker.iter().for_each(|it| it.peer_restarting(node)),
            ToProxy::Response(number, response) => {
                if let Some(caller) = self.calls.0.lock().waiting.remove(&number) {
                    let _ = caller.send(response);
                }
            }
            ToProxy::Heartbeat | ToProxy::Stop | ToProxy::Leave => {}
        }
    }

    fn set_routes(&self, updates: Vec<Routes>) {
        let tables = &mut *self.tables.borrow_mut();
        let mut changes: Vec<_> =
            updates.into_iter().flat_map(|it| it.apply_to(&mut tables.routes)).collect();
        changes.iter().for_each(|change| tables.names.apply(change));
        tables.has_routes = true;
        // Update DNS first, so that a lookup never returns a task that the mesh has already
        // dropped.
        self.names.set_table(Arc::new(tables.names.clone()));
        // Hostname routes are only for DNS. Their tasks are also covered by their service's route.
        changes.retain(|change| !change.is_hostname_route());
        self.broker.iter().for_each(|broker| broker.follow(&changes));
    }

    fn update_names(&self, change: impl FnOnce(&mut NameTable)) {
        let mut tables = self.tables.borrow_mut();
        change(&mut tables.names);

        if tables.has_routes {
            self.names.set_table(Arc::new(tables.names.clone()));
        }
    }
}
