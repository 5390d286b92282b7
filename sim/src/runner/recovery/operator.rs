//! The commands of the operator, who knows only what the cluster reports.

use std::sync::Arc;

use anyhow::{Context as _, ensure};
use rand::RngExt as _;
use shoal_actors::api::{LocalState, NodeApi as _};
use shoal_actors::node::Node;
use shoal_control::volume_moves::{MoveRequest, cancel_moves, plan_moves};
use shoal_model::{
    EndpointSpec, Mount, MountKind, MoveWrite, Node as Member, NodeKeys, Role, Service, ServiceId,
    ServiceMode, ServiceSpec, TaskSpec, Timestamp,
};
use shoal_state::backup::{Awaited, BackupKey, BackupWrite};
use shoal_state::plan::Step;
use shoal_state::storage::{self, PinRequest, VolumeStatus};
use shoal_state::store::{Command, State, Write};
use tokio::time::{sleep, timeout};

use super::{SECOND, Site};
use crate::hooks;
use crate::world::joining;

pub(super) const KEY: BackupKey = BackupKey([3; 32]);
pub(super) const VOLUME: &str = "data";
const SERVICE: &str = "db";

/// A command that must never lose a row, whenever it is given.
#[derive(Debug, Clone, Copy)]
pub(super) enum Operation {
    Update,
    Redeploy,
    Move,
    /// Starts a move and cancels it a moment later.
    Cancel,
    Pin,
    Resume,
}

impl Operation {
    pub(super) const ALL: [Self; 8] = [
        Self::Update,
        Self::Redeploy,
        Self::Move,
        Self::Move,
        Self::Move,
        Self::Cancel,
        Self::Pin,
        Self::Resume,
    ];
}

fn step(writes: impl IntoIterator<Item = Write>) -> Step {
    Step { expects: Vec::new(), writes: writes.into_iter().collect() }
}

fn member(state: &State, number: usize) -> Option<&Arc<Member>> {
    state.nodes().find(|node| node.hostname() == format!("h{number}"))
}

fn database(id: ServiceId) -> Write {
    let mut task = TaskSpec::default();
    task.container.image = "db".into();
    let mount =
        Mount { kind: MountKind::Volume, source: VOLUME.into(), target: "/data".into(), ..Mount::default() };
    task.container.mounts.push(mount);
    let spec = ServiceSpec {
        name: SERVICE.into(),
        labels: Default::default(),
        mode: ServiceMode::Replicated { replicas: 1 },
        task: Arc::new(task),
        update: None,
        rollback: None,
        endpoint: EndpointSpec::default(),
    };
    Write::ServiceCreate(Box::new(Service::new(id, spec)))
}

/// Returns the writes of `shoal cluster backup resume` for everything that it lists.
fn resumption(state: &State) -> Step {
    let nodes = state.awaited_nodes().filter(|(_, it)| matches!(it, Awaited::Confirmation(_)));
    let writes = nodes
        .map(|(id, _)| BackupWrite::Confirm(id))
        .chain(state.held_services().map(|it| BackupWrite::Release(it.id)));
    step(writes.filter(|_| !state.is_collecting_reports()).map(|it| Write::Backup(Box::new(it))))
}

impl Site {
    pub(super) fn leader(&self) -> Option<Node> {
        let mut nodes = self.world.hosts.iter().filter_map(|host| host.node());
        nodes.find(|node| node.raft().is_some_and(|raft| raft.metrics().is_leader)).cloned()
    }

    fn state(&self) -> Option<State> {
        self.leader()?.state().ok()
    }

    /// Returns the keys that are registered for each node, according to the most current manager.
    pub(super) fn node_keys(&self) -> Option<Vec<NodeKeys>> {
        let states = self.world.hosts.iter().filter_map(|host| host.node()?.state().ok());
        let state = states.max_by_key(State::applied)?;
        Some(state.nodes().filter_map(|node| state.node_keys(node.id).cloned()).collect())
    }

    fn now(&self) -> Timestamp {
        Timestamp(hooks::wall_ms().saturating_add_signed(self.skipped_ms))
    }

    /// Returns whether the step is known to have been committed.
    async fn commit(&self, what: impl std::fmt::Display, Step { expects, writes }: Step) -> bool {
        let Some(leader) = self.leader().filter(|_| !writes.is_empty()) else { return false };
        self.note(what);
        let command = Command { at: self.now(), expects, writes, ..Command::default() };
        matches!(timeout(5 * SECOND, leader.propose(command)).await, Ok(Ok(_)))
    }

    pub(super) async fn create_backup_key(&self) -> anyhow::Result<()> {
        let key = Write::Backup(Box::new(BackupWrite::Key { key: KEY, replaces: false }));
        ensure!(self.commit("backup key", step([key])).await, "failed to create the backup key");
        Ok(())
    }

    fn pin(&self, state: &State, number: usize, force: bool) -> Option<Step> {
        let request = PinRequest {
            volume: VOLUME,
            node: member(state, number)?,
            service: None,
            allow_empty: force,
            force,
        };
        storage::pin(state, request, self.now()).ok()
    }

    /// Gives a command, which the cluster may refuse.
    pub(super) async fn perform(&mut self, operation: Operation) -> Option<()> {
        let (state, number, now) = (self.state()?, self.any_host(), self.now());
        let service = state.service_named(SERVICE);
        match operation {
            Operation::Update => {
                let mut spec = service?.spec.clone();
                Arc::make_mut(&mut spec.task).force_update += 1;
                self.commit("service update", step([Write::ServiceSpec(service?.id, spec)])).await;
            }
            Operation::Redeploy => {
                self.commit("service rm", step(service.map(|it| Write::ServiceRemove(it.id)))).await;
                self.pause(SECOND).await;
                let id = ServiceId::random(&mut self.rng);
                self.commit("service create", step([database(id)])).await;
            }
            Operation::Move | Operation::Cancel => {
                let request = MoveRequest {
                    name: Some(VOLUME),
                    source: None,
                    target: Some(member(&state, number)?.id),
                };
                let moves = plan_moves(&state, request, now, &mut self.rng).ok()?.into_iter();
                let writes = moves.map(|it| Write::VolumeMove(Box::new(MoveWrite::Start(it))));
                self.commit(format!("volume move h{number}"), step(writes)).await;
                if matches!(operation, Operation::Cancel) {
                    self.pause(2 * SECOND).await;
                    let (step, _) = cancel_moves(&self.state()?, VOLUME, false, self.now()).ok()?;
                    self.commit("volume cancel", step).await;
                }
            }
            Operation::Pin => {
                _ = self.commit(format!("volume pin h{number}"), self.pin(&state, number, false)?).await
            }
            Operation::Resume => _ = self.commit("backup resume", resumption(&state)).await,
        }
        Some(())
    }

    /// Takes the next step of the documented procedures. Returns whether none is needed.
    pub(super) async fn repair(&mut self) -> anyhow::Result<bool> {
        let (Some(state), Some(&manager)) = (self.state(), self.managers().first()) else { return Ok(false) };
        for host in &self.world.hosts {
            if let Some(node) = host.node().filter(|node| node.local().state == LocalState::Inactive) {
                self.note(format_args!("swarm join on h{}", host.number));
                let token = &state.cluster().context("there is no cluster")?.tokens.manager;
                let joined = node.join(joining(manager, token)).await;
                ensure!(
                    joined.is_err() || state.nodes().any(|it| Some(it.id) == node.local().node_id),
                    "the host has a new ID"
                );
                return Ok(false);
            }
        }
        self.leave_if_expired(&state).await?;
        if state.service_named(SERVICE).is_none() {
            self.perform(Operation::Redeploy).await;
            return Ok(false);
        }
        let is_back = |node: &Arc<Member>| {
            node.status.is_connected()
                && !state.is_suspended(node.id)
                && (node.spec.role == Role::Worker || node.manager.is_some())
        };
        if !state.nodes().all(is_back) || state.held_services().next().is_some() {
            if self.rng.random_bool(0.2) {
                self.perform(Operation::Resume).await;
            }
            return Ok(false);
        }
        if self.world.hosts.iter().any(|host| host.node().is_none()) {
            return Ok(false);
        }
        if self.needs_choice() {
            // Reports may still be on their way.
            sleep(3 * SECOND).await;
            if self.needs_choice() {
                self.choose_copy().await?;
            }
            return Ok(false);
        }
        Ok(state.volume_moves().all(|it| it.phase.is_finished()))
    }

    /// Prepares the workers for joining again whose certificates had expired before a restore.
    async fn leave_if_expired(&self, state: &State) -> anyhow::Result<()> {
        let is_overdue = state.recovery().is_some_and(|it| self.now().since(it.restored_at) > 120 * SECOND);
        if self.skipped_ms == 0 || !is_overdue {
            return Ok(());
        }
        for host in &self.world.hosts {
            let Some((node, id)) = host.node().and_then(|it| Some((it, it.local().node_id?))) else {
                continue;
            };
            if state.awaited_nodes().any(|it| it == (id, Awaited::Report)) {
                self.note(format_args!("swarm leave on h{}", host.number));
                node.leave(true).await?;
            }
        }
        Ok(())
    }

    fn needs_choice(&self) -> bool {
        let summary = self.state().and_then(|state| storage::summaries(&state).remove(VOLUME));
        summary.is_some_and(|it| it.status >= VolumeStatus::Conflict)
    }

    /// Pins the volume to a copy that loses nothing, or else forces the most complete one.
    async fn choose_copy(&mut self) -> anyhow::Result<()> {
        let Some(state) = self.state() else { return Ok(()) };
        if let Some((number, step)) = self.numbers().find_map(|it| Some((it, self.pin(&state, it, false)?))) {
            self.commit(format!("volume pin h{number}"), step).await;
            return Ok(());
        }
        let volumes = |number: &usize| &self.world.hosts[number - 1].engine.volumes;
        let number =
            self.numbers().max_by_key(|it| volumes(it).last_row(VOLUME)).context("there is no host")?;
        let Some(step) = self.pin(&state, number, true) else { return Ok(()) };
        let engine = self.host(number).engine.clone();
        ensure!(
            self.is_damaged || self.rows.borrow().is_complete_on(&engine),
            "the rows are gone although no volume was damaged: {}",
            self.describe()
        );
        self.rows.borrow_mut().continue_from(&engine);
        self.commit(format!("volume pin h{number} --force"), step).await;
        Ok(())
    }

    pub(super) fn describe(&self) -> String {
        let Some(state) = self.state() else { return "there is no leader".to_owned() };
        let nodes: Vec<_> = state
            .nodes()
            .map(|it| (it.name(), it.id, it.status.state, it.role, it.manager.is_some()))
            .collect();
        let tasks: Vec<_> = state
            .tasks()
            .filter(|it| it.is_live() || it.occupies_node())
            .map(|it| (it.node_id, it.desired, &it.status))
            .collect();
        let moves: Vec<_> = state.volume_moves().map(|it| (it.phase, &it.message)).collect();
        let (volume, awaited) = (state.volume(VOLUME), Vec::from_iter(state.awaited_nodes()));
        format!("nodes {nodes:?}\nawaited {awaited:?}\ntasks {tasks:?}\nmoves {moves:?}\n{volume:?}")
    }
}
