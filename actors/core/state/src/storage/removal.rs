//! Plans the removal of a volume, and decides which volumes belong to a stack.

use std::collections::{BTreeMap, BTreeSet};

use shoal_model::labels::stack_of;
use shoal_model::{Mount, MountKind, NodeId, NodeState, Service, Volume, VolumeId, VolumeScope, VolumeStamp};

use super::groups::follows;
use super::location::node_names;
use super::moves::is_moving;
use super::pin::{removal, users};
use super::set_aside::{SetAside, set_aside_copies};
use crate::store::{State, Write};
use crate::tables::protection::{Takeover, TakeoverData};

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RemovalError {
    #[error("volume {0} not found: see `shoal volume ls`")]
    NotFound(String),
    #[error("node {node} has no volume {volume}: see `shoal volume ls`")]
    NoCopy { volume: String, node: String },
    #[error("volume {volume} is in use by {user}")]
    InUse { volume: String, user: String },
    #[error("volume {0} is being moved, promoted or restored: wait until that has ended")]
    Busy(String),
    #[error("volume {0} is a host directory or on shared storage, and Shoal never deletes such data")]
    Outside(String),
    #[error("volume {0} is external or not declared by the stack: `shoal volume rm {0}` deletes it")]
    NotDeclared(String),
    #[error("volume {volume} also has data of service {service}: `shoal volume rm {volume}` deletes it")]
    OtherOwner { volume: String, service: String },
    #[error("node {node} has the current data of volume {volume}: omit --node to delete the whole volume")]
    Current { volume: String, node: String },
    #[error(
        "node {node} has data of volume {volume}, and is not ready: bring it back, or run `shoal node rm \
         {node}`, which leaves the data on its disk"
    )]
    NodeDown { volume: String, node: String },
    #[error("volume {0} has changed since its removal was confirmed: run the command again")]
    Changed(String),
}

/// The data that the removal of one volume deletes. Its backups stay.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeRemoval {
    pub volume: String,
    /// If set, only this node's copy is deleted.
    pub node: Option<NodeId>,
    pub copies: BTreeMap<NodeId, Option<VolumeStamp>>,
    pub replicas: BTreeSet<NodeId>,
}

/// The volumes that are deleted with a stack.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StackRemoval {
    pub removals: Vec<VolumeRemoval>,
    /// Why each of the other volumes stays that the stack mounts, or that has its prefix.
    pub kept: Vec<RemovalError>,
}

impl StackRemoval {
    /// Adds the set-aside copies of a volume. One that cannot be deleted now does not keep the stack.
    fn add_copies(&mut self, state: &State, volume: &str) {
        for copy in set_aside_copies(state, volume) {
            match plan_removal(state, copy.name, None) {
                Ok(removal) => self.removals.push(removal),
                Err(reason) => self.kept.push(reason),
            }
            self.add_copies(state, copy.name);
        }
    }
}

/// Returns the part of a stamp that stays the same while tasks use the copy.
#[must_use]
pub fn copy_identity(stamp: Option<VolumeStamp>) -> Option<(VolumeId, u64)> {
    stamp.map(|it| (it.id, it.generation))
}

impl VolumeRemoval {
    /// Identifies the copies, so that a user's confirmation covers no others.
    #[must_use]
    pub fn confirmation(&self) -> String {
        let copies = self.copies.iter().map(|(node, stamp)| match copy_identity(*stamp) {
            Some((id, generation)) => format!("{node}.{id}.{generation}"),
            None => node.to_string(),
        });
        format!("{}:{}", self.volume, Vec::from_iter(copies).join(","))
    }

    /// Returns the writes that let a later service start with an empty volume. They must follow the
    /// deletion of all data, because the pins keep tasks from starting on partial data.
    #[must_use]
    pub fn final_writes(&self, state: &State) -> Vec<Write> {
        let name = &self.volume;
        let record = state.cluster_volume(name).filter(|it| self.node.is_none() || it.node == self.node);

        let mut writes = if self.node.is_none() { unpin_all(state, name) } else { Vec::new() };
        writes.extend(record.map(|_| Write::ClusterVolumeRemove(name.clone())));
        writes
    }
}

/// Returns the writes that remove all pins of a volume.
#[must_use]
pub fn unpin_all(state: &State, name: &str) -> Vec<Write> {
    let pins = state.volume(name).into_iter().flat_map(|it| &it.pins);
    pins.map(|(service, pin)| removal(name, service, pin)).collect()
}

/// Plans the removal of a whole volume, or of the spare copy on `node`.
///
/// # Errors
/// Fails unless all of that data is unused and can be deleted now.
pub fn plan_removal(state: &State, name: &str, node: Option<NodeId>) -> Result<VolumeRemoval, RemovalError> {
    plan(state, name, node, &[])
}

/// Returns the volumes that the services of a removed stack may have used. Names cannot prove that
/// they belong to it: `shop_eu_data` can be external, or a volume of the stack `shop_eu`.
#[must_use]
pub fn stack_leftovers<'a>(state: &'a State, stack: &str) -> Vec<&'a str> {
    if state.services().any(|it| stack_of(&it.spec.labels) == Some(stack)) {
        return Vec::new();
    }

    let prefix = format!("{stack}_");
    let used = state.volumes().filter(|(name, volume)| {
        let creators = volume.copies.values().filter_map(|copy| copy.created_by.as_ref());
        volume.pins.keys().chain(creators).any(|service| service.starts_with(&prefix))
            && SetAside::of(state, name).is_none()
    });
    used.map(|(name, _)| name).collect()
}

/// Plans the removal of the volumes that only the services of `stack` use and declare. `labeled`
/// has those of the [`stack_leftovers`] whose copies have the stack's label.
///
/// # Errors
/// Fails if one of them could not be deleted now.
pub fn plan_stack_removal(
    state: &State,
    stack: &str,
    labeled: &[&str],
) -> Result<StackRemoval, RemovalError> {
    let services: Vec<&Service> =
        state.services().map(|it| &**it).filter(|it| stack_of(&it.spec.labels) == Some(stack)).collect();
    let prefix = format!("{stack}_");

    let mut found = StackRemoval::default();
    for (name, volume) in state.volumes().filter(|(name, _)| SetAside::of(state, name).is_none()) {
        let is_mounted = services.iter().any(|service| has_mount(state, service, name));
        let is_labeled = labeled.contains(&name);
        if !is_mounted && !is_labeled && !name.starts_with(&prefix) {
            continue;
        }

        // A stack file adds the label to all volumes except external ones. A kept anonymous
        // volume has no such mount.
        let mut mounts = services.iter().flat_map(|service| mounts_of(state, service, name));
        let is_declared = is_mounted && mounts.all(|mount| stack_of(&mount.volume_labels) == Some(stack));
        let other = volume.pins.keys().find(|it| {
            !it.is_empty() && services.iter().all(|own| own.spec.name != **it) && !it.starts_with(&prefix)
        });

        match (plan(state, name, None, &services), other) {
            (Err(reason @ (RemovalError::InUse { .. } | RemovalError::Outside(_))), _) => {
                found.kept.push(reason)
            }
            _ if !is_declared && !is_labeled => found.kept.push(RemovalError::NotDeclared(name.to_owned())),
            (_, Some(service)) => found
                .kept
                .push(RemovalError::OtherOwner { volume: name.to_owned(), service: service.clone() }),
            (planned, None) => {
                found.removals.push(planned?);
                found.add_copies(state, name);
            }
        }
    }
    Ok(found)
}

/// The services in `leaving` are about to be removed, and do not count as users.
fn plan(
    state: &State,
    name: &str,
    node: Option<NodeId>,
    leaving: &[&Service],
) -> Result<VolumeRemoval, RemovalError> {
    let volume = name.to_owned();
    let known = state.volume(name).ok_or_else(|| RemovalError::NotFound(name.to_owned()))?;
    let copies = || known.copies.iter().filter(|(id, _)| node.is_none_or(|only| only == **id));

    if known.directory().is_some() || copies().any(|(_, copy)| copy.scope == VolumeScope::Shared) {
        return Err(RemovalError::Outside(volume));
    }
    if let Some(user) = user_of(state, name, node, leaving) {
        return Err(RemovalError::InUse { volume, user });
    }
    if is_moving(state, name) || is_taken_over(state, name) {
        return Err(RemovalError::Busy(volume));
    }
    if let Some(node) = node {
        check_spare(state, name, known, node)?;
    }

    let copies: BTreeMap<_, _> = copies().map(|(id, copy)| (*id, copy.stamp)).collect();
    let replicas: BTreeSet<_> =
        state.protection().of(name).replicas.keys().copied().filter(|_| node.is_none()).collect();

    // A pinned node that is down can have data that it has not reported.
    let pinned = known.pins.values().map(|pin| &pin.node).filter(|_| node.is_none());
    let mut nodes = copies.keys().chain(&replicas).chain(pinned).filter_map(|id| state.node(*id));
    match nodes.find(|it| it.status.state != NodeState::Ready || state.is_suspended(it.id)) {
        Some(down) => Err(RemovalError::NodeDown { volume, node: down.name().to_owned() }),
        None => Ok(VolumeRemoval { volume, node, copies, replicas }),
    }
}

fn check_spare(state: &State, name: &str, known: &Volume, id: NodeId) -> Result<(), RemovalError> {
    let volume = name.to_owned();
    let node = node_names(state, &BTreeSet::from([id]));
    let Some(copy) = known.copies.get(&id) else { return Err(RemovalError::NoCopy { volume, node }) };

    // Nodes that share an engine all report the pinned copy.
    let is_same = |other| {
        copy.stamp.is_some() && copy_identity(known.found_on(other).stamp()) == copy_identity(copy.stamp)
    };
    if known.pins.values().any(|pin| pin.node == id || is_same(pin.node)) {
        return Err(RemovalError::Current { volume, node });
    }
    Ok(())
}

/// Returns whether an unfinished takeover needs the volume, or needs it to go back.
fn is_taken_over(state: &State, name: &str) -> bool {
    let needs = |it: &Takeover| {
        it.replaced_name == name || matches!(&it.data, TakeoverData::Restored(from) if from == name)
    };
    let mut all = state.protection().volumes.values().filter_map(|record| record.takeover.as_ref());
    state.protection().takeover(name).is_some() || all.any(|(takeover, _)| needs(takeover))
}

/// Describes a service or a container that needs the volume, or its copy on `node`.
fn user_of(state: &State, name: &str, node: Option<NodeId>, leaving: &[&Service]) -> Option<String> {
    let is_there = |other: Option<NodeId>| node.is_none() || other == node;
    let stays = |id| state.service(id).is_some() && leaving.iter().all(|it| it.id != id);

    if let Some(container) = state.containers_with_volume(name).find(|it| is_there(it.node)) {
        return Some(format!("container {:.12}", container.public_id()));
    }
    if let Some(task) = users(state, name).find(|task| stays(task.service_id) && is_there(task.node_id)) {
        return Some(format!("service {}", task.service_name));
    }
    let service = state.services().find(|it| node.is_none() && stays(it.id) && has_mount(state, it, name))?;
    Some(format!("service {}", service.spec.name))
}

/// Returns whether a service mounts the volume, even if it has no tasks now.
#[must_use]
pub fn has_mount(state: &State, service: &Service, name: &str) -> bool {
    let is_implicit = state.volume_pin(name, &service.spec.name).is_some_and(|pin| pin.implicit.is_some());
    mounts_of(state, service, name).next().is_some() || is_implicit && follows(state, service, name)
}

/// A template counts only for the volumes that the service is known to have used.
fn mounts_of<'a>(state: &State, service: &'a Service, name: &'a str) -> impl Iterator<Item = &'a Mount> {
    let own = &service.spec.name;
    let has_used = state.volume(name).is_some_and(|volume| {
        volume.pins.contains_key(own) || volume.copies.values().any(|it| it.created_by.as_ref() == Some(own))
    });

    let volumes = service.spec.task.container.mounts.iter().filter(|mount| mount.kind == MountKind::Volume);
    volumes.filter(move |mount| match mount.source.split_once("{{").zip(mount.source.rsplit_once("}}")) {
        Some(((start, _), (_, end))) => has_used && name.starts_with(start) && name.ends_with(end),
        None => mount.source == name,
    })
}
