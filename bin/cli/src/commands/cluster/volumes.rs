//! Describes the handling of the data on nodes that reboot or leave. Nodes are given by ID.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_api_types::v1::operations::{
    ListNodeData, ListPendingReplicas, MoveVolumes, PlanVolumeRemoval, RemoveVolume,
};
use shoal_api_types::v1::{
    ConfirmedLoss, DataAction, Departure, DepartureRequest, MoveRequest, NodeData, RetiredCopy, VolumeMove,
    VolumeRemovalRequest,
};
use shoal_model::units::format_duration;
use shoal_model::waiting::{ReplicaProgress, STALL_MAX, Wait};
use tokio::time::{Instant, sleep};

use super::departure;
use crate::client::Client;
use crate::error::{CliError, ClientError, Outcome};
use crate::output::sanitize;
use crate::progress::{ProgressDisplay, call_with_retries};

const POLL: Duration = Duration::from_millis(500);

/// The switchovers before a node reboots.
#[derive(Debug, Default)]
pub(super) struct SwitchPlan {
    pub(super) lines: Vec<String>,
    /// The services that continue on another node.
    pub(super) services: Vec<String>,
}

/// The fate of the data on nodes that leave.
#[derive(Debug, Default)]
pub(super) struct RemovalPlan {
    pub(super) lines: Vec<String>,
    /// Describes the data that cannot be saved.
    pub(super) losses: Vec<String>,
    /// Those losses, and the lost writes that `lines` announce.
    pub(super) confirmed: Vec<ConfirmedLoss>,
}

impl RemovalPlan {
    /// With `is_replaced`, a new node joins before the data is saved.
    pub(super) fn new(all: &[NodeData], is_replaced: bool) -> Self {
        let mut plan = Self::default();
        for data in all {
            match data.action {
                // The target is chosen again once the new node has joined.
                DataAction::Move | DataAction::Restore if is_replaced => {
                    plan.lines.push(format!("{} (the new node may take it instead)", line(data)));
                }
                DataAction::Switch
                | DataAction::Move
                | DataAction::Promote
                | DataAction::Restore
                | DataAction::Wait
                | DataAction::Warn => plan.lines.push(line(data)),
                DataAction::AddNode if is_replaced && data.loses_writes => plan.lines.push(line(data)),
                DataAction::AddNode if is_replaced => {
                    plan.lines.push(format!("{}: move to the new node", data.name))
                }
                DataAction::AddNode | DataAction::Lose | DataAction::Unknown => {
                    plan.losses.push(line(data));
                    plan.confirmed.push(confirmation(data, None));
                    continue;
                }
            }

            plan.confirmed.extend(data.loses_writes.then(|| confirmation(data, Some(data.lost_seconds))));
        }
        plan
    }

    /// Gives up data, even if it could be saved.
    pub(super) fn abandon(&mut self, left: &[NodeData]) {
        for data in left {
            self.losses.push(format!("{}: as requested with --leave-data", data.name));
            self.confirmed.push(confirmation(data, None));
        }
    }
}

fn confirmation(data: &NodeData, lost_seconds: Option<u64>) -> ConfirmedLoss {
    ConfirmedLoss {
        node_id: data.node_id.clone(),
        name: data.name.clone(),
        volumes: data.volumes.clone(),
        lost_seconds,
    }
}

fn line(data: &NodeData) -> String {
    format!("{}: {}", data.name, data.message)
}

pub(super) async fn plan_switchovers(client: &Client, node: &str) -> Outcome<SwitchPlan> {
    let mut plan = SwitchPlan::default();
    for data in list(client, &[node.to_owned()]).await? {
        match data.action {
            _ if data.services.is_empty() => {}
            DataAction::Switch | DataAction::Wait => {
                plan.lines.push(line(&data));
                plan.services.extend(data.services);
            }
            DataAction::Move | DataAction::AddNode => {
                plan.lines.push(format!("{} stays: no usable node has a replica", data.name))
            }
            _ => plan.lines.push(format!("{} stays: {}", data.name, data.message)),
        }
    }
    Ok(plan)
}

/// Has the cluster move the node's replicated volumes to their replicas, and waits until their tasks run.
pub(super) async fn switch_over(client: &Client, node: &str) -> Outcome {
    let nodes = vec![node.to_owned()];
    if !list(client, &nodes).await?.iter().any(is_switched) {
        return Ok(());
    }

    let purpose = Some(Departure::REBOOT.to_owned());
    let request = DepartureRequest { nodes: Some(nodes), purpose, ..DepartureRequest::default() };
    match departure::start(client, request).await {
        Err(CliError::Client(ClientError::Rejected { status: 404 | 409, .. })) => {
            Box::pin(switch_over_in_upgrade(client, node)).await
        }
        started => departure::follow(client, started?).await.map(drop),
    }
}

/// A cluster stores no departure of a reboot until its upgrade from 0.4 is finalized. The copies that these
/// moves leave stay with their volumes.
async fn switch_over_in_upgrade(client: &Client, node: &str) -> Outcome {
    let (mut waiting, mut attempted) = (Waiting::new(), BTreeSet::new());

    loop {
        let mut all = list(client, &[node.to_owned()]).await?;
        all.retain(is_switched);
        let Some(data) = all.into_iter().max_by_key(|data| data.action == DataAction::Wait) else {
            return Ok(());
        };

        if data.action == DataAction::Wait {
            waiting.pause(line(&data), STALL_MAX).await?;
        } else if attempted.insert(data.volumes.clone()) {
            let request = MoveRequest {
                name: data.volumes.first().cloned(),
                from: Some(data.node_id),
                node: data.target_id,
            };
            client.call(MoveVolumes { request }).await?;
        } else {
            return Err(CliError::failed(format!("failed to move {}: see `shoal volume moves`", data.name)));
        }
    }
}

fn is_switched(data: &NodeData) -> bool {
    matches!(data.action, DataAction::Switch | DataAction::Wait) && !data.volumes.is_empty()
}

/// Deletes the copies that the switchovers of reboots have left, including those of interrupted commands.
pub(super) async fn finish_switchovers(client: &Client) -> Outcome {
    let mut all = departure::list(client).await?;
    all.retain(|it| !departure::removes(it) && it.phase != Departure::RUNNING);

    let moves: Vec<_> = all.iter().flat_map(|it| it.moves.iter().cloned()).collect();
    delete_retired(client, &moves).await?;

    for finished in &all {
        departure::forget(client, finished).await?;
    }
    Ok(())
}

/// Deletes the copies that `moves` have left, as far as replicas supersede them.
async fn delete_retired(client: &Client, moves: &[VolumeMove]) -> Outcome {
    let targets: BTreeSet<_> = moves.iter().map(|it| it.target.clone()).collect();

    let mut copies = Vec::new();
    for target in targets {
        let all = list(client, &[target]).await?;
        copies.extend(all.into_iter().flat_map(|data| data.retired_copies));
    }
    copies.retain(|copy| is_left_by(copy, moves));

    for copy in &copies {
        delete(client, copy).await?;
        print_status!("Deleted the outdated copy {}.", copy.name);
    }
    Ok(())
}

fn is_left_by(copy: &RetiredCopy, moves: &[VolumeMove]) -> bool {
    moves.iter().any(|it| it.retired_volumes.contains(&copy.name))
}

async fn delete(client: &Client, RetiredCopy { name, node_id }: &RetiredCopy) -> Outcome {
    let client = client.clone().with_timeout(STALL_MAX);
    let node = Some(node_id.clone());

    let query = PlanVolumeRemoval { volume: Some(name.clone()), node: node.clone(), stack: None };
    for removal in client.call(query).await?.volumes {
        let request = VolumeRemovalRequest { confirmation: Some(removal.confirmation), node: node.clone() };
        client.call(RemoveVolume { name: name.clone(), request }).await?;
    }
    Ok(())
}

/// Waits until all volumes have fresh replicas, as far as there are nodes for them.
pub(super) async fn await_replicas(client: &Client) -> Outcome {
    let mut waiting = Waiting::new();
    loop {
        let pending = call_with_retries(client, &ListPendingReplicas {}, &ProgressDisplay::new(true)).await?;
        let Some(replica) = pending.iter().max_by_key(|it| it.status.copied_bytes) else { return Ok(()) };

        let progress = ReplicaProgress {
            volumes: &replica.volumes,
            node: &replica.node,
            copied_bytes: replica.status.copied_bytes,
            failure: Some(replica.status.error.as_str()).filter(|error| !error.is_empty()),
        };
        let Wait { reason, limit } = progress.wait();
        waiting.pause(reason, limit).await?;
    }
}

/// Separates the data that a user gives up by naming its volumes in `left` from the rest.
pub(super) fn split_left(
    all: Vec<NodeData>,
    left: &[String],
) -> Result<(Vec<NodeData>, Vec<NodeData>), String> {
    let (named, others): (Vec<_>, Vec<_>) =
        all.into_iter().partition(|data| data.volumes.iter().any(|volume| left.contains(volume)));

    if let Some(unknown) = left.iter().find(|name| named.iter().all(|data| !data.volumes.contains(name))) {
        let volumes = named.iter().chain(&others).flat_map(|data| data.volumes.iter().map(String::as_str));
        let names = volumes.map(sanitize).reduce(|all, name| format!("{all}, {name}"));
        return Err(format!(
            "invalid --leave-data {unknown:?}: expected the full name of a volume whose data is on the node ({})",
            names.as_deref().unwrap_or("there is none")
        ));
    }
    for data in &named {
        if let Some(other) = data.volumes.iter().find(|volume| !left.contains(volume)) {
            return Err(format!(
                "{} can only be saved as a whole: also pass --leave-data {other}",
                data.name
            ));
        }
    }
    Ok((named, others))
}

/// Describes the data that is lost if the nodes leave now.
pub(super) async fn losses(client: &Client, nodes: &[String]) -> Outcome<Vec<String>> {
    let all = list(client, nodes).await?;
    Ok(all.iter().filter(|data| data.action != DataAction::Warn).map(loss).collect())
}

/// The remedies also work after the node has been removed.
fn loss(data: &NodeData) -> String {
    let remedy = match (data.action, data.volumes.first()) {
        (DataAction::Switch | DataAction::Promote, Some(volume)) => {
            format!("its replica, run `shoal volume failover {volume}`")
        }
        (DataAction::Restore, Some(volume)) => {
            format!("its backup, run `shoal volume restore {volume} --replace`")
        }
        (DataAction::Move, _) => return format!("{}: it has not been moved", data.name),
        _ => return line(data),
    };
    format!("{}: to continue from {remedy}", data.name)
}

pub(super) async fn list(client: &Client, nodes: &[String]) -> Outcome<Vec<NodeData>> {
    if nodes.is_empty() {
        return Ok(Vec::new());
    }
    call_with_retries(client, &ListNodeData { nodes: Some(nodes.join(",")) }, &ProgressDisplay::new(true))
        .await
}

/// A wait that lasts for as long as it makes progress, because a copy can take hours.
struct Waiting {
    reason: String,
    since: Instant,
}

impl Waiting {
    fn new() -> Self {
        Self { reason: String::new(), since: Instant::now() }
    }

    /// Sleeps until the next check. Fails once the reason has been the same for `limit`.
    async fn pause(&mut self, reason: String, limit: Duration) -> Outcome {
        if reason != self.reason {
            print_status!("Waiting: {reason}");
            *self = Self { reason, since: Instant::now() };
        } else if self.since.elapsed() > limit {
            return Err(CliError::failed(format!("no progress for {}: {reason}", format_duration(limit))));
        }

        sleep(POLL).await;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::fixture;

    fn data(action: DataAction, loses_writes: bool) -> NodeData {
        NodeData { volumes: vec!["data".into()], action, loses_writes, ..NodeData::default() }
    }

    #[test]
    fn left_volume_is_given_up_only_with_its_group() {
        let group = |names: &[&str]| NodeData {
            name: names.join(", "),
            volumes: names.iter().map(ToString::to_string).collect(),
            ..data(DataAction::Move, false)
        };
        let all = vec![group(&["a"]), group(&["b", "c"])];
        let split = |left: &str| split_left(all.clone(), &[left.to_owned()]);

        let (left, others) = split("a").unwrap();
        let mut plan = RemovalPlan::new(&others, false);
        plan.abandon(&left);
        assert_eq!(plan.confirmed, [confirmation(&all[0], None)]);

        assert!(split("b").unwrap_err().contains("--leave-data c"));
        assert!(split("typo").unwrap_err().contains("(a, b, c)"));
    }

    #[test]
    fn loss_names_the_command_that_recovers_it() {
        assert!(loss(&data(DataAction::Promote, true)).contains("`shoal volume failover data`"));
        assert!(loss(&data(DataAction::Restore, true)).contains("`shoal volume restore data --replace`"));
    }

    #[test]
    fn copies_of_other_moves_are_kept() {
        let own = [VolumeMove { retired_volumes: vec!["data.moved-1".into()], ..VolumeMove::default() }];
        let copy = |name: &str| RetiredCopy { name: name.into(), node_id: "n1".into() };

        assert!(is_left_by(&copy("data.moved-1"), &own));
        assert!(!is_left_by(&copy("data.moved-2"), &own));
    }

    #[test]
    fn writes_are_lost_only_if_the_plan_has_announced_it() {
        let confirmed = |action, loses_writes| {
            let plan = RemovalPlan::new(&[NodeData { lost_seconds: 7, ..data(action, loses_writes) }], true);
            Vec::from_iter(plan.confirmed.iter().map(|it| it.lost_seconds))
        };

        assert_eq!(confirmed(DataAction::Move, false), []);
        assert_eq!(confirmed(DataAction::AddNode, false), []);
        assert_eq!(confirmed(DataAction::AddNode, true), [Some(7)]);
        assert_eq!(confirmed(DataAction::Lose, false), [None]);
    }

    #[test]
    fn plan_of_a_replacement_leaves_the_target_open() {
        for is_replaced in [true, false] {
            let plan = RemovalPlan::new(&[data(DataAction::Restore, true)], is_replaced);
            assert_eq!(plan.lines[0].contains("the new node"), is_replaced);
        }
    }

    #[test]
    fn data_without_a_known_rescue_is_a_loss() {
        let all = ["move", "warn", "add-node", "lose", "archive"].map(|action| data(fixture(action), false));

        assert_eq!(RemovalPlan::new(&all, false).losses.len(), 3);
        assert_eq!(RemovalPlan::new(&all, true).losses.len(), 2);
    }
}
