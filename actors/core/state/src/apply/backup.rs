//! Applies the backup key, and the checkpoints and reports that nodes return after a restore.
//!
//! Names, ports and addresses were unique in the lost cluster. If two objects conflict here, the
//! one that changed earlier had therefore been removed or changed, and gives way. An object that has
//! changed since the restore is newer than any checkpoint.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use shoal_model::{
    Attachment, AuditRecord, ClusterContainer, FoundCopy, KeyDigest, Meta, Network, Node, NodeId, NodeSpec,
    NodeState, NodeStatus, ObjectId, Role, Service, ServiceId, Slot, StopRecord, Task, TaskNetwork,
    TaskState, TaskStatus, Timestamp, VolumePin,
};

use super::restore::{DROPPED_MAX, renew_version, skip_addresses};
use super::{ApplyError, Applying};
use crate::backup::{Awaited, BackupWrite, Record, Recovery, Report, ServiceRecord, may_rejoin};
use crate::store::addresses::{addresses_of, attachment_addresses, holds, overlap, vips_of};
use crate::store::ports::clash;
use crate::store::{EventKind, Write};

impl Applying<'_> {
    pub(super) fn backup(&mut self, write: BackupWrite) -> Result<(), ApplyError> {
        match write {
            BackupWrite::Key { key, replaces } => {
                if replaces || self.state.backup_key.is_none() {
                    (self.state.backup_key, self.state.backup_key_exposed) = (Some(key), None);
                }
            }
            _ if self.state.recovery.is_none() => {}
            BackupWrite::Merge { index, record } => self.merge(index, record)?,
            BackupWrite::Reported(report) => self.reported(&report)?,
            BackupWrite::Collected => {
                self.change_recovery(|recovery| recovery.is_collecting = false);
                for (id, _) in self.state.awaited_nodes().collect::<Vec<_>>() {
                    self.node_status(id, NodeStatus::missing_after_cold_start(&Default::default(), self.at))?;
                }
            }
            BackupWrite::Release(id) => {
                self.change_recovery(|recovery| _ = recovery.held.remove(&id));
                if self.state.services.contains_key(&id) {
                    self.event(ObjectId::Service(id), EventKind::StatusChanged);
                }
            }
            BackupWrite::Rejoin { node, key, role } => self.rejoin(node, key, role)?,
            BackupWrite::Reinstate(id) => self.reinstate(id)?,
            BackupWrite::Confirm(id) => self.change_recovery(|recovery| {
                if matches!(recovery.awaited.get(&id), Some(Awaited::Confirmation(_))) {
                    recovery.awaited.remove(&id);
                }
            }),
        }
        Ok(())
    }

    fn rejoin(&mut self, id: NodeId, key: KeyDigest, role: Role) -> Result<(), ApplyError> {
        let node = self.state.node(id).filter(|node| may_rejoin(self.state, node));
        let spec = NodeSpec { role, ..node.ok_or(ApplyError::Exists(ObjectId::Node(id)))?.spec.clone() };
        self.change_recovery(|recovery| _ = recovery.former_managers.remove(&id));
        self.state.node_keys.remove(&id);
        self.audit(Some(ObjectId::Node(id)), AuditRecord::by_cluster("joined again after the restore"));
        [
            Write::NodeSpec(id, spec),
            Write::NodeRole(id, role),
            Write::NodeKey { node: id, proven: key, issued: key },
        ]
        .into_iter()
        .try_for_each(|write| self.write(write))
    }

    fn reinstate(&mut self, id: NodeId) -> Result<(), ApplyError> {
        let is_former = self.state.recovery().is_some_and(|recovery| recovery.former_managers.contains(&id));
        let Some(node) = self.state.node(id).filter(|_| is_former) else { return Ok(()) };
        let spec = NodeSpec { role: Role::Manager, ..node.spec.clone() };
        self.audit(
            Some(ObjectId::Node(id)),
            AuditRecord::by_cluster("became a manager again after the restore"),
        );
        self.write(Write::NodeSpec(id, spec))
    }

    fn record_dropped(&mut self, what: String) {
        self.change_recovery(|recovery| {
            if recovery.dropped.len() < DROPPED_MAX && !recovery.dropped.contains(&what) {
                recovery.dropped.push(what);
            }
        });
    }

    pub(super) fn change_recovery(&mut self, change: impl FnOnce(&mut Recovery)) {
        if let Some(recovery) = &mut self.state.recovery {
            change(Arc::make_mut(recovery));
        }
    }

    /// Keeps checkpoints from overwriting the pins of a volume that change after the restore.
    pub(super) fn protect_pins(&mut self, volume: &str) {
        let index = self.index;
        if self.state.awaited_nodes().next().is_some() {
            self.change_recovery(|recovery| _ = recovery.pins.insert(volume.to_owned(), index));
        }
    }

    /// Returns the index of an object's last change, or `None` if it does not exist. The new
    /// version that a restore or merge assigns does not count as a change.
    fn changed_at(&self, object: ObjectId) -> Option<u64> {
        let meta = self.state.meta(object)?;
        Some(match self.state.recovery()?.versions.get(&object) {
            Some((version, before)) if *version == meta.spec_version => *before,
            _ => meta.revision,
        })
    }

    /// Returns whether a version of an object from a checkpoint is newer than what the state has.
    /// It is not if a user has removed the object since the restore.
    fn is_newer(&self, object: ObjectId, changed_at: u64) -> bool {
        match self.changed_at(object) {
            Some(known) => changed_at > known,
            None => self.state.recovery().is_some_and(|recovery| !recovery.versions.contains_key(&object)),
        }
    }

    /// Gives a merged object a new version, so that clients never see its version decrease.
    fn renew(&mut self, object: ObjectId, meta: &mut Meta, changed_at: u64) {
        let index = self.index;
        self.change_recovery(|recovery| _ = recovery.versions.insert(object, (index, changed_at)));
        renew_version(meta, index);
        self.merged(object);
    }

    /// Emits the event for an object that is about to be inserted.
    fn merged(&mut self, object: ObjectId) {
        let exists = self.state.meta(object).is_some();
        self.event(object, if exists { EventKind::SpecChanged } else { EventKind::Created });
    }

    fn merge(&mut self, index: u64, record: Record) -> Result<(), ApplyError> {
        match record {
            Record::Access { nodes, mut managers, removed_nodes, tokens, peers } => {
                // A placeholder is older than any other version of its node.
                let meta = Meta { created_at: self.at, updated_at: self.at, ..Meta::default() };
                for id in nodes {
                    if self.state.node(id).is_none() {
                        self.merge_node(Node { id, meta, ..Node::default() });
                    }
                }
                managers.retain(|id| self.state.node(*id).is_some_and(|node| node.spec.role == Role::Worker));
                self.change_recovery(|recovery| {
                    if index > recovery.checkpoint_index {
                        let is_former = |id: &NodeId| {
                            recovery.former_managers.contains(id) || recovery.awaited.contains_key(id)
                        };
                        recovery.former_managers = managers.into_iter().filter(is_former).collect();
                        recovery.checkpoint_index = index;
                    }
                });
                return self.revoke(&removed_nodes, &tokens, &peers);
            }
            Record::Node(node) => self.merge_node(Arc::unwrap_or_clone(node)),
            Record::Network(network) => self.merge_network(*network),
            Record::Service(record) => self.merge_service(*record),
            Record::Pins(volume, pins) => self.merge_pins(index, volume, pins)?,
            Record::Volume(volume) => self.cluster_volume_create(Arc::unwrap_or_clone(volume)),
            Record::Container(container) => self.merge_container(container),
            Record::Attachment(attachment) => self.merge_attachment(attachment),
        }
        Ok(())
    }

    /// Removes the nodes, tokens and peers of the backup that had been removed at a later time.
    fn revoke(
        &mut self,
        nodes: &[NodeId],
        tokens: &[(u64, Timestamp)],
        peers: &[String],
    ) -> Result<(), ApplyError> {
        let backup_at = self.state.recovery().map(|recovery| recovery.backup_at).unwrap_or_default();
        let restored_at = self.state.recovery().map_or(backup_at, |recovery| recovery.restored_at);
        for name in self.state.tokens.revoke(tokens, restored_at) {
            self.record_dropped(format!(
                "user or token {name}, which was removed or changed after the backup"
            ));
        }
        let mut revoked = Vec::new();
        self.state.peers.retain(|it| {
            let is_kept = it.created_at >= restored_at || peers.contains(&it.name);
            revoked.extend((!is_kept).then(|| format!("peer {}", it.name)));
            is_kept
        });
        for id in nodes {
            match self.state.node(*id).map(|node| node.spec.role) {
                Some(Role::Worker) => {
                    revoked.extend(self.state.node(*id).map(|node| format!("node {}", node.name())));
                    self.write(Write::NodeRemove(*id))?;
                }
                // A user has chosen this node to manage the restored cluster.
                Some(Role::Manager) => {}
                None => _ = self.state.removed_nodes.entry(*id).or_insert(backup_at),
            }
        }
        revoked
            .into_iter()
            .for_each(|what| self.record_dropped(format!("{what}, which was removed after the backup")));
        Ok(())
    }

    fn merge_node(&mut self, node: Node) {
        let (id, changed_at) = (node.id, node.meta.spec_version);
        if self.state.is_removed(id) || !self.is_newer(ObjectId::Node(id), changed_at) {
            return;
        }
        let known = self.state.node(id).map(|known| Node::clone(known));
        if known.is_none() {
            self.change_recovery(|recovery| {
                recovery.awaited.insert(id, Awaited::Report);
                recovery.unlisted.insert(id);
            });
        }
        let role = known.as_ref().map_or(Role::Worker, |known| known.spec.role);
        let spec = NodeSpec { role, ..node.spec.clone() };
        // A placeholder has no description.
        let known = known.filter(|known| known.description.is_some());
        let mut node = Node { spec, ..known.unwrap_or(Node { manager: None, ..node }) };
        self.renew(ObjectId::Node(id), &mut node.meta, changed_at);
        self.state.nodes.insert(id, Arc::new(node));
    }

    fn merge_network(&mut self, mut network: Network) {
        let (object, changed_at) = (ObjectId::Network(network.id), network.meta.revision);
        if self.state.network(network.id).is_some() || !self.is_newer(object, changed_at) {
            return;
        }
        let conflicts = |other: &&Arc<Network>| {
            let mut pools = other.spec.pools.iter();
            let are_overlays = other.spec.kind.local().is_none() && network.spec.kind.local().is_none();
            other.spec.name == network.spec.name
                || are_overlays
                    && pools.any(|theirs| {
                        network.spec.pools.iter().any(|pool| overlap(pool.subnet, theirs.subnet))
                    })
        };
        let rivals = self.state.networks().filter(conflicts).map(|it| ObjectId::Network(it.id)).collect();
        if self.displace(rivals, changed_at) {
            skip_addresses(&mut network);
            self.renew(object, &mut network.meta, changed_at);
            self.state.retired.remove(&network.id);
            self.state.networks.insert(network.id, Arc::new(network));
            self.restore_owner(object);
        }
    }

    fn merge_service(&mut self, record: ServiceRecord) {
        let ServiceRecord { service, rollout, schedule, tasks } = record;
        let (id, changed_at) = (service.id, service.meta.revision);
        if self.is_newer(ObjectId::Service(id), changed_at) {
            if !self.put_service(Arc::unwrap_or_clone(service)) {
                // Without their spec, the tasks could be replaced by older ones.
                return;
            }
            self.state.rollouts.remove(&id);
            self.state.rollouts.extend(rollout.map(|rollout| (id, rollout)));
            self.state.schedules.remove(&id);
            self.state.schedules.extend(schedule.map(|schedule| (id, schedule)));
        }
        if self.state.service(id).is_some() {
            tasks.0.into_iter().for_each(|task| self.merge_task(task));
            self.stop_superseded_tasks(id);
        }
    }

    /// Inserts and holds a service. Returns `false` if it conflicts with a newer object.
    fn put_service(&mut self, mut service: Service) -> bool {
        let (id, changed_at) = (service.id, service.meta.revision);
        let object = ObjectId::Service(id);
        let conflicts = |other: &&Arc<Service>| {
            let mut ports = other.spec.endpoint.ports.iter().filter(|port| port.published_port != 0);
            other.spec.name == service.spec.name
                || ports.any(|theirs| service.spec.endpoint.ports.iter().any(|port| clash(port, theirs)))
        };
        let mut rivals = self.holders(vips_of(&service));
        rivals.extend(self.state.services().filter(conflicts).map(|other| ObjectId::Service(other.id)));
        rivals.retain(|rival| *rival != object);
        let has_networks = service.networks.iter().all(|it| self.state.network(it.network).is_some());
        if !has_networks || !self.displace(rivals, changed_at) {
            return false;
        }
        self.renew(object, &mut service.meta, changed_at);
        if let Some(old) = self.state.services.remove(&id) {
            self.state.unindex_service(&old);
            self.state.release(vips_of(&old));
        }
        self.state.addresses.extend(vips_of(&service));
        self.state.index_service(&service);
        self.state.services.insert(id, Arc::new(service));
        self.restore_owner(object);
        self.change_recovery(|recovery| _ = recovery.held.insert(id));
        true
    }

    /// Gives an object that is newer than the backup to the tenant that has reserved its name.
    fn restore_owner(&mut self, object: ObjectId) {
        if self.state.tenants.owner(object).is_none() {
            crate::tenancy::assign_owner(self.state, object);
        }
    }

    fn merge_task(&mut self, task: Arc<Task>) {
        let (id, object) = (task.id, ObjectId::Task(task.id));
        let Some(node) = task.node_id.filter(|node| self.state.node(*node).is_some()) else { return };
        if self.state.task(id).is_some() {
            if self.state.task(id).is_some_and(|known| known.status.state < task.status.state) {
                self.task_status(id, task.status.clone());
            }
            return self.task_desired(id, task.desired);
        }
        if holds(&task) && !self.claim(object, node, &task.networks, task.meta.revision) {
            return;
        }
        self.merged(object);
        self.state.index_task(&task);
        self.state.tasks.insert(id, task);
    }

    /// Stops the tasks that a newer running task has replaced in their slot. The orchestrator
    /// could otherwise keep the older one.
    fn stop_superseded_tasks(&mut self, service: ServiceId) {
        let is_job = self.state.service(service).is_some_and(|it| it.spec.mode.is_job());
        if is_job || self.state.rollout(service).is_some() {
            return;
        }
        let age = |task: &Task| (task.spec_version, task.meta.created_at);
        let holders: Vec<_> = self
            .state
            .tasks_of_service(service)
            .filter(|it| it.desired <= TaskState::Running)
            .cloned()
            .collect();
        let mut newest: BTreeMap<Slot, _> = BTreeMap::new();
        for task in holders.iter().filter(|task| task.status.state == TaskState::Running) {
            let known = newest.entry(task.slot).or_insert_with(|| age(task));
            *known = age(task).max(*known);
        }
        for task in holders.iter().filter(|task| newest.get(&task.slot).is_some_and(|it| *it > age(task))) {
            self.task_desired(task.id, TaskState::Shutdown);
        }
    }

    fn merge_pins(
        &mut self,
        index: u64,
        name: String,
        mut pins: BTreeMap<String, VolumePin>,
    ) -> Result<(), ApplyError> {
        if self.state.recovery().and_then(|it| it.pins.get(&name)).is_some_and(|known| *known >= index) {
            return Ok(());
        }
        let nodes: Vec<_> = pins.iter().map(|(service, pin)| (service.clone(), pin.node)).collect();
        self.change_volume(&name, |volume| {
            // Checkpoints have no sequences.
            for pin in pins.values_mut() {
                let known =
                    volume.pins.values().find(|it| it.node == pin.node).and_then(|it| it.claim.last_used());
                pin.claim = known.map_or(pin.claim, |it| pin.claim.observing(FoundCopy::Stamped(it)));
            }
            volume.pins = pins;
        });
        for (service, node) in nodes {
            self.renew_claims(&name, &service, node);
            self.stop_stranded(&name, &service, node)?;
        }
        self.change_recovery(|recovery| _ = recovery.pins.insert(name, index));
        self.event(ObjectId::Cluster, EventKind::StatusChanged);
        Ok(())
    }

    /// Stops the tasks that followed an older pin, and would wait for the volume on the wrong node.
    fn stop_stranded(&mut self, volume: &str, service: &str, home: NodeId) -> Result<(), ApplyError> {
        let Some(service) = self.state.service_named(service) else { return Ok(()) };
        let stranded = self.state.tasks_of_service(service.id).filter(|task| {
            task.volumes.contains_key(volume)
                && task.node_id != Some(home)
                && task.is_live()
                && !task.status.has_started()
        });
        for id in stranded.map(|task| task.id).collect::<Vec<_>>() {
            let reason = format!("volume {volume} was moved after the backup");
            let record = StopRecord::new(self.at, reason);
            self.write(Write::TaskDesired(id, TaskState::Shutdown))?;
            self.write(Write::TaskStopped(id, Box::new(record)))?;
        }
        Ok(())
    }

    fn merge_container(&mut self, container: Arc<ClusterContainer>) {
        let (object, changed_at) = (ObjectId::Container(container.id), container.meta.revision);
        let named = self.state.containers().filter(|it| it.name == container.name && it.id != container.id);
        let rivals = named.map(|other| ObjectId::Container(other.id)).collect();
        let is_obsolete = self.state.containers.obsolete.contains_key(&(container.id, container.generation));
        if is_obsolete || !self.is_newer(object, changed_at) || !self.displace(rivals, changed_at) {
            return;
        }
        let old = self.state.container(container.id).filter(|old| old.generation < container.generation);
        if let Some(old) = old.cloned() {
            self.state.containers.obsolete.insert((old.id, old.generation), old);
        }
        self.merged(object);
        self.state.containers.put(container);
    }

    fn merge_attachment(&mut self, attachment: Arc<Attachment>) {
        let (id, changed_at) = (attachment.id, attachment.meta.revision);
        let object = ObjectId::Attachment(id);
        if self.state.node(attachment.node).is_none()
            || !self.is_newer(object, changed_at)
            || !self.claim(object, attachment.node, &attachment.networks, changed_at)
        {
            return;
        }
        self.merged(object);
        if let Some(old) = self.state.attachments.insert(id, Arc::clone(&attachment)) {
            self.state.release(attachment_addresses(&old.networks));
        }
        self.state.addresses.extend(attachment_addresses(&attachment.networks));
    }

    /// Frees the addresses of a task or attachment on `node`. Returns `false` if a network is missing
    /// or a newer object has one of the addresses.
    fn claim(&mut self, object: ObjectId, node: NodeId, networks: &[TaskNetwork], changed_at: u64) -> bool {
        let mut rivals = self.holders(attachment_addresses(networks));
        rivals.retain(|rival| *rival != object);
        let is_free = networks.iter().all(|it| self.state.network(it.network.id).is_some())
            && self.displace(rivals, changed_at);
        if is_free {
            self.state.record_bridges(node, networks);
        }
        is_free
    }

    /// Returns the objects that have any of these addresses.
    fn holders(&self, addresses: impl Iterator<Item = IpAddr>) -> Vec<ObjectId> {
        let taken: Vec<_> = addresses.filter(|address| self.state.addresses.contains(address)).collect();
        if taken.is_empty() { Vec::new() } else { self.users(|address| taken.contains(&address)) }
    }

    /// Returns the objects that have a matching address.
    fn users(&self, matches: impl Fn(IpAddr) -> bool) -> Vec<ObjectId> {
        let state = &*self.state;
        let services = state.services().filter(|it| vips_of(it).any(&matches));
        let tasks = state.tasks().filter(|it| holds(it) && addresses_of(it).any(&matches));
        let attachments = state.attachments().filter(|it| attachment_addresses(&it.networks).any(&matches));
        (services.map(|it| ObjectId::Service(it.id)))
            .chain(tasks.map(|it| ObjectId::Task(it.id)))
            .chain(attachments.map(|it| ObjectId::Attachment(it.id)))
            .collect()
    }

    /// Removes all rivals of an object if they are older. Otherwise changes nothing and returns
    /// `false`.
    fn displace(&mut self, rivals: Vec<ObjectId>, changed_at: u64) -> bool {
        let mut all = Vec::new();
        for rival in rivals {
            if let ObjectId::Network(id) = rival
                && let Some(network) = self.state.network(id)
            {
                let info = network.info();
                all.extend(self.users(|address| info.contains(address)));
                let services =
                    self.state.services().filter(|it| it.networks.iter().any(|it| it.network == id));
                all.extend(services.map(|service| ObjectId::Service(service.id)));
            }
            all.push(rival);
        }
        // This module stops tasks, which must not make them look newer.
        let is_stopped = |rival: &ObjectId| match rival {
            ObjectId::Task(id) => self.state.task(*id).is_some_and(|task| task.desired > TaskState::Running),
            _ => false,
        };
        if all.iter().any(|rival| !is_stopped(rival) && self.changed_at(*rival) >= Some(changed_at)) {
            return false;
        }
        all.into_iter().for_each(|rival| self.evict(rival));
        true
    }

    /// Removes an object if it exists. A later checkpoint can bring a newer version of it back.
    fn evict(&mut self, object: ObjectId) {
        self.change_recovery(|recovery| _ = recovery.versions.remove(&object));
        match object {
            ObjectId::Service(id) if self.state.service(id).is_some() => {
                let entry = AuditRecord::by_cluster("removed after the restore: a newer object replaced it");
                self.audit(Some(object), entry);
                let name = self.state.service(id).map(|it| it.spec.name.clone()).unwrap_or_default();
                self.record_dropped(format!(
                    "service {name}, which was removed or replaced after the backup"
                ));
                let _ = self.write(Write::ServiceRemove(id));
            }
            ObjectId::Task(id) => _ = self.write(Write::TaskRemove(id)),
            ObjectId::Attachment(id) => self.detach(id, None),
            ObjectId::Network(id) => {
                if let Some(network) = self.state.networks.remove(&id) {
                    self.state.retire(&network);
                    self.event(object, EventKind::Removed);
                }
            }
            ObjectId::Container(id) => {
                self.state.containers.remove(id);
                self.event(object, EventKind::Removed);
            }
            _ => {}
        }
    }

    fn reported(&mut self, report: &Report) -> Result<(), ApplyError> {
        let node = report.node;
        if !self.state.awaited_nodes().any(|awaited| awaited == (node, Awaited::Report)) {
            return Ok(());
        }
        let tasks = self.state.tasks_of_node(node);
        let idle: Vec<_> = tasks
            .filter(|task| task.occupies_node() && !report.running.contains(&task.id))
            .cloned()
            .collect();
        for task in idle {
            if !report.assigned.contains(&task.id) {
                // The node would otherwise start a task that it has already run and forgotten.
                let message = "not found on its node after the restore".to_owned();
                let status =
                    TaskStatus { state: TaskState::Shutdown, at: self.at, message, ..Default::default() };
                self.task_desired(task.id, TaskState::Shutdown);
                self.task_status(task.id, status);
            } else if task.status.has_started() {
                self.change_recovery(|recovery| _ = recovery.exited.insert(task.id));
            }
        }
        let is_known = |id| self.state.task(id).is_some_and(|task| task.node_id == Some(node));
        let unknown = report.running.difference(&report.obsolete).filter(|id| !is_known(**id)).count();
        self.change_recovery(|recovery| match unknown {
            0 => _ = recovery.awaited.remove(&node),
            _ => _ = recovery.awaited.insert(node, Awaited::Confirmation(unknown)),
        });
        // The first routes must include the tasks of a node that was down at the time of the backup.
        let is_down = self.state.node(node).is_some_and(|node| node.is_down());
        if is_down && unknown == 0 && self.state.is_collecting_reports() {
            self.node_status(
                node,
                NodeStatus { state: NodeState::Ready, since: self.at, ..Default::default() },
            )?;
        }
        Ok(())
    }
}
