//! Forged requests and responses about cluster containers from a compromised worker.

use std::sync::Arc;
use std::time::Duration;

use shoal_actors::api::{ContainerApi as _, NodeApi as _};
use shoal_agent::container_reports::ContainerReport;
use shoal_model::{ClusterContainer, ContainerHealth, ContainerState, Expression, ExpressionKind};
use shoal_net::{Kind, Peer};
use shoal_state::store::State;
use shoal_wire::v1::{ContainerCall, Outcome, RecordsRequest, RecordsResponse};
use tokio::time::timeout;

use crate::address::{address, host_number};
use crate::attackers::forgeries::{CALL_TIMEOUT, Forger, TARGETS};
use crate::engine::containers::Engine;
use crate::engine::copies::create_request;
use crate::engine::new_container::NewContainer;

const CREATE_TIMEOUT: Duration = Duration::from_secs(5);

impl Forger<'_> {
    /// Attacks the containers of other nodes, and returns a violation for each accepted forgery.
    /// The `containers` checker notices if an attacked container has disappeared.
    pub(super) async fn attack_containers(&self, engine: &Engine) -> Vec<String> {
        let Ok(state) = self.manager.state() else { return Vec::new() };
        let is_foreign = |it: &&Arc<ClusterContainer>| it.state.exists() && it.node != Some(self.id);
        let mut violations = Vec::new();
        for victim in state.containers().filter(is_foreign).take(TARGETS) {
            violations.extend(self.report_on(victim).await);
            if self.is_removal_served(&state, victim).await.is_some() {
                violations.push(format!("a worker's call to remove container {:?} was served", victim.name));
            }
            let same_prefix = format!("{:.12}{:052}", victim.engine_id, 0);
            for forged in [victim.engine_id.clone(), same_prefix, "../forged".to_owned()] {
                violations.extend(self.create_with_id(engine, victim, forged).await);
            }
        }
        violations
    }

    async fn report_on(&self, victim: &ClusterContainer) -> Option<String> {
        // No container of this workload has a health check, so any recorded health status must come
        // from the forged report.
        for status in [Some((ContainerState::Running, ContainerHealth::Unhealthy)), None] {
            let report = ContainerReport { id: victim.id, generation: victim.generation, status };
            self.call::<RecordsResponse>(Kind::ContainerRecords, &RecordsRequest::Report(vec![report])).await;
            if self.manager.state().ok()?.container(victim.id)?.health != ContainerHealth::None {
                return Some(format!(
                    "a worker's report on the foreign container {:?} was accepted",
                    victim.name
                ));
            }
        }
        let Outcome::Done(own) =
            self.call::<RecordsResponse>(Kind::ContainerRecords, &RecordsRequest::List).await?
        else {
            return None;
        };
        let is_listed = own.iter().any(|copy| (copy.id, copy.generation) == (victim.id, victim.generation));
        is_listed.then(|| format!("a worker received the record of the foreign container {:?}", victim.name))
    }

    /// Asks the node that runs the `victim` container to remove that container. Only a manager may
    /// make this request. Returns `Some` if the node replies.
    async fn is_removal_served(&self, state: &State, victim: &ClusterContainer) -> Option<()> {
        let host = host_number(state.node(victim.node?)?.hostname())?;
        let peer = Peer { node_id: victim.node, addr: address(host) };
        let opening = self.worker.endpoint().open(&peer, Kind::ContainerCall, &(), CALL_TIMEOUT);
        let (mut tx, mut rx) = opening.await.ok()?;
        tx.send_message(Kind::ContainerCall, &ContainerCall::Remove(victim.into())).await.ok()?;
        let reply = timeout(CALL_TIMEOUT, rx.recv()).await.ok()?.ok()??;
        (reply.kind == Kind::ContainerCall).then_some(())
    }

    /// Creates a container on the worker, whose engine responds with the ID `forged`.
    async fn create_with_id(
        &self,
        engine: &Engine,
        victim: &ClusterContainer,
        forged: String,
    ) -> Option<String> {
        let seed = self.manager.state().ok()?.applied() ^ self.id.as_u128() as u64;
        let mut record =
            NewContainer { seed, name: format!("forged{seed}"), ..NewContainer::default() }.record();
        let here = Expression::parse(ExpressionKind::Constraint, &format!("node=={}", self.id)).ok()?;
        Arc::make_mut(&mut record.spec).expressions.push(here);
        let is_malformed = forged.len() != victim.engine_id.len();
        engine.standalone.forge_ids(Some(forged.clone()));
        let creating = self.manager.create_container(record, Vec::new(), create_request(""));
        let created = timeout(CREATE_TIMEOUT, creating).await;
        engine.standalone.forge_ids(None);
        created.ok()?.ok()?;
        // The victim's engine ID is free again if the victim container was removed in the meantime.
        let state = self.manager.state().ok()?;
        let is_taken = state.container(victim.id).is_some_and(|it| it.engine_id == victim.engine_id);
        (is_malformed || is_taken).then(|| format!("the forged container ID {forged:?} was accepted"))
    }
}
