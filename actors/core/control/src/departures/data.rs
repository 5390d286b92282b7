//! Saves the data of departing nodes, and stops at any loss that was not confirmed.

use std::time::Duration;

use rand::Rng;
use shoal_faults::{Bug, is_injected};
use shoal_model::units::format_duration;
use shoal_model::{AuditRecord, MoveId, MovePhase, MoveWrite, NodeId, ObjectId, RestoreId};
use shoal_state::departures::{Attempt, ConfirmedLoss, DeparturePhase};
use shoal_state::plan::Step;
use shoal_state::protection::{RestoreRequest, RestoreResult, RestoreWrite, promote, promotion};
use shoal_state::store::{Expect, Write};

use super::{Decision, Planner};
use crate::node_data::{NodeData, Rescue, node_data};
use crate::volume_moves::{MoveRequest, name_of, plan_moves};
use crate::volume_protection::{PreflightPlan, new_restore, plan_preflight};

/// Time within which the nodes' reports show that data has been saved.
const REPORT_DELAY: Duration = Duration::from_secs(10);
/// Each restore runs restic on the leader, which needs memory.
const RESTORES_MAX: usize = 4;

/// The start of a move or a recovery.
#[derive(Default)]
struct Start {
    step: Step,
    preflight: Option<PreflightPlan>,
    moving: Option<MoveId>,
}

fn is_about(loss: &ConfirmedLoss, data: &NodeData) -> bool {
    loss.node == data.node
        && if data.volumes.is_empty() {
            loss.name == data.name
        } else {
            data.volumes.is_subset(&loss.volumes)
        }
}

impl Planner<'_> {
    pub(super) fn save_data(&self, rng: &mut dyn Rng) -> Option<Decision> {
        let pending = self.pending_data();

        // Nothing else starts once the departure is bound to stop.
        if let Some((data, obstacle)) = pending.iter().find_map(|it| Some((it, self.obstacle(it)?))) {
            return Some(Decision::obstacle(format!("{}: {obstacle}", data.name)));
        }

        let in_progress = pending.iter().find_map(|data| self.progress_of(data));

        // A service on a dead node is down, so recoveries overlap. Moves do not, so that the next target
        // reflects the new load.
        let can_start = |data: &&NodeData| match data.rescue {
            Rescue::Promote { .. } => true,
            Rescue::Restore { .. } => self.state.protection().unfinished_restores().count() < RESTORES_MAX,
            _ => in_progress.is_none(),
        };
        let first = pending.first()?;

        Some(
            match (pending.iter().filter(can_start).min_by_key(|data| self.was_attempted(data)), &in_progress)
            {
                (Some(data), _) if !self.was_attempted(data) => self.start(data, rng),
                (_, Some(waiting)) => waiting.clone(),
                (Some(data), None) => {
                    let reason = format!("failed to save {}: {}", data.name, self.failure_of(data));
                    Decision::Wait { reason, limit: REPORT_DELAY }
                }
                (None, None) => Decision::Wait {
                    reason: format!("{}: other restores run", first.name),
                    limit: Duration::MAX,
                },
            },
        )
    }

    fn progress_of(&self, data: &NodeData) -> Option<Decision> {
        let Rescue::InProgress(text) = &data.rescue else { return None };
        let reason = format!("{}: {text}", data.name);

        // A move can wait for others for hours, and fails by itself if its copy stalls.
        let mut moves = self.state.volume_moves().filter(|it| !it.volumes.is_disjoint(&data.volumes));
        let is_copying = moves.any(|it| matches!(it.phase, MovePhase::Copying | MovePhase::Syncing));
        Some(if is_copying {
            Decision::Wait { reason, limit: Duration::MAX }
        } else {
            Decision::progress(reason)
        })
    }

    /// Returns the data that has to be saved first.
    fn pending_data(&self) -> Vec<NodeData> {
        let departure = self.departure;

        // No data may go to a node that another departure removes.
        let running = self.state.departures().iter().filter(|it| it.is_running() && it.removes());
        let mut leaving: Vec<_> = running.flat_map(|it| &it.nodes).map(|node| node.id).collect();
        leaving.extend(self.nodes.iter().map(|node| node.id));

        let mut all = node_data(self.state, &leaving, self.circumstances.now);
        all.retain(|data| {
            let is_volume = !data.volumes.is_empty();
            let is_own =
                departure.nodes.iter().any(|it| it.id == data.node && !(it.shares_engine && is_volume));
            let is_given_up = departure.confirmed.iter().any(|it| it.writes.is_none() && is_about(it, data));

            let is_needed = match data.rescue {
                Rescue::Optional(_) => false,
                Rescue::Switch { .. } => true,
                Rescue::InProgress(_) => departure.removes() || is_volume,
                _ => departure.removes(),
            };
            is_own && is_needed && !is_given_up
        });
        all
    }

    /// Returns why data cannot be saved within the confirmed losses.
    fn obstacle(&self, data: &NodeData) -> Option<String> {
        match &data.rescue {
            Rescue::Switch { .. } | Rescue::Move { .. } | Rescue::InProgress(_) | Rescue::Optional(_) => None,
            // The reports of the two nodes follow the end of a move.
            Rescue::Impossible(_) if data.services.is_empty() && self.has_moved(data) => {
                Some("it has moved, but its new node has not confirmed that the data is available".to_owned())
            }
            Rescue::NeedsNode(text) | Rescue::Impossible(text) => Some(text.clone()),
            Rescue::Restore { target: None, .. } => Some("no node can take its backup".to_owned()),
            Rescue::Promote { lost, .. } | Rescue::Restore { lost, .. } => {
                let mut confirmed = self.departure.confirmed.iter().filter(|it| is_about(it, data));
                let is_confirmed = confirmed.any(|it| it.writes >= Some(*lost))
                    || is_injected(Bug::DepartureSkipsConfirmation);

                let lost = format_duration(*lost);
                (!is_confirmed).then(|| {
                    format!("its recovery loses the writes of up to {lost}, which was not confirmed")
                })
            }
        }
    }

    fn has_moved(&self, data: &NodeData) -> bool {
        let mut moves = self.departure.moves.iter().filter_map(|id| self.state.volume_move(*id));
        moves.any(|it| {
            it.phase == MovePhase::Completed
                && it.source == data.node
                && !it.volumes.is_disjoint(&data.volumes)
        })
    }

    fn was_attempted(&self, data: &NodeData) -> bool {
        data.volumes.iter().any(|volume| self.departure.attempted.contains(&(data.node, volume.clone())))
    }

    /// Returns the cause of the last failure to move or to restore the data.
    fn failure_of(&self, data: &NodeData) -> String {
        let state = self.state;
        let moves = self.departure.moves.iter().filter_map(|id| state.volume_move(*id));
        let failed =
            moves.filter(|it| it.phase != MovePhase::Completed && !it.volumes.is_disjoint(&data.volumes));
        let of_move = failed.max_by_key(|it| it.index).map(|it| it.message.clone());

        let restores =
            state.protection().restores.values().filter(|it| data.volumes.contains(&it.request.volume));
        let restores = restores.filter(|it| it.status.requested_at >= Some(self.departure.requested_at));
        let of_restore =
            match restores.max_by_key(|it| it.status.requested_at).and_then(|it| it.result.clone()) {
                Some(RestoreResult::Failed(cause)) => Some(cause),
                _ => None,
            };

        of_restore.or(of_move).unwrap_or_else(|| "see `shoal volume inspect`".to_owned())
    }

    fn start(&self, data: &NodeData, rng: &mut dyn Rng) -> Decision {
        let volume = data.volumes.first().map_or("", String::as_str);
        let start = match data.rescue {
            Rescue::Switch { target, .. } | Rescue::Move { target } => {
                self.start_move(volume, data.node, target, rng)
            }
            Rescue::Promote { target, lost } => self.start_promotion(data, volume, target, lost),
            Rescue::Restore { target: Some(target), .. } => self.start_restore(data, target, rng),
            _ => Err("it cannot be saved".to_owned()),
        };
        let Start { mut step, preflight, moving } = match start {
            Ok(start) => start,
            Err(cause) => return Decision::obstacle(format!("{}: {cause}", data.name)),
        };

        // A node that returns before the commit has newer data.
        if let Some(source) = self.state.node(data.node).filter(|_| moving.is_none()) {
            step.expects.push(Expect::Revision(ObjectId::Node(source.id), source.meta.revision));
        }

        let attempt = Attempt { node: data.node, volumes: data.volumes.clone(), moving };
        Decision::Commit { step: self.advance(DeparturePhase::Running, Some(attempt), step), preflight }
    }

    fn start_move(
        &self,
        volume: &str,
        source: NodeId,
        target: NodeId,
        rng: &mut dyn Rng,
    ) -> Result<Start, String> {
        let request = MoveRequest { name: Some(volume), source: Some(source), target: Some(target) };
        let moves =
            plan_moves(self.state, request, self.circumstances.now, rng).map_err(|it| it.to_string())?;

        let moving = moves.first().map(|it| it.id);
        let writes = moves.into_iter().map(|it| Write::VolumeMove(Box::new(MoveWrite::Start(it)))).collect();
        Ok(Start { step: Step { expects: Vec::new(), writes }, preflight: None, moving })
    }

    fn start_promotion(
        &self,
        data: &NodeData,
        volume: &str,
        target: NodeId,
        lost: Duration,
    ) -> Result<Start, String> {
        let (state, now) = (self.state, self.circumstances.now);
        let chosen = promotion(state, volume, state.node(target).map(|node| &**node), false)
            .map_err(|it| it.to_string())?;

        let replacements = chosen.replacements(state, false);
        let preflight = plan_preflight(state, chosen.node, replacements, now).map_err(|it| it.to_string())?;

        let text = format!(
            "recovered {} from its replica on {}, which lacks the writes of up to {}",
            data.name,
            name_of(state, target),
            format_duration(lost)
        );
        let mut step = promote(state, &chosen, now);
        step.writes.push(Write::audit(ObjectId::Cluster, AuditRecord::by_cluster(text)));
        Ok(Start { step, preflight: Some(preflight), moving: None })
    }

    fn start_restore(&self, data: &NodeData, node: NodeId, rng: &mut dyn Rng) -> Result<Start, String> {
        let volume = data.volumes.first().cloned().unwrap_or_default();
        let request = RestoreRequest { volume, backup: None, node, new_name: None, is_forced: false };
        let mut restore = new_restore(self.state, RestoreId::random(rng), request, data.volumes.clone())
            .map_err(|it| it.to_string())?;

        restore.lost_node = self.state.node(data.node).map(|lost| (lost.id, lost.status.since));

        let writes = vec![RestoreWrite::Start(Box::new(restore)).into()];
        Ok(Start { step: Step { expects: Vec::new(), writes }, ..Start::default() })
    }
}
