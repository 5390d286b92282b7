//! Restores volumes from backups, which the leader carries out, and from their set-aside copies.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use shoal_api_types::v1;
use shoal_api_types::v1::operations::RestoreVolume;
use shoal_control::volume_protection::{
    Doubt, RestoreError, RestorePlan, Snapshot, Swap, Volumes, Wanted, can_hold_volumes, check_unchanged,
    new_restore, plan_restore_preflight, select_backup, takeover_warnings,
};
use shoal_model::release::ReleasePhase;
use shoal_model::{Node, NodeId, ObjectId, RestoreId, Timestamp, VolumeId};
use shoal_state::protection::{
    Group, Restore, RestoreRequest, RestoreResult, RestoreWrite, check_replaceable,
};
use shoal_state::releases::migrated_since;
use shoal_state::storage::{CopyCause, SetAside, is_implicit_name, node_names};
use shoal_state::store::State;
use tokio::time::{Instant, sleep};

use super::backup_destination::inventory;
use super::volume_protection::{commit_takeover, optional_node, service_names, stream_progress};
use crate::clock;
use crate::context::Context;
use crate::convert::protection::backup_json;
use crate::http::error::HttpError;
use crate::http::reply::{Handled, Reply};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time within which this manager's state has a restore that it has proposed.
const APPLY_TIMEOUT: Duration = Duration::from_secs(30);

impl From<RestoreError> for HttpError {
    fn from(error: RestoreError) -> Self {
        match error {
            RestoreError::Selection(error) => error.into(),
            RestoreError::Takeover(error) => error.into(),
            RestoreError::UnknownCopy { .. } => Self::not_found(error.to_string()),
            _ => Self::conflict(error.to_string()),
        }
    }
}

/// Returns the name that a request gives its new volume.
pub(super) fn requested_name(request: &v1::VolumeRestoreRequest) -> Result<Option<String>, HttpError> {
    let name = request.name.clone().filter(|name| !name.is_empty());
    if request.replace == Some(true) && name.is_some() {
        return Err(HttpError::field("Name", "invalid value: expected none, because Replace is set"));
    }
    Ok(name)
}

/// Returns the snapshots for the restore of a path. Doubtful ones replace data only by force.
pub(super) async fn select_for_restore(
    context: &Context,
    state: &State,
    wanted: Wanted<'_>,
    request: &v1::VolumeRestoreRequest,
) -> Result<Vec<Snapshot>, HttpError> {
    requested_name(request)?;
    let inventory = inventory(context, state).await?;
    let selected = select_backup(&inventory, state, wanted, clock::now())?;

    let needs_force = request.replace == Some(true) && request.force != Some(true);
    match Doubt::about_replacement(state, &selected, &inventory.snapshots).filter(|_| needs_force) {
        Some(doubt) => Err(RestoreError::Doubt(doubt).into()),
        None => Ok(selected),
    }
}

pub(super) fn warning_about(state: &State, snapshot: &Snapshot) -> Option<String> {
    Doubt::about(state, snapshot).map(|doubt| doubt.to_string())
}

/// Returns the volume that a restore creates, or `None` if it replaces `volume`.
fn new_name(
    state: &State,
    volume: &str,
    request: &v1::VolumeRestoreRequest,
) -> Result<Option<String>, HttpError> {
    let (name, may_replace) = (requested_name(request)?, request.replace == Some(true));
    if may_replace && state.volume(volume).is_some_and(|it| !it.pins.is_empty()) {
        return Ok(None);
    }

    let is_free = |name: &str| state.volume(name).is_none();
    let name = match name {
        Some(name) => name,
        None if is_free(volume) && is_implicit_name(volume) => {
            let backup = request.backup.as_ref().map(|id| format!(" {id:.8}")).unwrap_or_default();
            return Err(HttpError::conflict(format!(
                "no service would mount the restored {volume}, which is an anonymous volume or a host \
                 directory: deploy its service and then run `shoal volume restore {volume}{backup} --replace`, \
                 or pass --name to get a named volume"
            )));
        }
        None if may_replace || is_free(volume) => volume.to_owned(),
        None => CopyCause::Restored.name(volume, clock::now()),
    };

    if !is_free(&name) {
        let reason = if may_replace { "is not pinned, so it cannot be replaced" } else { "already exists" };
        return Err(HttpError::conflict(format!(
            "volume {name} {reason}: pass --name with a name that is not in use"
        )));
    }
    Ok(Some(name))
}

/// Prefers the volume's own node, and then this one.
fn default_node(context: &Context, state: &State, volume: &str, replaces: bool) -> Result<NodeId, HttpError> {
    let home = Group::of(state, volume).map(|group| group.source);
    let own = context.api.local().node_id;
    let suits = |node: &Node| {
        if replaces { check_replaceable(state, volume, node).is_ok() } else { can_hold_volumes(node) }
    };

    let best = state.nodes().max_by_key(|node| (suits(node), Some(node.id) == home, Some(node.id) == own));
    best.map(|node| node.id).ok_or_else(|| HttpError::conflict("the cluster has no node"))
}

/// Names the stacks whose code may not work with data from `data_at`.
fn migration_warnings(state: &State, volumes: &Volumes, data_at: Timestamp) -> Vec<String> {
    let stacks: BTreeSet<_> =
        volumes.iter().flat_map(|volume| migrated_since(state, volume, data_at)).collect();

    let warning = |stack: &str| {
        let mut releases = state.releases().of_stack(stack);
        let then = releases
            .rfind(|it| it.status.phase == ReleasePhase::Succeeded && it.status.ended_at <= Some(data_at));
        let rollback = then.map(|it| format!(", or run `shoal stack rollback {stack} --to {}`", it.number));
        format!(
            "the migrations of {stack} have run since this backup. Afterwards, deploy the stack to repeat them{}",
            rollback.unwrap_or_default()
        )
    };
    stacks.into_iter().map(warning).collect()
}

/// Describes the replacement of `volumes`, which include `volume`, with data from `data_at`.
fn replacement_json(
    state: &State,
    volume: &str,
    volumes: &Volumes,
    node: NodeId,
    data_at: Option<Timestamp>,
) -> v1::VolumeRestore {
    let group = Group::of(state, volume);
    let left = group.as_ref().map(|group| group.source).filter(|source| *source != node);
    let mut warnings = group.map(|group| takeover_warnings(state, &group, volumes)).unwrap_or_default();
    warnings.extend(data_at.into_iter().flat_map(|at| migration_warnings(state, volumes, at)));

    v1::VolumeRestore {
        replaces: true,
        replaced_node_id: left.map(|id| id.to_string()).unwrap_or_default(),
        warnings,
        services: service_names(volumes.iter().filter_map(|name| Group::of(state, name))),
        ..v1::VolumeRestore::default()
    }
}

fn plan_json(state: &State, request: &RestoreRequest, plan: &RestorePlan) -> v1::VolumeRestore {
    let snapshots = || plan.parts.iter().map(|part| &part.snapshot);
    let replacement = match request.new_name {
        Some(_) => v1::VolumeRestore::default(),
        None => replacement_json(
            state,
            &request.volume,
            &plan.volumes(),
            request.node,
            snapshots().next().map(|it| it.at),
        ),
    };

    let doubts = snapshots().filter_map(|snapshot| warning_about(state, snapshot));
    let dropped = plan.dropped.iter().map(|name| {
        format!("the backup also has volume {name}, which is not restored because no service uses it")
    });
    v1::VolumeRestore {
        backups: snapshots().map(backup_json).collect(),
        volumes: plan.parts.iter().map(|part| part.volume.clone()).collect(),
        node: node_names(state, &[request.node].into()),
        warnings: doubts.chain(dropped).chain(replacement.warnings.clone()).collect(),
        ..replacement
    }
}

/// The restore continues if the client disconnects. The same request then follows it.
pub(crate) async fn restore(
    context: &Context,
    RestoreVolume { name, request }: RestoreVolume,
) -> Handled<v1::Lines<v1::VolumeRestore>> {
    let state = context.read().await?.state;
    let node = optional_node(context, &state, request.node.as_deref())?.map(|node| node.id);
    if let Some(copy) = request.backup.as_deref().filter(|it| SetAside::parse(it).is_some()) {
        let swap = Swap::to_copy(&state, &name, copy, node)?;
        return Box::pin(return_to_copy(context, &state, &name, swap, &request)).await;
    }

    let new_name = new_name(&state, &name, &request)?;
    let running = state.protection().restore_of(new_name.as_ref().unwrap_or(&name));
    let mut wanted = RestoreRequest {
        node: match node.or_else(|| running.map(|it| it.request.node)) {
            Some(node) => node,
            None => default_node(context, &state, &name, new_name.is_none())?,
        },
        volume: name,
        backup: request.backup,
        new_name,
        is_forced: request.force == Some(true),
    };
    let plan = RestorePlan::new(&state, &inventory(context, &state).await?, &wanted, clock::now())?;
    wanted.backup = plan.parts.first().map(|part| part.snapshot.id.clone());

    let progress = plan_json(&state, &wanted, &plan);
    let (restore, is_new) = match running.filter(|it| it.request == wanted) {
        Some(running) => (Restore::clone(running), false),
        None => (new_restore(&state, context.with_rng(RestoreId::random), wanted, plan.volumes())?, true),
    };
    if request.dry_run == Some(true) {
        return Ok(Reply::single_line(&progress));
    }

    let (volume, bytes) = (restore.request.volume.clone(), Arc::default());
    let work: shoal_model::BoxFuture<'static, _> = if state.needs() < Restore::SINCE {
        Box::pin(run_here(context.clone(), restore, Arc::clone(&bytes)))
    } else {
        if is_new {
            let description = format!("requested the restore of {}", describe(&restore.request));
            context
                .propose_described(
                    RestoreWrite::Start(Box::new(restore.clone())).into(),
                    ObjectId::Cluster,
                    description,
                )
                .await?;
        }
        Box::pin(follow(context.clone(), restore.id, Arc::clone(&bytes)))
    };

    Ok(Reply::stream(stream_progress(work, bytes, move |copied_bytes, result| {
        let line = v1::VolumeRestore { copied_bytes, ..progress.clone() };
        match result {
            None => line,
            Some(Ok(at)) => finished(line, &volume, at),
            Some(Err(error)) => v1::VolumeRestore { error: error.message, ..line },
        }
    })))
}

fn describe(RestoreRequest { volume, backup, new_name, .. }: &RestoreRequest) -> String {
    let target = new_name.as_ref().unwrap_or(volume);
    format!("backup {:.8} of volume {volume} as {target}", backup.as_deref().unwrap_or_default())
}

/// `at` is the time at which the takeover has begun, if there is one.
fn finished(line: v1::VolumeRestore, volume: &str, at: Timestamp) -> v1::VolumeRestore {
    let replaced_copy = if line.replaces { CopyCause::Replaced.name(volume, at) } else { String::new() };
    v1::VolumeRestore { is_finished: true, replaced_copy, ..line }
}

/// Waits for the leader, and returns the time of the restore's success.
async fn follow(context: Context, id: RestoreId, bytes: Arc<AtomicU64>) -> Result<Timestamp, HttpError> {
    let deadline = Instant::now() + APPLY_TIMEOUT;

    loop {
        let restore = context.api.state()?.protection().restores.get(&id).cloned();
        match restore.as_ref().map(|it| (it.result.clone(), it.status.copied_bytes)) {
            Some((Some(RestoreResult::Succeeded(at)), _)) => return Ok(at),
            Some((Some(RestoreResult::Failed(cause)), _)) => {
                return Err(HttpError::conflict(format!("failed to restore the backup: {cause}")));
            }
            Some((None, copied)) => bytes.store(copied, Ordering::Relaxed),
            None if Instant::now() < deadline => {}
            None => {
                return Err(HttpError::unavailable(
                    "the result of the restore is unknown: see `shoal volume ls`",
                ));
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Carries out a restore in a cluster whose upgrade is not finalized. Storing the restore would prevent a
/// downgrade. It is canceled if the client disconnects, as in version 0.4.
async fn run_here(context: Context, restore: Restore, bytes: Arc<AtomicU64>) -> Result<Timestamp, HttpError> {
    let swap = context.api.download_restore(&restore, &bytes).await?;
    let (now, new_id) = (clock::now(), context.with_rng(VolumeId::random));

    let plan = |state: &State| {
        let Some(swap) = &swap else { return Ok(Default::default()) };
        check_unchanged(state, &restore, &swap.volumes())?;
        Ok(swap.step(state, new_id, now)?)
    };
    let description = format!("restored {}", describe(&restore.request));
    commit_takeover(&context, &restore.request.volume, description, plan).await.map(|()| now)
}

/// Nothing is copied, so one command suffices.
async fn return_to_copy(
    context: &Context,
    state: &State,
    volume: &str,
    swap: Swap,
    request: &v1::VolumeRestoreRequest,
) -> Handled<v1::Lines<v1::VolumeRestore>> {
    if requested_name(request)?.is_some() || request.replace != Some(true) {
        return Err(HttpError::conflict(format!(
            "a set-aside copy is already a volume: pass --replace to give its data to {volume}"
        )));
    }

    let line = v1::VolumeRestore {
        copies: swap.sources.values().cloned().collect(),
        volumes: swap.sources.keys().cloned().collect(),
        node: node_names(state, &[swap.node].into()),
        ..replacement_json(state, volume, &swap.volumes(), swap.node, swap.data_at)
    };
    if request.dry_run == Some(true) {
        return Ok(Reply::single_line(&line));
    }

    context.api.preflight(plan_restore_preflight(state, swap.volumes(), swap.node, clock::now())?).await?;

    let (now, new_id) = (clock::now(), context.with_rng(VolumeId::random));
    let description = format!("restored volume {volume} from {} on {}", line.copies.join(", "), line.node);
    commit_takeover(context, volume, description, |state| Ok(swap.step(state, new_id, now)?)).await?;
    Ok(Reply::single_line(&finished(line, volume, now)))
}
