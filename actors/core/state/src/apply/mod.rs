//! `apply`, the only way to change the state. It gives the same result on every manager.

mod backup;
#[cfg(test)]
mod budget_tests;
mod catalog;
mod containers;
mod contents;
mod implicit_volumes;
mod ingress;
mod kv;
mod networks;
mod one_offs;
mod previews;
mod protection;
mod release_facts;
mod releases;
mod restore;
mod services;
mod stacks;
mod tasks;
mod tenants;
mod uploads;
mod volume_moves;
mod volumes;

use std::sync::Arc;

pub use self::contents::unpruned_versions;
pub use self::restore::Restoration;
use shoal_faults::{Bug, is_injected};
use shoal_model::{
    AuditKind, AuditRecord, Availability, CHANGES_MAX, CLUSTER_CHANGES_MAX, Meta, Node, NodeId, NodeState,
    NodeStatus, ObjectId, ServiceId, Slot, Timestamp,
};

use crate::catalog::datacenter;
use crate::kv::Results;
use crate::store::addresses::vips_of;
use crate::store::{Applied, ApplyError, Command, Event, EventKind, Expect, State, Write};
use crate::tenancy;

struct Applying<'a> {
    state: &'a mut State,
    index: u64,
    at: Timestamp,
    events: Vec<Event>,
    results: Results,
    /// The discovery index of this command's changes.
    next_discovery_index: u64,
    /// The services whose index this command raises, even if their entries stay the same.
    raised_services: Vec<String>,
    /// The tenant whose user has sent the command.
    author: Option<String>,
    /// Whether the rules of tenants apply. Outside releases, the leader only acts on objects that
    /// have passed them, and a restore must not lose objects.
    is_checked: bool,
}

impl State {
    /// Applies a committed command atomically.
    ///
    /// # Errors
    /// Returns the reason the command was rejected. Only the applied index and the minimum version
    /// are updated in that case.
    pub fn apply(&mut self, index: u64, term: u64, command: Command) -> Result<Applied, ApplyError> {
        self.applied = index;
        // Even a rejected command is in the log, so it raises the minimum version.
        self.needs = self.needs.max(command.needs());
        if let Some(proposed) = command.term
            && proposed != term
            && !is_injected(Bug::StaleTermAccepted)
        {
            return Err(ApplyError::StaleTerm { proposed, committed: term });
        }
        for expect in &command.expects {
            self.check(expect)?;
        }
        let rule = self.budget_rule(&command);
        // Write to a cheap, structurally shared clone, and keep it only if all writes succeed.
        let mut next = self.clone();
        let applied = next.apply_writes(index, command, self)?;
        next.account(self, rule)?;
        *self = next;
        Ok(applied)
    }

    /// `before` is a copy of the state.
    fn apply_writes(&mut self, index: u64, command: Command, before: &Self) -> Result<Applied, ApplyError> {
        let only_kv = command.writes.iter().all(|write| matches!(write, Write::Kv(_)));
        let is_restore = command.writes.iter().any(|write| matches!(write, Write::Backup(_)));
        let is_for_release = command.is_for_release();
        let author = command
            .expects
            .into_iter()
            .find_map(|it| if let Expect::Tenant(name) = it { Some(name) } else { None });
        let mut applying = Applying {
            is_checked: author.is_some() || is_for_release || command.term.is_none() && !is_restore,
            author,
            next_discovery_index: self.discovery_index() + 1,
            state: self,
            index,
            at: command.at,
            events: Vec::new(),
            results: Results::default(),
            raised_services: Vec::new(),
        };
        for write in command.writes {
            if !is_for_release {
                applying.before_removal(&write)?;
            }
            applying.write(write)?;
        }
        if !only_kv {
            applying.finish_tenancy(before)?;
            applying.update_catalog(before);
            applying.end_invalid_sessions(before);
        }
        Ok(Applied { events: applying.events, results: applying.results })
    }

    /// Returns the state as it would be after these writes, for planning ahead. Rejected writes
    /// have no effect.
    pub fn assuming(&self, writes: Vec<Write>, at: Timestamp) -> Self {
        let mut state = self.clone();
        let _ = state.apply(self.applied, 0, Command { at, writes, ..Command::default() });
        state
    }

    /// Advances the applied index past an entry without a command (a membership or blank entry).
    pub fn skip(&mut self, index: u64) {
        self.applied = index;
    }

    fn check(&self, expect: &Expect) -> Result<(), ApplyError> {
        match expect {
            Expect::SpecVersion(object, version) => match self.meta(*object) {
                None => Err(ApplyError::NotFound(*object)),
                Some(_) if is_injected(Bug::LostUpdate) => Ok(()),
                Some(meta) if meta.spec_version != *version => Err(ApplyError::OutOfSequence(*object)),
                Some(_) => Ok(()),
            },
            Expect::Revision(object, revision) => match self.meta(*object) {
                None => Err(ApplyError::NotFound(*object)),
                Some(meta) if meta.revision != *revision => Err(ApplyError::OutOfSequence(*object)),
                Some(_) => Ok(()),
            },
            Expect::Exists(object) => self.meta(*object).map(|_| ()).ok_or(ApplyError::NotFound(*object)),
            Expect::Absent(object) => match self.meta(*object) {
                None => Ok(()),
                Some(_) => Err(ApplyError::Exists(*object)),
            },
            Expect::Placeable(node, version) => {
                let object = ObjectId::Node(*node);
                self.check(&Expect::SpecVersion(object, *version))?;
                let is_ready = self.nodes.get(node).is_some_and(|node| node.status.state == NodeState::Ready);
                if is_ready { Ok(()) } else { Err(ApplyError::OutOfSequence(object)) }
            }
            Expect::LatestRelease { stack, number } => {
                let is_latest = self.releases.latest(stack).map_or(0, |it| it.number) == *number;
                if is_latest { Ok(()) } else { Err(ApplyError::OutOfSequence(ObjectId::Cluster)) }
            }
            // Each write is checked when it is applied.
            Expect::Tenant(_) => Ok(()),
            Expect::Role(node, role) => {
                let has = self.nodes.get(node).is_some_and(|node| node.role == *role);
                if has { Ok(()) } else { Err(ApplyError::OutOfSequence(ObjectId::Node(*node))) }
            }
        }
    }
}

impl Applying<'_> {
    fn event(&mut self, object: ObjectId, kind: EventKind) {
        self.events.push(Event { index: self.index, at: self.at, object, kind });
    }

    /// Raises the discovery index, at most once per command, and returns it.
    fn discovery_index(&mut self) -> u64 {
        self.state.discovery_changes = self.next_discovery_index - 1;
        self.next_discovery_index
    }

    fn fresh(&self) -> Meta {
        Meta { spec_version: self.index, revision: self.index, created_at: self.at, updated_at: self.at }
    }

    fn touch(&self, meta: &mut Meta, spec: bool) {
        meta.revision = self.index;
        meta.updated_at = self.at;
        if spec || is_injected(Bug::StatusBumpsSpecVersion) {
            meta.spec_version = self.index;
        }
    }

    fn write(&mut self, mut write: Write) -> Result<(), ApplyError> {
        match &mut write {
            Write::ServiceCreate(service) => tenancy::confine(self.state, None, &mut service.spec),
            Write::ServiceSpec(id, spec) => {
                let old = self.service(*id)?;
                tenancy::confine(self.state, Some(&old), spec);
                // Only an administrator can lift the restrictions of a tenant that was removed.
                if !self.is_checked && spec.task.confinement.is_none() && old.spec.task.confinement.is_some()
                {
                    Arc::make_mut(&mut spec.task).confinement.clone_from(&old.spec.task.confinement);
                }
            }
            _ => {}
        }
        if self.is_checked {
            tenancy::check_write(self.state, self.author.as_deref(), &write)?;
            crate::uploads::check_write(self.state, &write)?;
            match &write {
                Write::ServiceCreate(service) => {
                    tenancy::check_revival(self.state, &service.spec.name)?;
                    tenancy::check_routes(self.state, service.id, &service.spec)?
                }
                Write::ServiceSpec(id, spec) => tenancy::check_routes(self.state, *id, spec)?,
                _ => {}
            }
        }
        match write {
            Write::Cluster(mut cluster) => {
                let kind = match &self.state.cluster {
                    Some(old) => {
                        cluster.meta = old.meta;
                        self.touch(&mut cluster.meta, true);
                        EventKind::SpecChanged
                    }
                    None => {
                        cluster.meta = self.fresh();
                        EventKind::Created
                    }
                };
                let old_name = datacenter(self.state).to_owned();
                self.state.cluster = Some(Arc::new(*cluster));
                let name = datacenter(self.state);
                if name != old_name {
                    self.state.peers.check_own_name(name)?;
                }
                self.event(ObjectId::Cluster, kind);
                Ok(())
            }
            Write::Backup(write) => self.backup(*write),
            Write::Token(write) => {
                // The user would join a later tenant with that name.
                let is_removed = |name: &&str| self.state.tenants.get(name).is_none();
                if let Some(name) = write.role().and_then(|role| role.tenants().find(is_removed)) {
                    return Err(ApplyError::TenantConflict(format!("tenant {name} was removed")));
                }
                Ok(self.state.tokens.apply(write)?)
            }
            Write::Release(write) => self.release(*write),
            Write::Stack(write) => self.stack(*write),
            Write::Departure(write) => {
                let is_accepted = self.state.departures.apply(*write, self.at);
                is_accepted.then_some(()).ok_or(ApplyError::OutOfSequence(ObjectId::Cluster))
            }
            Write::Upload(write) => self.upload(*write),
            Write::Tenant(tenant) => self.tenant(*tenant),
            Write::Ingress(write) => self.ingress(*write),
            Write::Protection(write) => self.protection(*write),
            Write::Notification(write) => self
                .state
                .notifications
                .apply(*write, self.index, self.at)
                .map_err(|error| ApplyError::TargetConflict(error.to_string())),
            Write::Source(write) => {
                self.state.sources.apply(*write, self.index, self.at);
                Ok(())
            }
            Write::RemoteApi(settings) => {
                self.state.remote_api = Some(settings.into());
                self.touch_cluster();
                Ok(())
            }
            Write::Audit(object, record) => {
                let is_action =
                    object.is_some() && matches!(record.kind, AuditKind::Change | AuditKind::Exec);
                let tenant = self.author.clone().filter(|_| is_action);
                tenant.iter().try_for_each(|it| tenancy::check_changes(self.state, it, self.at))?;
                self.audit(object, AuditRecord { tenant, ..*record });
                Ok(())
            }
            Write::Peer(write) => {
                let name = datacenter(self.state).to_owned();
                Ok(self.state.peers.apply(*write, &name, self.at)?)
            }
            Write::NodeCreate(node) => self.node_create(*node),
            Write::NodeSpec(id, spec) => {
                if spec.availability != Availability::Drain {
                    self.state.drains.remove(&id);
                } else {
                    self.state.drains.entry(id).or_insert(self.at);
                }
                if self.state.node(id).is_some_and(|node| node.spec.role != spec.role) {
                    self.change_recovery(|recovery| _ = recovery.former_managers.remove(&id));
                }
                self.node_change(id, EventKind::SpecChanged, |node| node.spec = spec)
            }
            Write::NodeDescription(id, description) => {
                self.node_change(id, EventKind::StatusChanged, |node| node.description = Some(description))
            }
            Write::NodeStatus(id, status) => self.node_status(id, status),
            Write::NodeRole(id, role) => {
                self.node_change(id, EventKind::StatusChanged, |node| node.role = role)
            }
            Write::NodeManager(id, manager) => {
                self.node_change(id, EventKind::StatusChanged, |node| node.manager = manager)
            }
            Write::NodeMaintenance(id, window) => {
                self.node_change(id, EventKind::SpecChanged, |node| node.maintenance = window)
            }
            Write::NodeRemove(id) => {
                self.state.nodes_behind.remove(&id);
                self.state.node_keys.remove(&id);
                let name = self.state.nodes.get(&id).map(|node| node.name().to_owned());
                self.move_history_to_cluster(ObjectId::Node(id), &name.unwrap_or_default());
                self.state.nodes.remove(&id).ok_or(ApplyError::NotFound(ObjectId::Node(id)))?;
                self.state.removed_nodes.insert(id, self.at);
                self.event(ObjectId::Node(id), EventKind::Removed);
                let left: Vec<_> =
                    self.state.attachments_of_node(id).map(|attachment| attachment.id).collect();
                left.into_iter().for_each(|attachment| self.detach(attachment, None));
                self.state.forget_bridges_of(id);
                self.state.remove_kept_addresses(|(_, slot)| slot == Slot::Node(id));
                self.state.drains.remove(&id);
                self.forget_volumes_of(id);
                self.forget_replicas_of(id);
                self.state.uploads.set_holder(id, false, |_| true);
                Ok(())
            }
            Write::ServiceCreate(service) => self.service_create(*service),
            Write::ServiceSpec(id, spec) => self.service_spec(id, spec),
            Write::ServiceUpdate(id, update) => self.service_update(id, update),
            Write::ServiceRemove(id) => {
                let service =
                    self.state.services.remove(&id).ok_or(ApplyError::NotFound(ObjectId::Service(id)))?;
                self.state.unindex_service(&service);
                self.state.release(vips_of(&service));
                self.state.remove_kept_addresses(|(owner, _)| owner == id);
                self.state.schedules.remove(&id);
                self.state.scales.remove(&id);
                self.state.manually_scaled_at.remove(&id);
                self.move_history_to_cluster(ObjectId::Service(id), &service.spec.name);
                let of_service = |key: &&(ServiceId, Slot)| key.0 == id;
                let gone: Vec<_> = self.state.preemptions.keys().filter(of_service).copied().collect();
                for key in gone {
                    self.state.preemptions.remove(&key);
                }
                self.state.rollouts.remove(&id);
                self.forget_revisions(id, u32::MAX);
                if self.state.service_named(service.workload_name()).is_none() {
                    self.prune_pins_of(service.workload_name());
                }
                self.event(ObjectId::Service(id), EventKind::Removed);
                self.remove_one_offs_of(&service.spec.name)
            }
            Write::TaskCreate(task) => self.task_create(task),
            Write::Preempt { task, node, victims } => {
                self.preempt(task, node, &victims);
                Ok(())
            }
            Write::Schedule { service, since, status } => self.schedule(service, since, status),
            Write::ImageCheck(id, check) => {
                // Clients see no change of the service, so it keeps its revision and its time.
                if let Some(service) = self.state.services.get_mut(&id) {
                    Arc::make_mut(service).image_check = check;
                }
                Ok(())
            }
            Write::ServiceSpreading(id, is_spreading) => {
                // The revision stays, because a new one would mean that an update has started.
                if let Some(service) = self.state.services.get_mut(&id) {
                    Arc::make_mut(service).is_spreading = is_spreading;
                    self.event(ObjectId::Service(id), EventKind::StatusChanged);
                }
                Ok(())
            }
            Write::JobRerun(id) => self.job_rerun(id),
            Write::RunRenew { job, starts } => self.run_renew(job, starts),
            Write::Scale(id, status) => self.scale(id, status),
            Write::NodeVolumes { node, added, removed } => self.node_volumes(node, added, &removed),
            Write::VolumeMove(write) => self.volume_move(*write),
            Write::VolumePin(change) => self.volume_pin(*change),
            Write::TaskStopped(id, record) => {
                if self.state.tasks.contains_key(&id) && !self.state.stop_records.contains_key(&id) {
                    self.state.stop_records.insert(id, Arc::from(record));
                }
                Ok(())
            }
            Write::Rollout(id, rollout) => self.rollout(id, rollout),
            Write::TaskAssign { id, node, ports, message, at } => {
                self.task_assign(id, node, ports, message, at)
            }
            Write::TaskDesired(id, desired) => {
                self.task_desired(id, desired);
                Ok(())
            }
            Write::TaskStatus(id, status) => {
                self.task_status(id, status);
                Ok(())
            }
            Write::TaskRemove(id) => {
                self.state.replacements.remove(&id);
                self.state.stop_records.remove(&id);
                if let Some(task) = self.state.tasks.remove(&id) {
                    self.state.unindex_task(&task);
                    self.event(ObjectId::Task(id), EventKind::Removed);
                }
                Ok(())
            }
            Write::NetworkCreate(network) => self.network_create(*network),
            Write::NetworkRemove(id) => self.network_remove(id),
            Write::Attach { id, node, networks, addresses } => self.attach(id, node, &networks, addresses),
            Write::AttachmentContainer { id, container, name } => {
                let mut attachment = self.attachment(id)?;
                let object = Arc::make_mut(&mut attachment);
                (object.container, object.name) = (container, name);
                self.put_attachment(attachment, EventKind::StatusChanged);
                Ok(())
            }
            Write::AttachmentState { id, has_exited } => {
                self.attachment_state(id, has_exited);
                Ok(())
            }
            Write::Detach { id, network } => {
                self.detach(id, network);
                Ok(())
            }
            Write::NetworkCleared { network, node } => {
                self.state.forget_bridge(network, node);
                Ok(())
            }
            Write::ContentCreate(content) => self.content_create(*content),
            Write::ContentLabels(id, labels) => {
                let mut content = self.content(id)?;
                let object = Arc::make_mut(&mut content);
                object.spec.labels = labels;
                self.touch(&mut object.meta, true);
                self.state.contents.insert(id, content);
                self.event(ObjectId::Content(id), EventKind::SpecChanged);
                Ok(())
            }
            Write::ContentRemove(id) => self.content_remove(id),
            Write::UnlockKey(key) => {
                self.state.unlock_key = key;
                Ok(())
            }
            Write::RootRotate(change) => {
                self.state.rotate_root(*change, self.at)?;
                self.touch_cluster();
                Ok(())
            }
            Write::NodeTrust(id, trust) => {
                if self.state.set_trust(id, trust) {
                    self.node_change(id, EventKind::StatusChanged, |_| ())?;
                }
                Ok(())
            }
            Write::NodeKey { node, proven, issued } => {
                self.state.record_node_key(node, proven, issued)?;
                self.node_change(node, EventKind::StatusChanged, |_| ())
            }
            Write::Container(write) => self.container(write),
            Write::Catalog(write) => self.catalog(write),
            Write::Kv(write) => self.kv(write),
            Write::ClusterVolumeCreate(volume) => {
                self.cluster_volume_create(*volume);
                Ok(())
            }
            Write::ClusterVolumeRemove(name) => self.cluster_volume_remove(name),
            Write::NodeKeysReset => {
                self.state.node_keys.clear();
                Ok(())
            }
            Write::RootReplace(digest) => {
                if self.state.replace_root(digest) {
                    self.touch_cluster();
                }
                Ok(())
            }
            Write::RootRotationEnd => {
                self.state.end_rotation();
                Ok(())
            }
            Write::RootKeyExposed => {
                self.state.root_key_exposed.get_or_insert(self.at);
                if self.state.backup_key.is_some() {
                    self.state.backup_key_exposed.get_or_insert(self.at);
                }
                Ok(())
            }
        }
    }

    fn node_status(&mut self, id: NodeId, status: NodeStatus) -> Result<(), ApplyError> {
        let before = self.state.nodes.get(&id).map(|node| node.status.state);
        let was_degraded = self
            .state
            .nodes
            .get(&id)
            .is_some_and(|node| node.status.is_connected() && !node.status.conditions.is_empty());
        let description = match (before, status.state) {
            _ if status.is_degraded() => Some(format!("is not ready: {}", status.message())),
            (_, NodeState::Ready) if !status.conditions.is_empty() => {
                Some(format!("accepts no new tasks: {}", status.message()))
            }
            (_, NodeState::Ready) if was_degraded => Some("is ready again".to_owned()),
            (Some(NodeState::Down), NodeState::Ready) => Some("is back".to_owned()),
            (Some(NodeState::Down) | None, _) => None,
            (_, NodeState::Down) if status.message().is_empty() => Some("is down".to_owned()),
            (_, NodeState::Down) => Some(format!("is down: {}", status.message())),
            _ => None,
        };
        self.node_change(id, EventKind::StatusChanged, |node| node.status = status)?;
        if let Some(description) = description {
            self.audit(Some(ObjectId::Node(id)), AuditRecord::by_cluster(description));
        }
        Ok(())
    }

    /// Moves a removed object's change history into the cluster's history.
    fn move_history_to_cluster(&mut self, object: ObjectId, name: &str) {
        let Some(log) = self.state.changes.remove(&object) else { return };
        let cluster_history = Arc::make_mut(self.state.changes.entry(ObjectId::Cluster).or_default());
        cluster_history.inherit(&log, name, CLUSTER_CHANGES_MAX);
    }

    /// Stores a record under both retention rules. Containers share one history. Records of
    /// anything else but an existing service or node go to the cluster's, so this never fails.
    fn audit(&mut self, object: Option<ObjectId>, record: AuditRecord) {
        let record = AuditRecord { at: self.at, version: self.index, revision: None, ..record.truncated() };
        self.state.audit_log.add(Arc::new(record.clone()));
        let Some(object) = object else { return };
        let kept = match object {
            ObjectId::Service(id) if self.state.services.contains_key(&id) => object,
            ObjectId::Node(id) if self.state.nodes.contains_key(&id) => object,
            ObjectId::Container(_) => ObjectId::CONTAINERS,
            _ => ObjectId::Cluster,
        };
        let starts_revision = match kept {
            ObjectId::Service(id) => {
                let service = self.state.services.get(&id);
                service.is_some_and(|service| service.task_spec_version == self.index)
            }
            _ => false,
        };
        let most = if matches!(kept, ObjectId::Cluster | ObjectId::CONTAINERS) {
            CLUSTER_CHANGES_MAX
        } else {
            CHANGES_MAX
        };
        let log = Arc::make_mut(self.state.changes.entry(kept).or_default());
        log.add(record, starts_revision, most);
        if let (ObjectId::Service(id), true, number) = (kept, starts_revision, log.rollouts) {
            self.retain_revision(id, number);
        }
    }

    /// Bumps the cluster's spec version, so that commands based on its old root, tokens or TLS API
    /// are rejected.
    fn touch_cluster(&mut self) {
        if let Some(mut cluster) = self.state.cluster.clone() {
            self.touch(&mut Arc::make_mut(&mut cluster).meta, true);
            self.state.cluster = Some(cluster);
            self.event(ObjectId::Cluster, EventKind::SpecChanged);
        }
    }

    fn node_create(&mut self, mut node: Node) -> Result<(), ApplyError> {
        if self.state.removed_nodes.contains_key(&node.id) {
            return Err(ApplyError::NodeRemoved(node.id));
        }
        if self.state.nodes.contains_key(&node.id) {
            return Err(ApplyError::Exists(ObjectId::Node(node.id)));
        }
        // A node chooses its ID, and with another node's address it would receive that node's
        // clients.
        if self.state.nodes.keys().any(|other| other.tunnel_address() == node.id.tunnel_address()) {
            return Err(ApplyError::NodeIdCollides(node.id));
        }
        node.meta = self.fresh();
        let id = node.id;
        self.state.nodes.insert(id, Arc::new(node));
        self.event(ObjectId::Node(id), EventKind::Created);
        Ok(())
    }

    fn node_change(
        &mut self,
        id: NodeId,
        kind: EventKind,
        change: impl FnOnce(&mut Node),
    ) -> Result<(), ApplyError> {
        let mut node = self.state.nodes.get(&id).cloned().ok_or(ApplyError::NotFound(ObjectId::Node(id)))?;
        let object = Arc::make_mut(&mut node);
        change(object);
        self.touch(&mut object.meta, kind == EventKind::SpecChanged);
        self.state.nodes.insert(id, node);
        self.event(ObjectId::Node(id), kind);
        Ok(())
    }
}
