//! Restores a cluster from a backup, with this node as its only manager.
//!
//! The restore takes effect when the node's key file is replaced, as the module `transition`
//! describes. Before that, it writes only Raft files that the node does not use.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::future::join_all;
use shoal_model::{Cluster, JoinTokens, NodeId, Role, RootCa, Timestamp};
use shoal_net::pki::ca::{CLOCK_SKEW, JoinToken};
use shoal_net::pki::identity::{Credentials, NodeKey, key_digest};
use shoal_raft::backup::install;
use shoal_raft::disk::Disk;
use shoal_state::apply::Restoration;
use shoal_state::backup;
use shoal_state::store::{Command, State};
use shoal_wire::v1::ManagerAddr;

use super::duplicate::instance_at;
use super::init::wait_for_leadership;
use super::locked_start::Found;
use super::{Member, Node, internal, propose_error};
use crate::api::{ApiError, LocalState};
use crate::backup::Backup;
use crate::files::{RESTORING, Saved};

/// Everything that a restore writes to disk.
struct Prepared {
    state: State,
    term: u64,
    addr: SocketAddr,
    credentials: Arc<Credentials>,
    saved: Saved,
}

impl Node {
    pub(super) async fn restore_inner(
        &self,
        backup: Backup,
        advertise: Option<String>,
    ) -> Result<NodeId, ApiError> {
        self.0.resumption.check_disk_space()?;
        let _guard = self.0.lifecycle.lock().await;
        let worker = self.member();
        match &worker {
            Some(worker) => check_worker(worker, &backup.state, advertise.as_deref())?,
            None => self.check_can_join()?,
        }
        let (index, old_managers) = (backup.state.applied(), managers(&backup.state).collect());
        let prepared = self.prepare(backup, worker.as_deref(), advertise).await?;
        self.check_managers_are_lost(old_managers, &prepared, worker.is_some()).await?;
        self.check_has_no_state(worker.as_ref().map(|_| Role::Worker), "restore").await?;
        let raft = self.raft_disk().map_err(internal)?;

        // Keep the worker from storing its old certificate again.
        let writing = match &worker {
            Some(worker) => Some((worker.renewal.renewing.lock().await, worker.stored.writing.lock().await)),
            None => None,
        };
        if let Err(error) = self.write_restored(raft, &prepared).await {
            if let Err(error) = self.roll_back(worker.as_deref()).await {
                tracing::error!(%error, "failed to remove the files of the restore");
            }
            let dir = self.0.data.root().display();
            return Err(ApiError::Internal(format!("failed to restore the backup in {dir}: {error}")));
        }
        let id = prepared.credentials.identity().node_id;
        tracing::warn!(node = %id, index, "restored the cluster from a backup");
        self.set_status(LocalState::Pending, "");
        if let Some(worker) = self.take_member() {
            worker.stop().await;
        }
        drop(writing);
        let started = match self.start_restored(prepared, worker).await {
            Ok(()) => self.until_writable().await,
            Err(error) => {
                // Make the daemon exit. Its next start continues the restore.
                self.0.resumption.fail(error.to_string());
                Err(error)
            }
        };
        started.map(|()| id).map_err(|error| {
            ApiError::NotReady(format!("the restore has taken effect, but the manager is not ready: {error}"))
        })
    }

    async fn until_writable(&self) -> Result<(), ApiError> {
        let raft = self.require_manager()?.raft.clone();
        wait_for_leadership(&raft).await?;
        let barrier = Command { at: (self.0.clock)(), ..Command::default() };
        raft.propose(barrier).await.map(drop).map_err(propose_error)
    }

    /// Computes the restored state and this node's new certificate. Changes nothing.
    async fn prepare(
        &self,
        backup: Backup,
        worker: Option<&Member>,
        advertise: Option<String>,
    ) -> Result<Prepared, ApiError> {
        let (old, now) = (&backup.state, (self.0.clock)());
        if backup.created_at.since(now) > CLOCK_SKEW {
            return Err(ApiError::Conflict("the backup is from the future: set this host's clock".into()));
        }
        let (node, addr, mut saved) = match worker {
            Some(worker) => (worker.node_id(), worker.addr(), worker.stored.saved.lock().clone()),
            None => {
                let addr = self.advertise(advertise.as_deref(), managers(old).next().map(|it| it.1))?;
                let node = self.former_id(old, addr).await?;
                let node = node.unwrap_or_else(|| self.random(|rng| NodeId::random(rng)));
                (node, addr, Saved { advertise, ..Saved::default() })
            }
        };
        // Gossip ignores a node whose incarnation is lower than that of the manager it replaces.
        saved.incarnation = saved.incarnation.max(now.0 / 1000);
        saved.managers.push(ManagerAddr { node_id: node, addr: addr.to_string() });

        let cluster = old.cluster().ok_or_else(|| ApiError::Invalid("the backup has no cluster".into()))?;
        let epoch = backup::epoch(old, now);
        let mut credentials = certify(old, cluster, node, epoch, now)?;
        if let Some(worker) = worker {
            // Keep the roots, which may be newer, so that only the key file has to change.
            credentials =
                credentials.trusting(worker.stored.credentials.lock().root().to_vec()).map_err(internal)?;
            if !credentials.is_signed_by_root() {
                let why = "the CA was rotated after this backup: use one that was taken after the rotation";
                return Err(ApiError::Conflict(why.into()));
            }
        }
        let next = old.root_rotation().and_then(|rotation| rotation.next.as_ref());
        let restoration = Restoration {
            epoch,
            backup_at: backup.created_at,
            now,
            node,
            hostname: self.0.hostname.clone(),
            addr: addr.to_string(),
            key: key_digest(credentials.certificate()).ok_or_else(|| internal("invalid certificate"))?,
            tokens: join_tokens(&cluster.root_ca)?,
            next_tokens: next.map(|next| join_tokens(&next.ca)).transpose()?,
        };
        let state = backup.state.restored(restoration)?;
        // No cluster holds an election every millisecond.
        let term = now.0.max(backup.term.saturating_add(1));
        Ok(Prepared { state, term, addr, credentials: Arc::new(credentials), saved })
    }

    /// Returns the manager in a backup that this host was. Taking over its ID keeps the containers
    /// and pins of a host that has lost only its data directory.
    ///
    /// The name alone could be that of another host, which would never be fenced when it returns.
    /// One that has lost its address to this host detects the duplicate ID by itself.
    async fn former_id(&self, state: &State, addr: SocketAddr) -> Result<Option<NodeId>, ApiError> {
        let same: Vec<_> = state.nodes().filter(|node| node.hostname() == self.0.hostname).collect();
        let id = match same[..] {
            [node] if node.spec.role == Role::Manager => node.id,
            _ => return Ok(None),
        };
        if managers(state).any(|manager| manager == (id, addr)) {
            return Ok(Some(id));
        }
        let containers = (self.0.controller)(id).list().await;
        let containers =
            containers.map_err(|error| internal(format!("failed to list containers: {error}")))?;
        Ok((!containers.is_empty()).then_some(id))
    }

    /// Fails if a manager of the backup still has a leader.
    async fn check_managers_are_lost(
        &self,
        old_managers: Vec<(NodeId, SocketAddr)>,
        prepared: &Prepared,
        is_member: bool,
    ) -> Result<(), ApiError> {
        let endpoint = &self.0.endpoint;
        if !is_member {
            endpoint.set_client_credentials(Arc::clone(&prepared.credentials));
        }
        let probes = old_managers.into_iter().filter(|(_, addr)| *addr != prepared.addr).map(
            |(id, addr)| async move {
                instance_at(endpoint, id, addr).await.filter(|instance| instance.has_session).map(|_| addr)
            },
        );
        let alive = join_all(probes).await.into_iter().flatten().next();
        if !is_member {
            endpoint.set_credentials(None);
        }
        alive.map_or(Ok(()), |addr| Err(has_leader(&format!("the node at {addr}"))))
    }

    async fn write_restored(&self, raft: Arc<dyn Disk>, prepared: &Prepared) -> io::Result<()> {
        let Prepared { state, term, addr, credentials, saved } = prepared;
        self.0.data.set_marker(RESTORING, true).await?;
        // Keys that were left behind must not encrypt the restored state.
        shoal_raft::forget(&self.0.data.raft(), Some(&raft)).await?;
        let keys =
            install(raft, credentials.identity().node_id, addr.to_string(), state.clone(), *term).await?;
        self.0.data.save(saved).await?;
        self.0.data.store(credentials, state.unlock_key().map(|_| &keys)).await
    }

    /// Undoes [`Self::write_restored`] after it has failed, possibly while replacing the key file.
    async fn roll_back(&self, worker: Option<&Member>) -> io::Result<()> {
        let Some(worker) = worker else {
            self.0.data.revoke_membership(RESTORING).await?;
            return self.finish_transition(None).await;
        };

        // The retry loop rewrites the worker's other files once there is space.
        worker.stored.unwritten.notify_one();
        if !self.find_identity(None).await.is_ok_and(|found| found.role() == Some(Role::Worker)) {
            let credentials = worker.stored.credentials.lock().clone();
            worker.stored.store_identity(&credentials).await?;
        }
        self.finish_transition(Some(Role::Worker)).await
    }

    async fn start_restored(&self, prepared: Prepared, worker: Option<Arc<Member>>) -> Result<(), ApiError> {
        let Prepared { state, mut saved, credentials, .. } = prepared;
        self.0.endpoint.set_credentials(None);
        let found = self.find_identity(state.unlock_key()).await?;
        // Raft loads its own copy from the disk.
        drop(state);
        self.finish_transition(found.role()).await.map_err(internal)?;
        let Found::Opened(opened) = found else { return Err(internal("the node identity is missing")) };
        let tasks = match worker {
            Some(worker) => Arc::clone(&worker.runtime.store),
            None => self.open_tasks().map_err(internal)?,
        };
        let location = self.locate(&saved, self.0.data.address().await)?;
        saved.managers.retain(|manager| manager.node_id == credentials.identity().node_id);
        self.resume_at(location, *opened, saved, tasks, false).await
    }
}

/// Checks that a member can become the manager of the cluster in a backup.
fn check_worker(member: &Member, backup: &State, advertise: Option<&str>) -> Result<(), ApiError> {
    let identity = member.identity();
    if backup.cluster().is_none_or(|cluster| cluster.id != identity.cluster_id) {
        return Err(ApiError::Conflict(
            "this node belongs to another cluster than the backup: restore it on a node of that \
             cluster, or on one that is in no cluster"
                .into(),
        ));
    }
    if identity.role == Role::Manager {
        return Err(ApiError::Conflict(
            "this node is a manager and has the cluster's state: if the other managers are lost, run \
             `shoal cluster init --force-new-cluster`"
                .into(),
        ));
    }
    if member.instance().has_session {
        return Err(has_leader("this node"));
    }
    match advertise {
        Some(_) => Err(ApiError::Invalid("invalid advertise address: a member keeps its address".into())),
        None => Ok(()),
    }
}

fn has_leader(who: &str) -> ApiError {
    ApiError::Conflict(format!(
        "the cluster still has a leader according to {who}: restore a backup only after all managers \
         have stopped"
    ))
}

fn managers(state: &State) -> impl Iterator<Item = (NodeId, SocketAddr)> {
    state.nodes().filter_map(|node| Some((node.id, node.manager.as_ref()?.addr.parse().ok()?)))
}

fn join_tokens(root: &RootCa) -> Result<JoinTokens, ApiError> {
    let token = || JoinToken::generate(&root.cert_der).map(|token| token.to_string()).map_err(internal);
    Ok(JoinTokens { worker: token()?, manager: token()? })
}

/// Issues a manager certificate for a new key, as of `epoch`.
fn certify(
    old: &State,
    cluster: &Cluster,
    node: NodeId,
    epoch: u64,
    now: Timestamp,
) -> Result<Credentials, ApiError> {
    let mut state = old.clone();
    state.skip(epoch);
    let key = NodeKey::generate().map_err(internal)?;
    let csr = key.csr().map_err(internal)?;
    let signed =
        crate::identity::sign(&state, cluster, (node, Role::Manager), &csr, now).map_err(internal)?;
    Credentials::new(key, signed.cert_der, signed.ca_der).map_err(internal)
}
