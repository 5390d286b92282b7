//! Saves the volumes that are pinned to a node.

use std::collections::{BTreeMap, BTreeSet};

use shoal_model::units::format_size;
use shoal_model::{Node, NodeId, VolumeScope};
use shoal_state::protection::{Group, check_replaceable, lost_time, promotion};
use shoal_state::storage::{
    SetAside, group, moved_copy, moving_group, pinned_services, recovery_remedy, scope_on,
};

use super::{Leaving, NodeData, Rescue};
use crate::scheduler::Scheduler;
use crate::volume_moves::{MoveError, Target, name_of, plan_move};
use crate::volume_protection::copies::is_redundant;
use crate::volume_protection::is_ready;

impl Leaving<'_> {
    pub(super) fn pinned_volumes(&self, node: &Node) -> Vec<NodeData> {
        let state = self.state;
        let mut scheduler = Scheduler::new(state);
        let is_dead = node.is_down() && !node.status.is_connected();

        let mut found: Vec<NodeData> = Vec::new();
        for (name, _) in state.volumes() {
            if !self.has_pinned_data(name, node.id) || found.iter().any(|it| it.volumes.contains(name)) {
                continue;
            }

            let rescue = match self.work_in_progress(name, node.id) {
                Some(rescue) => rescue,
                None if is_dead => self.recovery(name, node.id),
                None => self.relocation(&mut scheduler, name, node.id),
            };
            let volumes =
                if is_dead { group(state, node.id, name) } else { moving_group(state, node.id, name) };
            found.push(self.volume_data(node.id, volumes, rescue));
        }
        found
    }

    /// A node can have data that it has not reported, or whose disk is only unmounted.
    fn has_pinned_data(&self, name: &str, node: NodeId) -> bool {
        let state = self.state;
        let was_used = || state.volume(name).is_some_and(|it| it.claim_on(node).last_used().is_some());

        pinned_services(state, name, node).next().is_some()
            && match scope_on(state, name, node) {
                Some(scope) => scope == VolumeScope::Local,
                None => !is_ready(state, node) || was_used(),
            }
    }

    /// Returns the takeover or the restore of a volume, or its move from or to `node`, if that can proceed.
    pub(super) fn work_in_progress(&self, name: &str, node: NodeId) -> Option<Rescue> {
        let state = self.state;
        let record = state.protection().of(name);
        if let Some((takeover, status)) = &record.takeover
            && is_ready(state, takeover.node)
        {
            let target = name_of(state, takeover.node);
            return Some(Rescue::InProgress(match &status.failure {
                Some(failure) => format!("{target} has failed to take it over: {}", failure.summary()),
                None => format!("{target} is taking it over"),
            }));
        }

        if let Some(restore) = state.protection().restore_of(name) {
            let target = name_of(state, restore.request.node);
            let copied = format_size(restore.status.copied_bytes as f64);
            return Some(Rescue::InProgress(format!("its backup is being restored on {target} ({copied})")));
        }

        let moving = state.volume_moves().find(|it| {
            let nodes = [it.source, it.target];
            !it.phase.is_finished()
                && it.volumes.contains(name)
                && nodes.contains(&node)
                && nodes.iter().all(|id| is_ready(state, *id))
        })?;
        Some(Rescue::InProgress(format!(
            "its move to {} is {} ({})",
            name_of(state, moving.target),
            moving.phase.as_str(),
            format_size(moving.copied_bytes as f64)
        )))
    }

    /// Plans the move of a volume whose node may still have all writes.
    fn relocation(&self, scheduler: &mut Scheduler, name: &str, source: NodeId) -> Rescue {
        let state = self.state;
        if !is_ready(state, source) {
            return Rescue::Impossible("the node is not ready: repair it, or turn it off".to_owned());
        }

        let target =
            match plan_move(state, scheduler, name, source, Target::AnyExcept(self.nodes), &[], self.now) {
                Ok(planned) => planned.target,
                Err(error @ MoveError::NoTarget(_)) => return Rescue::NeedsNode(error.to_string()),
                Err(error) => return Rescue::Impossible(error.to_string()),
            };

        match Group::of(state, name) {
            Some(group) if !group.unsupported.is_empty() => {
                Rescue::Impossible("a volume with driver options cannot be moved".to_owned())
            }
            Some(group) if !group.services.is_empty() && group.current_point_on(target).is_some() => {
                Rescue::Switch { target, retired: self.retired_copies(&group) }
            }
            _ => Rescue::Move { target },
        }
    }

    /// Returns the copies that moves have left, and that are no longer needed.
    fn retired_copies(&self, group: &Group<'_>) -> BTreeMap<String, NodeId> {
        let state = self.state;
        let mut retired = BTreeMap::new();

        for moved in state.volume_moves() {
            for volume in moved.volumes.intersection(&group.volumes) {
                let name = moved.retired_name(volume);
                if SetAside::of(state, &name).is_some_and(|copy| is_redundant(state, &copy, moved.source)) {
                    retired.insert(name, moved.source);
                }
            }
        }
        retired
    }

    /// Selects the newest replica or backup of a dead node's volume, unless a move has left newer data.
    fn recovery(&self, name: &str, source: NodeId) -> Rescue {
        let state = self.state;
        let Some(group) = Group::of(state, name).filter(|_| moved_copy(state, name, source).is_none()) else {
            return self.manual_recovery(name, source);
        };
        let lost = |at| lost_time(state, source, at, self.now);

        let backups: BTreeSet<_> =
            group.volumes.iter().map(|volume| state.protection().of(volume).backups.succeeded_at).collect();
        let backup_at = backups.first().copied().flatten().filter(|_| state.protection().offsite.is_some());

        let replicas: Vec<_> =
            self.remaining().filter_map(|node| Some((node, group.current_point_on(node.id)?.at))).collect();
        let promotable =
            replicas.iter().filter(|(node, _)| promotion(state, name, Some(*node), false).is_ok());
        if let Some(&(node, at)) = promotable.max_by_key(|(_, at)| *at)
            && Some(at) >= backup_at
        {
            return Rescue::Promote { target: node.id, lost: lost(at) };
        }

        // A newer replica may only need its node to return.
        let Some(at) = backup_at.filter(|backup| replicas.iter().all(|(_, at)| at <= backup)) else {
            return self.manual_recovery(name, source);
        };
        let targets = self.remaining().filter(|node| {
            node.is_schedulable() && group.suits(node) && check_replaceable(state, name, node).is_ok()
        });
        let target =
            targets.min_by_key(|node| state.tasks_of_node(node.id).filter(|it| it.is_live()).count());
        Rescue::Restore { target: target.map(|node| node.id), lost: lost(at) }
    }

    fn manual_recovery(&self, name: &str, source: NodeId) -> Rescue {
        Rescue::Impossible(match recovery_remedy(self.state, name, source) {
            Some(remedy) => format!("the node is down. {remedy}"),
            None => "the node is down, and there is no replica and no backup".to_owned(),
        })
    }
}
