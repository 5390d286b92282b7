//! The part of the context that lasts as long as the server.

use std::convert::Infallible;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use shoal_actors::api::NodeApi;
use tower::util::BoxCloneSyncService;

use super::authenticate::Authenticator;
use super::engine_facts::FactsCache;
use super::exec_streams::ExecStreams;
use super::execs::Execs;
use super::forwards::RecordedForwards;
use super::logged_tasks::LoggedTasks;
use super::lookups::LookupCache;
use super::unread::UnreadResponses;
use super::user_queues::{LogSearches, PlanQueue, UploadTurns};
use super::user_threads::UserThreads;
use crate::http::body::HttpResponse;
use crate::http::client::Engine;
use crate::http::rejections::Rejections;
use crate::journal::Journal;

/// The state that all listeners and requests share.
pub(crate) struct ServerState {
    /// This node, also during a dry run.
    pub(crate) node: Arc<dyn NodeApi>,
    pub(crate) engine: Engine,
    pub(crate) routers: Routers,
    pub(crate) rejections: Rejections,
    /// Whether changes are checked against a Docker Swarm on the engine.
    pub(crate) checks_swarm: bool,
    /// The address on which managers serve the TLS API.
    pub(crate) remote_ip: Option<IpAddr>,
    /// The Unix sockets of the cluster endpoint.
    pub(crate) cluster_sockets: Vec<PathBuf>,
    pub(crate) authenticator: Arc<Authenticator>,
    pub(crate) journal: Arc<Journal>,
    /// Exec sessions started in containers on other nodes.
    pub(crate) execs: Execs,
    pub(crate) exec_streams: Arc<ExecStreams>,
    pub(crate) forwards: RecordedForwards,
    pub(crate) logged_tasks: LoggedTasks,
    pub(crate) log_searches: LogSearches,
    pub(crate) lookups: LookupCache,
    pub(crate) engine_facts: FactsCache,
    pub(crate) unread: UnreadResponses,
    pub(crate) plan_queue: PlanQueue,
    pub(crate) upload_turns: UploadTurns,
    /// `None` if all requests run on the server's thread.
    pub(crate) user_threads: Option<UserThreads>,
    /// Random number generator for IDs and generated names.
    pub(crate) rng: Mutex<StdRng>,
}

/// Routes with their middleware. Each request must have an `Arc<Context>` extension.
pub(crate) type ApiService = BoxCloneSyncService<Request, HttpResponse, Infallible>;

/// The routes, for handlers that send requests of their own.
pub(crate) struct Routers {
    /// The service of every listener.
    pub(crate) api: ApiService,
    /// The node endpoint's routes, for requests that have been decoded and authorized.
    pub(crate) node: Router,
    /// The routes that a dry run may use.
    pub(crate) dry_run: ApiService,
}
