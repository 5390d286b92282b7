//! Promotes the replicas of volumes, and takes, lists and restores their backups.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use shoal_api_types::Empty;
use shoal_api_types::v1;
use shoal_api_types::v1::operations::{BackUpVolume, ListVolumeBackups, PromoteReplica, RestoreVolume};
use shoal_control::volume_protection::{
    Doubt, Snapshot, Wanted, plan_preflight, select_backup, takeover_warnings,
};
use shoal_model::labels::{VOLUME_BACKUP, stack_of};
use shoal_model::release::ReleasePhase;
use shoal_model::{Node, NodeState, ObjectId, VolumeId};
use shoal_state::plan::Step;
use shoal_state::protection::{self, Group, INCONSISTENT, TakeoverError, Work, WorkChange};
use shoal_state::releases::{data_restored, migrated_since};
use shoal_state::stacks::{StackWrite, Stacks};
use shoal_state::storage::{Replacement, dated_name, is_implicit_name};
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
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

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

fn service_names<'a>(groups: impl IntoIterator<Item = Group<'a>>) -> Vec<String> {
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
async fn commit_takeover(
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

    let response = v1::PromoteResponse {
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
        let replacement = |volume: &String| Replacement {
            volume: volume.clone(),
            replica: state.protection().replica(volume, chosen.node.id).and_then(|it| Some(it.point?.stamp)),
            accepts_inconsistent: force,
        };
        if !chosen.is_under_way(&state) {
            preflight(context, chosen.node, chosen.group.volumes.iter().map(replacement).collect()).await?;
        }

        let description =
            format!("promoted the replica of volume {} on {}", chosen.group.name(), response.node);
        let plan = |state: &State| {
            let current = protection::promotion(state, &name, Some(chosen.node), force)?;
            Ok(protection::promote(state, &current, clock::now()))
        };
        commit_takeover(context, &name, description, plan).await?;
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

/// A restore that has been checked.
struct Restore {
    node: Arc<Node>,
    parts: Vec<Part>,
    replaces: bool,
}

/// One volume of a restore.
struct Part {
    snapshot: Snapshot,
    /// The volume that the snapshot becomes.
    name: String,
}

/// Returns the snapshots to restore. Doubtful ones replace data only by force.
pub(super) async fn select_for_restore(
    context: &Context,
    state: &State,
    wanted: Wanted<'_>,
    request: &v1::VolumeRestoreRequest,
) -> Result<Vec<Snapshot>, HttpError> {
    let replaces = request.replace == Some(true);
    if replaces && request.name.as_ref().is_some_and(|name| !name.is_empty()) {
        return Err(HttpError::field("Name", "invalid value: expected none, because Replace is set"));
    }

    let inventory = inventory(context, state).await?;
    let selected = select_backup(&inventory, state, wanted, clock::now())?;
    if replaces
        && request.force != Some(true)
        && let Some(doubt) = Doubt::about_replacement(state, &selected, &inventory.snapshots)
    {
        return Err(HttpError::conflict(format!("{doubt}: {}, or pass --force to use it", doubt.remedy())));
    }
    Ok(selected)
}

pub(super) fn warning_about(state: &State, snapshot: &Snapshot) -> Option<String> {
    Doubt::about(state, snapshot).map(|doubt| doubt.to_string())
}

fn is_pinned(state: &State, volume: &str) -> bool {
    state.volume(volume).is_some_and(|it| !it.pins.is_empty())
}

/// Returns a part for each snapshot. It replaces the snapshot's own volume, or else creates
/// `new_name`.
fn parts_of(
    state: &State,
    selected: Vec<Snapshot>,
    new_name: &str,
    replaces: bool,
) -> Result<Vec<Part>, HttpError> {
    let mut parts = Vec::new();
    for snapshot in selected {
        let replaced = snapshot.volume.clone().filter(|_| replaces);
        if let Some(name) = &replaced
            && !is_pinned(state, name)
        {
            return Err(HttpError::conflict(format!(
                "the backup also has volume {name}, which is not pinned: deploy its service, or restore \
                 without --replace"
            )));
        }
        parts.push(Part { snapshot, name: replaced.unwrap_or_else(|| new_name.to_owned()) });
    }
    Ok(parts)
}

/// Requires that `node` can receive the parts of a restore.
fn check_node(state: &State, node: &Node, parts: &[Part], replaces: bool) -> Result<(), TakeoverError> {
    if replaces {
        for part in parts {
            protection::check_replaceable(state, &part.name, node)?;
        }
    } else if node.status.state != NodeState::Ready || node.runs_processes() {
        return Err(TakeoverError::NotReady(node.name().to_owned()));
    }
    Ok(())
}

impl Restore {
    async fn plan(
        context: &Context,
        state: &State,
        volume: &str,
        request: &v1::VolumeRestoreRequest,
    ) -> Result<Self, HttpError> {
        let may_replace = request.replace == Some(true);
        let name = request.name.clone().filter(|name| !name.is_empty());
        let requested = optional_node(context, state, request.node.as_deref())?;

        let replaces = may_replace && is_pinned(state, volume);
        let wanted = Wanted { volume, id: request.backup.as_deref(), whole_group: replaces };
        let selected = select_for_restore(context, state, wanted, request).await?;

        let is_free = |name: &str| state.volume(name).is_none();
        let new_name = match name {
            Some(name) => name,
            None if is_free(volume) && is_implicit_name(volume) => {
                let backup = selected.first().map_or("ID", |it| it.id.as_str());
                return Err(HttpError::conflict(format!(
                    "no service would mount the restored {volume}, which is an anonymous volume or a host \
                     directory: deploy its service and then run `shoal volume restore {volume} {backup:.8} \
                     --replace`, or pass --name to get a named volume"
                )));
            }
            None if may_replace || is_free(volume) => volume.to_owned(),
            None => dated_name(volume, "restored", clock::now()),
        };
        if !replaces && !is_free(&new_name) {
            let reason =
                if may_replace { "is not pinned, so it cannot be replaced" } else { "already exists" };
            return Err(HttpError::conflict(format!(
                "volume {new_name} {reason}: pass --name with a name that is not in use"
            )));
        }
        let parts = parts_of(state, selected, &new_name, replaces)?;

        let group = Group::of(state, volume);
        let home = group.as_ref().map(|group| group.source);
        let own = context.api.local().node_id;
        let check = |node: &Node| check_node(state, node, &parts, replaces);
        let rank = |node: &&Arc<Node>| (check(node).is_ok(), Some(node.id) == home, Some(node.id) == own);
        let node = requested.or_else(|| state.nodes().max_by_key(rank).cloned());
        let node = node.ok_or_else(|| HttpError::conflict("the cluster has no node"))?;
        check(&node)?;

        if let Some(group) = group.filter(|group| replaces && group.source != node.id)
            && let Some(missing) = group.volumes.iter().find(|it| parts.iter().all(|part| part.name != **it))
        {
            return Err(HttpError::conflict(format!(
                "the backup lacks volume {missing}, which would stay on another node: first run `shoal \
                 volume move {missing} {0}`, or pin it to {0} if its node is lost",
                node.name()
            )));
        }
        Ok(Self { node, parts, replaces })
    }

    fn warnings(&self, state: &State) -> Vec<String> {
        let mut warnings: Vec<_> =
            self.parts.iter().filter_map(|part| warning_about(state, &part.snapshot)).collect();

        let first = self.parts.first().filter(|_| self.replaces);
        if let Some(group) = first.and_then(|part| Group::of(state, &part.name)) {
            let replaced = self.parts.iter().map(|part| part.name.clone()).collect();
            warnings.extend(takeover_warnings(state, &group, &replaced));
        }
        warnings
    }

    /// Names the stacks whose code may not work with the backup's data.
    fn migration_warnings(&self, state: &State) -> Vec<String> {
        let replaced = self.parts.iter().filter(|_| self.replaces);
        let stacks = replaced.flat_map(|part| migrated_since(state, &part.name, part.snapshot.at));

        let warning = |stack: &str| {
            let taken_at = self.parts.first().map(|part| part.snapshot.at);
            let mut releases = state.releases().of_stack(stack);
            let then = releases
                .rfind(|it| it.status.phase == ReleasePhase::Succeeded && it.status.ended_at <= taken_at);
            let rollback =
                then.map(|it| format!(", or run `shoal stack rollback {stack} --to {}`", it.number));

            format!(
                "the migrations of {stack} have run since this backup. Afterwards, deploy the stack to repeat them{}",
                rollback.unwrap_or_default()
            )
        };
        BTreeSet::from_iter(stacks).into_iter().map(warning).collect()
    }

    fn json(&self, state: &State) -> v1::VolumeRestore {
        let replaced = self.parts.iter().filter(|_| self.replaces);
        v1::VolumeRestore {
            backups: self.parts.iter().map(|part| backup_json(&part.snapshot)).collect(),
            volumes: self.parts.iter().map(|part| part.name.clone()).collect(),
            node: self.node.name().to_owned(),
            replaces: self.replaces,
            warnings: [self.warnings(state), self.migration_warnings(state)].concat(),
            services: service_names(replaced.filter_map(|part| Group::of(state, &part.name))),
            ..v1::VolumeRestore::default()
        }
    }

    async fn preflight(&self, context: &Context) -> Result<(), HttpError> {
        if !self.replaces {
            return Ok(());
        }
        let replacement = |part: &Part| Replacement {
            volume: part.name.clone(),
            replica: None,
            accepts_inconsistent: false,
        };
        let replacements = self.parts.iter().map(replacement).collect();
        preflight(context, &self.node, replacements).await
    }

    /// Copies the data to new volumes while the tasks run. Only then changes the pins.
    async fn run(&self, context: &Context, bytes: &Arc<AtomicU64>) -> Result<(), HttpError> {
        self.preflight(context).await?;

        let node = self.node.id;
        let mut restored = BTreeMap::new();
        for Part { snapshot, name } in &self.parts {
            let new_name =
                if self.replaces { dated_name(name, "restored", clock::now()) } else { name.clone() };
            context.api.restore_volume(snapshot, node, new_name.clone(), bytes).await?;
            restored.insert(name.clone(), new_name);
        }
        // The download can have taken hours.
        self.preflight(context).await?;

        let Some(Part { snapshot, name }) = self.parts.first() else { return Ok(()) };
        let Some(volume) = &snapshot.volume else { return Ok(()) };
        let description = format!(
            "restored backup {:.8} of volume {volume} as {name} on {}",
            snapshot.id,
            self.node.name()
        );

        let new_id = context.with_rng(VolumeId::random);
        let plan = |state: &State| {
            if !self.replaces {
                return Ok(Step::default());
            }
            let current =
                state.node(node).ok_or_else(|| TakeoverError::NotReady(self.node.name().to_owned()))?;
            for name in restored.keys() {
                protection::check_replaceable(state, name, current)?;
            }

            let mut step = protection::replace(state, restored.clone(), node, new_id, clock::now());
            step.writes.extend(restored.keys().filter_map(|name| data_restored(state, name, snapshot.at)));
            Ok(step)
        };
        commit_takeover(context, volume, description, plan).await
    }
}

/// The restore is cancelled if the client disconnects.
pub(crate) async fn restore(
    context: &Context,
    RestoreVolume { name, request }: RestoreVolume,
) -> Handled<v1::Lines<v1::VolumeRestore>> {
    let state = context.read().await?.state;
    let restore = Restore::plan(context, &state, &name, &request).await?;
    let progress = restore.json(&state);
    if request.dry_run == Some(true) {
        return Ok(Reply::single_line(&progress));
    }

    let context = context.clone();
    let bytes = Arc::default();
    let counter = Arc::clone(&bytes);
    let running = async move { restore.run(&context, &counter).await };
    Ok(Reply::stream(stream_progress(running, bytes, move |copied_bytes, result| v1::VolumeRestore {
        copied_bytes,
        is_finished: matches!(result, Some(Ok(()))),
        error: result.and_then(Result::err).map(|error| error.message).unwrap_or_default(),
        ..progress.clone()
    })))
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
