//! Promotes the replicas of volumes, and takes and lists their backups.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use shoal_api_types::Empty;
use shoal_api_types::v1;
use shoal_api_types::v1::operations::{BackUpVolume, ListVolumeBackups, PromoteReplica};
use shoal_control::volume_protection::{Snapshot, plan_preflight, takeover_warnings};
use shoal_model::labels::{VOLUME_BACKUP, stack_of};
use shoal_model::{Node, ObjectId};
use shoal_state::plan::Step;
use shoal_state::protection::{self, Group, INCONSISTENT, TakeoverError, Work, WorkChange};
use shoal_state::stacks::{StackWrite, Stacks};
use shoal_state::storage::{CopyCause, Replacement};
use shoal_state::store::{State, Write};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::backup_destination::{inventory, require_offsite, require_writable};
use super::nodes;
use crate::clock;
use crate::context::Context;
use crate::convert::protection::backup_json;
use crate::http::body::{self, HttpResponse};
use crate::http::download::IDLE_TIMEOUT;
use crate::http::error::HttpError;
use crate::http::reply::{Handled, Reply};

/// Maximum number of attempts of a takeover, which can conflict with a concurrent placement.
const TAKEOVER_ATTEMPTS: usize = 3;
pub(super) const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

impl From<TakeoverError> for HttpError {
    fn from(error: TakeoverError) -> Self {
        match error {
            TakeoverError::NotFound(_) => Self::not_found(error.to_string()),
            _ => Self::conflict(error.to_string()),
        }
    }
}

pub(super) fn optional_node(
    context: &Context,
    state: &State,
    name: Option<&str>,
) -> Result<Option<Arc<Node>>, HttpError> {
    name.filter(|name| !name.is_empty()).map(|name| nodes::resolve(context, state, name)).transpose()
}

pub(super) fn service_names<'a>(groups: impl IntoIterator<Item = Group<'a>>) -> Vec<String> {
    let services = groups.into_iter().flat_map(|group| group.services);
    services.map(|service| service.spec.name.clone()).collect::<BTreeSet<_>>().into_iter().collect()
}

/// Checks everything that can be checked while the tasks still run.
async fn preflight(context: &Context, node: &Node, replacements: Vec<Replacement>) -> Result<(), HttpError> {
    let plan = plan_preflight(&context.read().await?.state, node, replacements, clock::now())?;
    Ok(context.api.preflight(plan).await?)
}

/// Commits the step that `plan` makes for the current state. It is recorded in the history of a
/// service of `volume`.
pub(super) async fn commit_takeover(
    context: &Context,
    volume: &str,
    description: String,
    plan: impl Fn(&State) -> Result<Step, HttpError>,
) -> Result<(), HttpError> {
    let mut result = Err(HttpError::out_of_sequence());
    for _ in 0..TAKEOVER_ATTEMPTS {
        let state = context.read().await?.state;
        let service = Group::of(&state, volume).and_then(|group| Some(group.services.first()?.id));
        let object = service.map_or(ObjectId::Cluster, ObjectId::Service);

        let Step { expects, writes } = plan(&state)?;
        result = context.propose_described_if(expects, writes, object, description.clone()).await;
        if result != Err(HttpError::out_of_sequence()) {
            break;
        }
    }
    result
}

pub(crate) async fn promote(
    context: &Context,
    PromoteReplica { name, request }: PromoteReplica,
) -> Handled<v1::PromoteResponse> {
    let force = request.force == Some(true);
    let state = context.read().await?.state;
    let node = optional_node(context, &state, request.node.as_deref())?;
    let chosen = protection::promotion(&state, &name, node.as_deref(), force)?;

    let is_inconsistent = protection::has_inconsistent_replica(&state, &chosen.group, chosen.node.id);
    let mut warnings = Vec::from_iter(is_inconsistent.then(|| format!("the replica {INCONSISTENT}")));
    warnings.extend(takeover_warnings(&state, &chosen.group, &chosen.group.volumes));

    let mut response = v1::PromoteResponse {
        replaced_copy: String::new(),
        replaced_node_id: chosen.group.source.to_string(),
        warnings,
        volumes: chosen.group.volumes.iter().cloned().collect(),
        node_id: chosen.node.id.to_string(),
        node: chosen.node.name().to_owned(),
        replicated_at: clock::text(chosen.at),
        lost_seconds: protection::lost_time(&state, chosen.group.source, chosen.at, clock::now())
            .as_secs_f64(),
        services: service_names([chosen.group.clone()]),
    };

    if request.dry_run != Some(true) {
        if !chosen.is_under_way(&state) {
            preflight(context, chosen.node, chosen.replacements(&state, force)).await?;
        }

        let description =
            format!("promoted the replica of volume {} on {}", chosen.group.name(), response.node);
        let now = clock::now();
        let plan = |state: &State| {
            let current = protection::promotion(state, &name, Some(chosen.node), force)?;
            Ok(protection::promote(state, &current, now))
        };
        commit_takeover(context, &name, description, plan).await?;

        // A repeated promotion has already changed the source.
        if !chosen.is_under_way(&state) && state.node(chosen.group.source).is_some() {
            response.replaced_copy = CopyCause::Replaced.name(&name, now);
        }
    }
    Ok(Reply::json(&response))
}

pub(crate) async fn back_up(context: &Context, BackUpVolume { name }: BackUpVolume) -> Handled<Empty> {
    let state = context.read().await?.state;
    state.volume(&name).ok_or_else(|| TakeoverError::NotFound(name.to_owned()))?;
    require_writable(&state)?;

    let group = Group::of(&state, &name).filter(|group| group.policy.backup.is_some()).ok_or_else(|| {
        HttpError::conflict(format!(
            "volume {name} cannot be backed up: expected it on only one node, in a service with the label \
             {VOLUME_BACKUP}"
        ))
    })?;
    if group.round(group.source).is_none() {
        return Err(HttpError::conflict(format!(
            "the current data of volume {} is not available on a ready node: see `shoal volume ls`",
            group.name()
        )));
    }

    let mut writes = if context.is_deployer() { prepare_deployer(context, &group)? } else { Vec::new() };
    writes
        .extend(group.volumes.iter().map(|volume| Work::Backup(volume.clone()).write(WorkChange::Requested)));

    let description = format!("requested a backup of volume {}", group.name());
    context.propose_described_if(Vec::new(), writes, ObjectId::Cluster, description).await?;
    Ok(Reply::empty_object())
}

/// Returns the writes that precede the request of a deployer, who cannot see the destination.
fn prepare_deployer(context: &Context, group: &Group<'_>) -> Result<Vec<Write>, HttpError> {
    let state = context.server.node.state()?;
    if require_offsite(&state)?.verification.failure.is_some() {
        return Err(HttpError::conflict(
            "a new backup may not be restorable, because the destination's last verification has failed: ask an \
             administrator to repair it",
        ));
    }
    if state.needs() >= Stacks::SINCE {
        return Ok(Vec::new());
    }

    // Managers of 0.4 deny the request, and do not accept a command with this write.
    let stack = group.services.iter().find_map(|service| stack_of(&service.spec.labels));
    match stack.filter(|_| context.can_store_stacks(&state)) {
        Some(stack) => Ok(vec![StackWrite::Convert { stack: stack.to_owned() }.into()]),
        None => {
            Err(HttpError::conflict("only an administrator can request a backup while a node runs Shoal 0.4"))
        }
    }
}

/// Returns the snapshots that the client may see. A deployer sees those of its existing volumes.
async fn visible_snapshots(context: &Context, view: &State) -> Result<Vec<Snapshot>, HttpError> {
    if !context.is_deployer() {
        return Ok(inventory(context, view).await?.snapshots);
    }

    require_offsite(view)?;
    let all = inventory(&context.with_whole_cluster(), &context.server.node.state()?).await;
    // The cause can name the destination.
    let mut all = all.map_err(|_| {
        HttpError::bad_gateway("failed to list the backups: ask an administrator to check the destination")
    })?;

    all.snapshots.retain(|it| it.volume.as_deref().is_some_and(|name| view.volume(name).is_some()));
    Ok(all.snapshots)
}

pub(crate) async fn list_backups(
    context: &Context,
    ListVolumeBackups { volume }: ListVolumeBackups,
) -> Handled<Vec<v1::VolumeBackup>> {
    let state = context.read().await?.state;
    let mut all = visible_snapshots(context, &state).await?;
    all.retain(|it| {
        it.volume.as_deref().is_some_and(|name| volume.as_deref().is_none_or(|only| only == name))
    });

    if let Some(name) = volume.as_deref().filter(|name| all.is_empty() && state.volume(name).is_none()) {
        return Err(TakeoverError::NotFound(name.to_owned()).into());
    }
    Ok(Reply::list(all.into_iter().map(|snapshot| backup_json(&snapshot))))
}

/// Runs `work` until it ends or the client disconnects. `line` describes the copied bytes each
/// second, and finally the result.
pub(super) fn stream_progress<T: Send, L: serde::Serialize>(
    work: impl Future<Output = T> + Send + 'static,
    bytes: Arc<AtomicU64>,
    line: impl Fn(u64, Option<T>) -> L + Send + 'static,
) -> HttpResponse {
    let (lines, queue) = mpsc::channel(1);
    let mut work = Box::pin(work);
    tokio::spawn(async move {
        while !lines.is_closed() {
            let result = timeout(PROGRESS_INTERVAL, &mut work).await.ok();
            let is_last = result.is_some();
            let text = format!("{}\n", serde_json::json!(line(bytes.load(Ordering::Relaxed), result))).into();

            // Only the last line must arrive.
            if is_last {
                let _ = lines.send_timeout(text, IDLE_TIMEOUT).await;
                return;
            }
            let _ = lines.try_send(text);
        }
    });
    HttpResponse::new(body::queued(queue))
}
