//! Client operations on nodes, roles, join tokens and certificates.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use shoal_actors::api::NodeApi as _;
use shoal_actors::node::Node;
use shoal_model::labels::{CONSUL_API, SESSION_TTL_MIN};
use shoal_model::{Availability, Cluster, JoinTokens, NodeSpec, ObjectId, Role, UnlockKey};
use shoal_net::pki::ca::JoinToken;
use shoal_net::pki::next_root::next_root;
use shoal_net::pki::sha256;
use shoal_state::auth::{Token, TokenWrite};
use shoal_state::store::{Expect, RootChange, State, Write};

use super::expectation::Outcome;
use super::spec::{needs_repair, repair};
use super::{Client, MANAGERS_MAX, MANAGERS_MIN, pick};
use crate::address::host_number;
use crate::hooks::clock;
use crate::workload::kv::TOKEN;

impl Client {
    pub(super) async fn set_availability(
        &self,
        node: &Node,
        other: &shoal_model::Node,
        availability: Availability,
    ) {
        let spec = NodeSpec { availability, ..other.spec.clone() };
        let expects = vec![Expect::SpecVersion(ObjectId::Node(other.id), other.meta.spec_version)];
        let text = format!("{} becomes {availability:?}", other.hostname());
        self.propose(node, &text, expects, vec![Write::NodeSpec(other.id, spec)]).await;
    }

    /// Promotes a worker or demotes a manager, keeping the manager count within its limits.
    pub(super) async fn change_role(&self, node: &Node, state: &State, number: u64, role: Role) {
        let managers = state.nodes().filter(|node| node.spec.role == Role::Manager).count();
        let may = match role {
            Role::Manager => managers < MANAGERS_MAX,
            Role::Worker => managers > MANAGERS_MIN,
        };
        // Skip intruder nodes, which must stay workers until they are removed.
        let is_kept = |name: &str| host_number(name).is_some_and(|host| host <= self.hosts);
        let others: Vec<_> = state
            .nodes()
            .filter(|node| node.spec.role != role && is_kept(node.hostname()))
            .cloned()
            .collect();
        if let Some(other) = pick(&others, number).filter(|_| may) {
            self.set_role(node, other, role).await;
        }
    }

    pub(super) async fn set_role(&self, node: &Node, other: &shoal_model::Node, role: Role) {
        let spec = NodeSpec { role, ..other.spec.clone() };
        let expects = vec![Expect::SpecVersion(ObjectId::Node(other.id), other.meta.spec_version)];
        let text = format!("{} becomes a {role}", other.hostname());
        self.propose(node, &text, expects, vec![Write::NodeSpec(other.id, spec)]).await;
    }

    pub(super) async fn rotate_tokens(&self, node: &Node, state: &State) {
        let Some(cluster) = state.cluster() else { return };
        let root = &cluster.root_ca.cert_der;
        let (Ok(worker), Ok(manager)) = (JoinToken::generate(root), JoinToken::generate(root)) else {
            return;
        };
        let mut new = (**cluster).clone();
        let tokens = JoinTokens { worker: worker.to_string(), manager: manager.to_string() };
        let old = std::mem::replace(&mut new.tokens, tokens);
        if let Outcome::Done(_) = self.change_cluster(node, "rotate join tokens", new).await {
            self.memory.borrow_mut().revoked_tokens = Some(old);
        }
    }

    pub(super) async fn rotate_root(&self, node: &Node, state: &State, back: bool) {
        let Some(cluster) = state.cluster() else { return };
        let forced = state.root_rotation().map_or(0, |rotation| rotation.forced) + 1;
        let change = next_root(&cluster.root_ca, cluster.id, None, clock()(), forced);
        let Ok(change) = change.map(|change| match back {
            true => RootChange { next: None, ..change },
            false => change,
        }) else {
            return;
        };
        let expects = vec![Expect::SpecVersion(ObjectId::Cluster, cluster.meta.spec_version)];
        let text = if back { "cancel the CA rotation" } else { "rotate the CA" };
        self.propose(node, text, expects, vec![Write::RootRotate(Box::new(change))]).await;
    }

    pub(super) async fn set_cert_validity(&self, node: &Node, state: &State, life: Duration) {
        let Some(cluster) = state.cluster() else { return };
        let mut new = (**cluster).clone();
        new.spec.ca.node_cert_expiry = life;
        self.change_cluster(node, &format!("set certificate lifetime to {} s", life.as_secs()), new).await;
    }

    /// Enables autolock with a new key, or disables it.
    pub(super) async fn set_autolock(&self, node: &Node, state: &State, locked: bool) {
        let Some(cluster) = state.cluster().filter(|_| locked || state.unlock_key().is_some()) else {
            return;
        };
        let key = locked.then(|| UnlockKey::random(&mut *self.rng.borrow_mut()));
        // Record the key before proposing it, because the proposal may commit even if no response
        // arrives.
        self.unlock_keys.borrow_mut().extend(key.clone());
        let expects = vec![Expect::SpecVersion(ObjectId::Cluster, cluster.meta.spec_version)];
        let writes = vec![Write::Cluster(Box::new((**cluster).clone())), Write::UnlockKey(key)];
        let text = if locked { "enable autolock with a new key" } else { "disable autolock" };
        self.propose(node, text, expects, writes).await;
    }

    /// Turns on the Consul API, allows short TTLs and creates the clients' token.
    ///
    /// # Errors
    /// Returns an error if the change is not committed.
    pub async fn enable_consul_api(&self, node: &Node) -> anyhow::Result<()> {
        let mut cluster = Cluster::clone(node.state()?.cluster().context("the state has no cluster")?);
        let labels = [(CONSUL_API.key, "true"), (SESSION_TTL_MIN.key, "1s")];
        cluster.spec.labels.extend(labels.map(|(key, value)| (key.to_owned(), value.to_owned())));
        let token = Token {
            name: "clients".into(),
            digest: sha256(TOKEN.as_bytes()),
            grants: Arc::new("key:*:write".parse().map_err(anyhow::Error::msg)?),
            created_at: clock()(),
            expires_at: None,
        };
        let writes =
            vec![Write::Cluster(Box::new(cluster)), Write::Token(TokenWrite::Create(Box::new(token)))];
        let outcome = self.propose(node, "turn on the Consul API", Vec::new(), writes).await;
        anyhow::ensure!(matches!(outcome, Outcome::Done(_)), "failed to turn on the Consul API");
        Ok(())
    }

    /// Replaces the cluster object, unless it has changed since it was read.
    pub(super) async fn change_cluster(&self, node: &Node, text: &str, new: Cluster) -> Outcome {
        let expects = vec![Expect::SpecVersion(ObjectId::Cluster, new.meta.spec_version)];
        self.propose(node, text, expects, vec![Write::Cluster(Box::new(new))]).await
    }

    /// Returns a revoked worker join token, or `None` before the first rotation.
    #[must_use]
    pub fn revoked_token(&self) -> Option<String> {
        self.memory.borrow().revoked_tokens.as_ref().map(|tokens| tokens.worker.clone())
    }

    /// Sets all nodes to active availability and gives every service with a nonexistent image a
    /// valid image. Returns true if there was nothing to do.
    pub async fn activate_all(&self, node: &Node) -> bool {
        let Ok(state) = node.state() else { return false };
        let without_image: Vec<_> =
            state.services().filter(|service| needs_repair(&state, service)).cloned().collect();
        for service in &without_image {
            let mut spec = service.spec.clone();
            repair(&mut spec);
            self.put(node, &state, service, spec).await;
        }
        let inactive: Vec<_> =
            state.nodes().filter(|node| node.spec.availability != Availability::Active).cloned().collect();
        for other in &inactive {
            self.set_availability(node, other, Availability::Active).await;
        }
        inactive.is_empty() && without_image.is_empty()
    }

    /// Removes the nodes for which `is_gone` returns true, once those nodes are down. A manager is
    /// only demoted at first, and a later call then removes it.
    pub async fn remove_gone(&self, node: &Node, is_gone: impl Fn(&shoal_model::Node) -> bool) {
        let Ok(state) = node.state() else { return };
        let gone: Vec<_> = state.nodes().filter(|other| is_gone(other)).cloned().collect();
        for other in gone {
            if other.spec.role == Role::Manager {
                self.set_role(node, &other, Role::Worker).await;
            } else if other.manager.is_none() && other.status.state == shoal_model::NodeState::Down {
                let expects = vec![Expect::SpecVersion(ObjectId::Node(other.id), other.meta.spec_version)];
                let text = format!("node {} of {} is removed", other.id, other.hostname());
                self.propose(node, &text, expects, vec![Write::NodeRemove(other.id)]).await;
            }
        }
    }
}
