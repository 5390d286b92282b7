//! Finds the volumes, replicas and mounts that no move takes along.

use std::collections::BTreeSet;

use shoal_model::labels::is_disposable;
use shoal_model::{Node, NodeId, Service, Volume, VolumeScope, WritableKind, has_shell_syntax};
use shoal_state::protection::{Group, groups, mounts_lost_with};
use shoal_state::storage::{
    CopyCause, SetAside, Uncovered, data_fault, has_mount, pinned_services, scope_on,
};

use super::{Leaving, NodeData, Rescue};
use crate::volume_protection::is_ready;

const PER_NODE: &str = "its service has separate data on each node, which is not moved";

impl Leaving<'_> {
    pub(super) fn unpinned_volumes(&self, node: &Node) -> Vec<NodeData> {
        let mut found = Vec::new();
        for (name, volume) in self.state.volumes() {
            if scope_on(self.state, name, node.id) != Some(VolumeScope::Local)
                || pinned_services(self.state, name, node.id).next().is_some()
            {
                continue;
            }

            let rescue =
                self.work_in_progress(name, node.id).or_else(|| self.unpinned_copy(name, volume, node));
            found.extend(rescue.map(|it| self.volume_data(node.id, BTreeSet::from([name.to_owned()]), it)));
        }
        found
    }

    /// Returns `None` if the copy has no data that matters.
    fn unpinned_copy(&self, name: &str, volume: &Volume, node: &Node) -> Option<Rescue> {
        let state = self.state;
        let users: Vec<_> = state.services().filter(|service| has_mount(state, service, name)).collect();
        let is_used = !users.is_empty();
        let is_stamped = volume.found_on(node.id).stamp().is_some();
        if self.is_outdated(name, volume, node.id)
            || is_used && users.iter().all(|it| can_recreate(it, name, is_stamped))
        {
            return None;
        }

        // A volume may have been emptied by accident, so its last files still count as a loss.
        let copy = SetAside::of(state, name).filter(|copy| copy.cause != CopyCause::Emptied);
        if let Some(copy) = copy.filter(|copy| self.is_continued(copy.volume)) {
            let content = copy.cause.content();
            return Some(Rescue::Optional(format!("this set-aside copy has {content}, and is not moved")));
        }
        if is_used && volume.pins.is_empty() && volume.copies.keys().any(|other| self.stays(*other)) {
            return Some(Rescue::Optional(PER_NODE.to_owned()));
        }
        Some(Rescue::Impossible(if is_ready(state, node.id) {
            // The node has chosen this name, and users copy the commands.
            let name = if has_shell_syntax(name) { "VOLUME" } else { name };
            format!(
                "no service is pinned to it: save it with `shoal volume export {name} --node {0} \
                 --output FILE`, and delete it with `shoal volume rm {name} --node {0}`",
                node.name()
            )
        } else {
            "no service is pinned to it, and the node is not ready".to_owned()
        }))
    }

    /// Returns whether a pinned volume continues the data of this copy.
    fn is_outdated(&self, name: &str, volume: &Volume, node: NodeId) -> bool {
        let Some(own) = volume.found_on(node).stamp() else { return false };

        volume.pins.values().any(|pin| {
            let is_later =
                pin.claim.stamp.is_some_and(|it| it.id == own.id && it.generation > own.generation);
            is_later && self.is_accounted_for(name, pin.node)
        })
    }

    /// Returns whether a volume has present data. Otherwise a set-aside copy can be all that is left.
    fn is_continued(&self, volume: &str) -> bool {
        let mut pins = self.state.volume(volume).into_iter().flat_map(|it| it.pins.values());
        pins.any(|pin| self.is_accounted_for(volume, pin.node))
    }

    /// Returns whether a pinned volume is intact, or is listed itself.
    fn is_accounted_for(&self, name: &str, node: NodeId) -> bool {
        !self.stays(node) || is_ready(self.state, node) && data_fault(self.state, name, node).is_none()
    }

    /// Returns the replicas that have the newest remaining data of their volumes.
    pub(super) fn last_replicas(&self, node: &Node) -> Vec<NodeData> {
        let last = |group: &Group<'_>| {
            let at = group.point_on(node.id)?.at;
            let has_equal = self.remaining().any(|other| {
                is_ready(self.state, other.id) && group.point_on(other.id).is_some_and(|it| it.at >= at)
            });
            if has_equal || group.source == node.id || group.round(group.source).is_some() {
                return None;
            }

            let rescue = Rescue::Impossible(format!(
                "the volume itself is not available: bring its node back, or run `shoal volume failover {}`",
                group.volumes.first()?
            ));
            Some(self.data(node.id, &format!("the replica of volume {}", group.name()), rescue))
        };
        groups(self.state).iter().filter_map(last).collect()
    }

    /// Returns the data of running tasks that is in no named or pinned volume.
    pub(super) fn mounts(&self, node: &Node) -> Vec<NodeData> {
        let mut found = Vec::new();
        for lost in mounts_lost_with(self.state, &BTreeSet::from([node.id])) {
            let rescue = match &lost.reason {
                Uncovered::Shared | Uncovered::System => continue,
                Uncovered::PerNode if lost.mount.kind == WritableKind::Named => continue,
                Uncovered::PerNode => Rescue::Optional(PER_NODE.to_owned()),
                reason => Rescue::Impossible(reason.to_string()),
            };
            found.push(self.data(node.id, &lost.name(), rescue));
        }
        found
    }
}

/// Returns whether a volume is disposable for a service, or is a copy of its project files. Version 0.4
/// reports all such copies, and never stamps one.
fn can_recreate(service: &Service, volume: &str, is_stamped: bool) -> bool {
    service.spec.task.container.mounts.iter().any(|mount| {
        let is_volume = match mount.source.split_once("{{") {
            Some((prefix, _)) => !prefix.is_empty() && volume.starts_with(prefix),
            None => mount.source == volume,
        };
        is_volume && (mount.files.is_some() && !is_stamped || is_disposable(mount, &service.spec.labels))
    })
}
