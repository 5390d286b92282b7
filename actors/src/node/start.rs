//! Starts and stops a node.

use std::sync::Arc;

use actix::Actor as _;
use parking_lot::Mutex;
use rand::SeedableRng as _;
use rand_chacha::ChaCha12Rng;
use shoal_net::Endpoint;
use shoal_net::limits::RateLimiter;
use shoal_raft::RaftActor;
use shoal_raft::disk::retry_while_disk_full;
use tokio::sync::watch;

use super::actor_thread::ActorThread;
use super::config::NodeConfig;
use super::locked_start::{Found, TRIES};
use super::prometheus::NodeCollector;
use super::router::Router;
use super::state::{LockedStart, Resumption};
use super::{Node, NodeParts, RoutedMember, internal};
use crate::api::{ApiError, LocalState};
use crate::backup::Backups;
use crate::files::Files;
use crate::metrics::definitions::ActorMetrics;

impl Node {
    /// Opens the data directory and the endpoint, and resumes cluster membership if there is one.
    /// If the disk is too full to resume, the node still serves its API and continues once there is
    /// space.
    ///
    /// # Errors
    /// Returns an error if the port is in use or the data cannot be read. Unreachable peers are not
    /// an error.
    pub async fn start(mut config: NodeConfig) -> Result<Self, ApiError> {
        let routed_member = Arc::<RoutedMember>::default();
        let scope = config.socket.scope.clone();
        let (dir, ignore) = (config.data_dir.clone(), |_: &std::io::Error| {});
        let files = || std::future::ready(Files::new(&dir, config.storage.files.clone()));
        let data = retry_while_disk_full(&dir, ignore, files).await.map_err(internal)?;
        config.socket.reset_key =
            Some(retry_while_disk_full(&dir, ignore, || data.reset_key()).await.map_err(internal)?);
        let endpoint =
            Endpoint::bind(config.socket, Router::new(Arc::clone(&routed_member))).map_err(internal)?;
        let node = Self(Arc::new(NodeParts {
            data,
            listen_at_start: config.listen,
            listen: Mutex::new(config.listen),
            advertise: config.advertise,
            hostname: config.hostname,
            labels: config.labels,
            controller: config.controller,
            clock: config.clock,
            storage: config.storage,
            backups: Arc::new(Backups::new(config.backups, &dir)),
            limits: config.limits,
            membership: config.membership,
            mesh: config.mesh,
            engine: config.engine,
            api_sockets: config.api_sockets,
            probe: config.probe,
            inspect_host: config.inspect_host,
            acme: config.acme,
            look_up_image: config.look_up_image,
            open_repository: config.open_repository,
            logs: config.logs,
            measures: config.measures,
            time_scale: config.time_scale,
            actor_thread: ActorThread::here(),
            has_known_leader: Arc::default(),
            consensus: RaftActor::default().start(),
            scope,
            endpoint,
            routed_member,
            metrics: Arc::new(ActorMetrics::default()),
            rng: Mutex::new(ChaCha12Rng::seed_from_u64(config.seed)),
            agent_info: watch::Sender::default(),
            stopping: watch::channel(false).0,
            lifecycle: Arc::default(),
            status: Mutex::default(),
            resumption: Resumption::default(),
            locked_start: Mutex::default(),
            unlock_attempts: Mutex::new(RateLimiter::new(TRIES.0, (TRIES.1, usize::MAX))),
            member: Mutex::default(),
        }));
        let collector = NodeCollector(Arc::downgrade(&node.0));
        node.0.metrics.with_registry(|registry| registry.register_collector(Box::new(collector)));
        let found = node.find_identity(None).await?;
        node.finish_transition(found.role()).await.map_err(internal)?;
        let is_member = found.role().is_some();
        if is_member {
            node.0.data.remove_candidate().await.map_err(internal)?;
        }

        let saved = node.0.data.load().await.map_err(internal)?;
        let listen = node.0.data.listen(config.listen).await.map_err(internal)?;
        if listen != config.listen {
            node.0.endpoint.listen_at(listen).map_err(internal)?;
            *node.0.listen.lock() = listen;
        }

        let force_new_cluster = node.must_force_new_cluster(config.force_new_cluster, is_member).await?;
        if !is_member {
            return Ok(node);
        }
        if let Some(error) = saved.error.clone() {
            node.set_status(LocalState::Error, &error);
            if let Err(error) = node.resume_expulsion().await {
                tracing::warn!(%error, "failed to remove the tasks of this former member");
            }
            return Ok(node);
        }
        let Found::Opened(opened) = found else {
            if let Some(id) = node.certified_id().await {
                tokio::spawn(crate::task_runner::stop_leased((node.0.controller)(id), Default::default()));
            }
            node.wait_for_key(LockedStart { saved, force_new_cluster });
            return Ok(node);
        };
        node.set_status(LocalState::Pending, "");
        let guard = Arc::clone(&node.0.lifecycle).lock_owned().await;
        node.clone().resume_or_wait(guard, *opened, saved, force_new_cluster).await?;
        Ok(node)
    }

    /// Stops everything except the containers. The managers are notified, and replace the node's
    /// tasks only if it does not return soon.
    pub async fn stop(&self) {
        if let Some(member) = self.member() {
            member.announce_stop().await;
        }
        self.stop_with_host().await;
    }

    /// Drains and stops the tasks of a host that is shutting down, while their networks still work.
    /// The node starts no task afterwards.
    pub async fn stop_tasks(&self) {
        if let Some(member) = self.member() {
            member.runtime.runner.stop_with_host().await;
        }
    }

    /// Stops the node because the host and its containers are shutting down. No restart is
    /// announced, so the managers give the node no grace period before replacing its tasks.
    pub async fn stop_with_host(&self) {
        self.0.stopping.send_replace(true);
        let _guard = self.0.lifecycle.lock().await;
        if let Some(member) = self.take_member() {
            member.stop().await;
        }
        self.0.endpoint.shutdown().await;
    }

    /// Drops the node's state without notifying any peer. This is meant for callers that have
    /// already aborted all of the node's async tasks.
    pub fn abandon(&self) {
        drop(self.take_member());
    }
}
