//! Creates a cluster, either empty or from the state of a manager that has lost its quorum.

use std::sync::Arc;
use std::time::Duration;

use shoal_model::labels::MIN_VERSION;
use shoal_model::version::ShoalVersion;
use shoal_model::{
    Availability, Cluster, ClusterId, JoinTokens, ManagerStatus, Node as NodeObject, NodeId, NodeSpec,
    NodeState, NodeStatus, ObjectId, Role,
};
use shoal_net::Identity;
use shoal_net::pki::ca::{CertificateAuthority, JoinToken, ROOT_VALIDITY};
use shoal_net::pki::identity::{Credentials, NodeKey, key_digest};
use shoal_raft::RaftHandle;
use shoal_state::store::{Command, Expect, Write};
use shoal_wire::v1::ManagerAddr;

use super::address::PORT_DEFAULT;
use super::join::FIRST_SESSION_TIMEOUT;
use super::lifecycle_loop::SETTLE;
use super::{Member, Node, address, internal, propose_error};
use crate::api::{ApiError, InitOptions};
use crate::files::{FORCED, Saved};

impl Node {
    pub(super) async fn init_inner(&self, options: InitOptions) -> Result<NodeId, ApiError> {
        self.0.resumption.check_disk_space()?;
        let _guard = self.0.lifecycle.lock().await;
        if options.force_new_cluster {
            return self.force_new_cluster_now(options).await;
        }
        self.begin_membership("create a cluster").await?;
        let result = self.create_cluster(options).await;
        if result.is_err() {
            self.undo().await;
        }
        result
    }

    async fn create_cluster(&self, options: InitOptions) -> Result<NodeId, ApiError> {
        self.listen(options.listen.as_deref()).await?;
        let addr = self.advertise(options.advertise.as_deref(), None)?;
        let now = (self.0.clock)();
        let (node_id, cluster_id) = self.random(|rng| (NodeId::random(rng), ClusterId::random(rng)));
        let ca = CertificateAuthority::create(cluster_id, now, now.plus(ROOT_VALIDITY)).map_err(internal)?;
        let root_ca = ca.to_root_ca();
        let key = NodeKey::generate().map_err(internal)?;
        let identity = Identity { node_id, role: Role::Manager, cluster_id, as_of: 0 };
        let csr = key.csr().map_err(internal)?;
        let until = now.plus(options.spec.ca.node_cert_expiry);
        let cert = ca.sign(&csr, &identity, now, until).map_err(internal)?;
        let digest =
            key_digest(&cert).ok_or_else(|| internal("the certificate has an invalid public key"))?;
        let credentials = Credentials::new(key, cert, root_ca.cert_der.clone()).map_err(internal)?;
        let tokens = JoinTokens {
            worker: JoinToken::generate(&root_ca.cert_der).map_err(internal)?.to_string(),
            manager: JoinToken::generate(&root_ca.cert_der).map_err(internal)?.to_string(),
        };

        // A new cluster has no earlier version to return to, so it uses all formats of this one.
        let mut spec = options.spec;
        spec.labels.entry(MIN_VERSION.key.to_owned()).or_insert_with(|| ShoalVersion::CURRENT.numbers());

        let cluster = Cluster { meta: Default::default(), id: cluster_id, spec, root_ca, tokens };
        let node = NodeObject {
            id: node_id,
            spec: NodeSpec { role: Role::Manager, availability: options.availability, ..NodeSpec::default() },
            status: NodeStatus::new(NodeState::Unknown, "created the cluster", now),
            role: Role::Manager,
            manager: Some(ManagerStatus { addr: addr.to_string() }),
            ..NodeObject::default()
        };
        let managers = vec![ManagerAddr { node_id, addr: addr.to_string() }];
        let saved = Saved { incarnation: 1, managers, advertise: options.advertise, error: None };
        self.0.data.save(&saved).await.map_err(internal)?;
        let credentials = Arc::new(credentials);
        let member = self.start_new_member(Arc::clone(&credentials), saved).await?;
        let raft = self.open_raft(&member, false).await.map_err(internal)?;
        raft.bootstrap().await.map_err(internal)?;
        wait_for_leadership(&raft).await?;

        let mut writes = vec![
            Write::Cluster(Box::new(cluster)),
            Write::NodeCreate(Box::new(node)),
            Write::NodeKey { node: node_id, proven: digest, issued: digest },
        ];
        writes.extend(options.unlock_key.map(|key| Write::UnlockKey(Some(key))));
        let expects = vec![Expect::Absent(ObjectId::Cluster)];
        let command = Command { at: now, expects, writes, ..Command::default() };
        raft.propose(command).await.map_err(propose_error)?;

        // This is the commit point. The manager role starts afterwards, so that no client's write is
        // acknowledged in a cluster that the next start would delete.
        self.0.data.store(&credentials, None).await.map_err(internal)?;
        self.finish_transition(Some(Role::Manager)).await.map_err(internal)?;

        self.start_manager(&member, raft);
        self.start_lifecycle(&member, SETTLE);
        member.first_session(self.0.time_scale.of(FIRST_SESSION_TIMEOUT)).await;
        Ok(node_id)
    }

    /// Returns whether this start must apply the `force-new-cluster` setting. The setting applies
    /// once, so that a forgotten line in the configuration does not demote managers on every restart.
    /// A start without it allows it again.
    pub(super) async fn must_force_new_cluster(
        &self,
        is_set: bool,
        is_member: bool,
    ) -> Result<bool, ApiError> {
        let is_used = self.0.data.has_marker(FORCED).await.map_err(internal)?;
        if is_set && is_used {
            tracing::warn!("ignoring force-new-cluster, which was already set at the last start: remove it");
        } else if is_set != is_used && !(is_set && is_member) {
            self.0.data.set_marker(FORCED, is_set).await.map_err(internal)?;
        }
        Ok(is_set && !is_used)
    }

    /// Handles `--force-new-cluster` when requested through the API.
    async fn force_new_cluster_now(&self, options: InitOptions) -> Result<NodeId, ApiError> {
        let member = self.require_member().map_err(|error| match error {
            ApiError::Locked => error,
            _ => ApiError::Invalid("ForceNewCluster: this node is not a member of a cluster".into()),
        })?;
        if member.identity().role != Role::Manager || member.is_fenced() {
            return Err(ApiError::Invalid(
                "ForceNewCluster: this node is a worker: run the command on a surviving manager, or \
                 restore a backup with `shoal cluster backup restore`"
                    .into(),
            ));
        }
        self.check_settings_are_kept(&member, &options)?;

        // After a failed attempt, Raft stays stopped until the lifecycle loop has started it again.
        if let Some(role) = member.take_role() {
            role.stop().await;
        }
        let raft = self.open_raft(&member, true).await.map_err(|error| {
            member.lifecycle_inputs.changed.notify_one();
            internal(error)
        })?;
        self.start_manager(&member, raft.clone());
        self.forget_other_managers(&member).await?;

        if let Some(key) = options.unlock_key.filter(|_| raft.state().unlock_key().is_none()) {
            member.stored.lock.set_key_unread(true);

            let writes = vec![Write::UnlockKey(Some(key))];
            let command = Command { at: (self.0.clock)(), writes, ..Command::default() };
            raft.propose(command).await.map_err(propose_error)?;
        }
        Ok(member.node_id())
    }

    /// Rejects the options that a forced cluster would ignore, because it keeps its settings. The
    /// API checks those of the spec, because only it knows which of them were given.
    fn check_settings_are_kept(&self, member: &Member, options: &InitOptions) -> Result<(), ApiError> {
        let state = member.manager().map(|manager| manager.raft.state()).unwrap_or_default();
        let own = state.node(member.node_id()).map(|node| node.spec.availability);

        let listen =
            options.listen.as_deref().map(|given| address::of_host(given, PORT_DEFAULT)).transpose()?;
        let advertise =
            options.advertise.as_deref().map(|given| self.advertise(Some(given), None)).transpose()?;

        let (field, remedy) = if listen.is_some_and(|addr| addr != *self.0.listen.lock()) {
            ("ListenAddr", "restart the daemon with --listen")
        } else if advertise.is_some_and(|addr| addr != member.addr()) {
            ("AdvertiseAddr", "restart the daemon with --advertise")
        } else if options.availability != Availability::Active && Some(options.availability) != own {
            ("Availability", "run `shoal node update`")
        } else {
            return Ok(());
        };

        Err(ApiError::Invalid(format!(
            "{field}: a forced cluster keeps its present setting: omit the option, and {remedy} afterwards"
        )))
    }

    pub(super) async fn forget_other_managers(&self, member: &Arc<Member>) -> Result<(), ApiError> {
        let manager = self.require_manager()?;
        let id = member.node_id();
        wait_for_leadership(&manager.raft).await?;
        let now = (self.0.clock)();
        let state = manager.raft.state();
        let mut writes =
            vec![Write::NodeManager(id, Some(ManagerStatus { addr: member.addr().to_string() }))];
        writes.extend(state.demotions(id));
        writes.push(Write::NodeKeysReset);
        writes.extend(shoal_state::protection::fork(&state));
        let command = Command { at: now, writes, ..Command::default() };
        manager.raft.propose(command).await.map(|_| ()).map_err(propose_error)
    }
}

pub(super) async fn wait_for_leadership(raft: &RaftHandle) -> Result<(), ApiError> {
    let mut leadership = raft.leadership();
    let led = async { while !leadership.borrow_and_update().is_me && leadership.changed().await.is_ok() {} };
    tokio::time::timeout(Duration::from_secs(10), led)
        .await
        .map_err(|_| ApiError::NoLeader("this manager did not become the leader in time".into()))
}
