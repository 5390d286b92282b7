//! Turns the state in a backup into the first state of a restored cluster.

use std::collections::BTreeMap;
use std::sync::Arc;

use imbl::OrdMap;
use shoal_model::{
    AuditRecord, Cluster, JoinTokens, KeyDigest, ManagerStatus, Meta, Network, Node, NodeDescription, NodeId,
    NodeSpec, ObjectId, Role, TaskState, Timestamp,
};

use super::releases::fail_restored;
use crate::backup::{Awaited, Recovery};
use crate::protection::record_read_only;
use crate::store::{ApplyError, Command, State, Write};

/// Maximum length of [`Recovery::dropped`].
pub(super) const DROPPED_MAX: usize = 256;

/// The inputs of [`State::restored`].
#[derive(Debug, Clone)]
pub struct Restoration {
    /// See [`crate::backup::epoch`].
    pub epoch: u64,
    pub backup_at: Timestamp,
    pub now: Timestamp,
    /// The only manager of the restored cluster. It may be unknown to the backup.
    pub node: NodeId,
    pub hostname: String,
    /// The manager's address, as `ip:port`.
    pub addr: String,
    /// The manager's new key.
    pub key: KeyDigest,
    /// New join tokens, because those in the backup may have been revoked.
    pub tokens: JoinTokens,
    /// New join tokens for the next root, if the backup was taken during a CA rotation.
    pub next_tokens: Option<JoinTokens>,
}

impl State {
    /// Returns when a manager that has the current backup key was first demoted or removed.
    #[must_use]
    pub fn backup_key_exposed(&self) -> Option<Timestamp> {
        self.backup_key_exposed
    }

    /// Returns the state with which a cluster continues from this backup. It has one manager, holds
    /// all services and awaits all nodes. Its indexes are above all that the lost cluster has used.
    ///
    /// # Errors
    /// Returns an error if the backup has no cluster, or the new manager was removed from it.
    pub fn restored(mut self, restoration: Restoration) -> Result<Self, ApplyError> {
        let Restoration { epoch, backup_at, now, node, hostname, addr, key, tokens, next_tokens } =
            restoration;
        let mut state = self.clone();
        // Without a second reference, the largest objects are changed in place instead of copied.
        self.contents.clear();
        self.kv = Default::default();
        self.catalog = Arc::default();
        let cluster = self.cluster().ok_or(ApplyError::NotFound(ObjectId::Cluster))?;
        state.discovery_changes = epoch - 1;
        state.kv.restart_at(epoch);
        Arc::make_mut(&mut state.catalog).restart_at(epoch);
        state.peers.drop_invitations();
        state.preemptions.clear();
        // Tasks that the backup does not know may have these addresses.
        state.kept_addresses.clear();
        state.protection.disown_uploads(now);
        // A move may have completed since. Repeating it would replace the data with an older copy.
        state.volume_moves.clear();
        // The leader would abandon these, which removes a container that was created since.
        self.unfinished_containers().for_each(|container| state.containers.remove(container.id));
        if let Some(next) = state.root_rotation.as_mut().and_then(|it| Arc::make_mut(it).next.as_mut())
            && let Some(tokens) = next_tokens
        {
            next.tokens = tokens;
        }

        let mut writes = vec![Write::Cluster(Box::new(Cluster { tokens, ..Cluster::clone(cluster) }))];
        let spec = self.node(node).map(|known| known.spec.clone());
        if spec.is_none() {
            let description = Some(NodeDescription { hostname, addr: addr.clone(), ..Default::default() });
            writes.push(Write::NodeCreate(Box::new(Node { id: node, description, ..Node::default() })));
        }
        writes.extend([
            Write::NodeSpec(node, NodeSpec { role: Role::Manager, ..spec.unwrap_or_default() }),
            Write::NodeRole(node, Role::Manager),
            Write::NodeManager(node, Some(ManagerStatus { addr })),
        ]);
        writes.extend(self.demotions(node));
        writes.extend(record_read_only(&self, true));
        writes.extend(fail_restored(&self));
        writes.extend([Write::NodeKeysReset, Write::NodeKey { node, proven: key, issued: key }]);
        // The lost cluster has probably scheduled these.
        let unscheduled = self.tasks().filter(|task| task.status.state < TaskState::Assigned);
        writes.extend(unscheduled.map(|task| match self.service(task.service_id) {
            Some(job) if self.runs_at_most_once(job) => Write::TaskDesired(task.id, TaskState::Failed),
            _ => Write::TaskRemove(task.id),
        }));
        let entry = AuditRecord::by_cluster(format!("restored from the backup of index {}", self.applied));
        writes.push(Write::audit(ObjectId::Cluster, entry));
        state.apply(epoch, 0, Command { at: now, writes, ..Command::default() })?;

        let renew = |meta: &mut Meta| renew_version(meta, epoch);
        change_all(&mut state.nodes, |node| renew(&mut node.meta));
        change_all(&mut state.services, |service| renew(&mut service.meta));
        change_all(&mut state.contents, |content| renew(&mut content.meta));
        change_all(&mut state.networks, |network| {
            renew(&mut network.meta);
            skip_addresses(network);
        });
        let mut versions = BTreeMap::from([(ObjectId::Node(node), (epoch, 0))]);
        versions.extend(self.nodes().map(|it| (ObjectId::Node(it.id), (epoch, it.meta.spec_version))));
        versions.extend(self.services().map(|it| (ObjectId::Service(it.id), (epoch, it.meta.revision))));
        versions.extend(self.networks().map(|it| (ObjectId::Network(it.id), (epoch, it.meta.revision))));
        state.recovery = Some(Arc::new(Recovery {
            epoch,
            backup_index: self.applied,
            backup_at,
            restored_at: now,
            is_collecting: true,
            dropped: self.dropped_by_restore(),
            unlisted: state.nodes().map(|it| it.id).collect(),
            former_managers: self.all_managers().filter(|id| *id != node).collect(),
            awaited: state.nodes().map(|it| (it.id, Awaited::Report)).collect(),
            never_recovered: self.awaited_nodes().map(|(id, _)| id).collect(),
            held: state.services().map(|it| it.id).collect(),
            versions,
            ..Recovery::default()
        }));
        state.measure();
        Ok(state)
    }

    /// Describes the unfinished work in a backup, which a restore does not continue.
    #[must_use]
    pub fn dropped_by_restore(&self) -> Vec<String> {
        let moves = self.volume_moves().filter(|it| !it.phase.is_finished()).flat_map(|it| &it.volumes);
        let containers =
            self.unfinished_containers().map(|it| format!("the creation of container {}", it.name));
        let releases =
            self.releases.unfinished().map(|it| format!("release {} of stack {}", it.number, it.stack));
        moves
            .map(|volume| format!("the move of volume {volume}"))
            .chain(containers)
            .chain(releases)
            .take(DROPPED_MAX)
            .collect()
    }

    /// Returns the writes that demote all managers except `remaining`.
    pub fn demotions(&self, remaining: NodeId) -> impl Iterator<Item = Write> {
        let is_manager = |node: &Node| node.spec.role == Role::Manager || node.manager.is_some();
        self.nodes().filter(move |node| node.id != remaining && is_manager(node)).flat_map(|node| {
            let spec = NodeSpec { role: Role::Worker, ..node.spec.clone() };
            [Write::NodeSpec(node.id, spec), Write::NodeManager(node.id, None)]
        })
    }
}

fn change_all<K: Ord + Clone, V: Clone>(objects: &mut OrdMap<K, Arc<V>>, change: impl Fn(&mut V)) {
    let changed = std::mem::take(objects).into_iter().map(|(id, mut object)| {
        change(Arc::make_mut(&mut object));
        (id, object)
    });
    *objects = changed.collect();
}

/// Raises an object's versions to `index`. They stay different if they were, which shows that an
/// update status belongs to the current spec. A paused update would otherwise start again.
pub(super) fn renew_version(meta: &mut Meta, index: u64) {
    (meta.spec_version, meta.revision) = (index, index + u64::from(meta.revision != meta.spec_version));
}

/// Advances the allocation cursors by half of each pool. The next addresses are the ones that the
/// lost cluster has given to tasks that are still unknown.
pub(super) fn skip_addresses(network: &mut Network) {
    network.cursors.resize(network.spec.pools.len(), 0);
    for (pool, cursor) in network.spec.pools.iter().zip(&mut network.cursors) {
        let size = pool.capacity();
        if pool.range.is_none() && size > 0 {
            *cursor = (*cursor % size + size / 2) % size;
        }
    }
}
