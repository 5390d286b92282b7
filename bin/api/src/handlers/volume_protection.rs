//! Promotes the replicas of volumes, and takes, lists and restores their backups.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use shoal_actors::repository::Snapshot;
use shoal_api_types::Empty;
use shoal_api_types::v1;
use shoal_api_types::v1::operations::{BackUpVolume, ListVolumeBackups, PromoteReplica, RestoreVolume};
use shoal_model::labels::VOLUME_BACKUP;
use shoal_model::{Node, NodeState, ObjectId, VolumeId};
use shoal_state::plan::Step;
use shoal_state::protection::{self, Group, TakeoverError, Work, WorkChange};
use shoal_state::storage::dated_name;
use shoal_state::store::State;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::backup_destination::{require_offsite, snapshots};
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

fn optional_node(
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
        let (Step { expects, writes }, object) =
            (plan(&state)?, service.map_or(ObjectId::Cluster, ObjectId::Service));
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
    let (state, force) = (context.read().await?.state, request.force == Some(true));
    let node = optional_node(context, &state, request.node.as_deref())?;
    let chosen = protection::promotion(&state, &name, node.as_deref(), force)?;
    let response = v1::PromoteResponse {
        volumes: chosen.group.volumes.iter().cloned().collect(),
        node_id: chosen.node.id.to_string(),
        node: chosen.node.name().to_owned(),
        replicated_at: clock::text(chosen.at),
        lost_seconds: protection::lost_time(&state, chosen.group.source, chosen.at, clock::now())
            .as_secs_f64(),
        services: service_names([chosen.group.clone()]),
    };
    if request.dry_run != Some(true) {
        let description =
            format!("promoted the replica of volume {} on {}", chosen.group.name(), response.node);
        let plan = |state: &State| {
            Ok(protection::promote(
                state,
                &protection::promotion(state, &name, Some(chosen.node), force)?,
                clock::now(),
            ))
        };
        commit_takeover(context, &name, description, plan).await?;
    }
    Ok(Reply::json(&response))
}

pub(crate) async fn back_up(context: &Context, BackUpVolume { name }: BackUpVolume) -> Handled<Empty> {
    let state = context.read().await?.state;
    state.volume(&name).ok_or_else(|| TakeoverError::NotFound(name.to_owned()))?;
    require_offsite(&state)?;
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
    let writes = group.volumes.iter().map(|volume| Work::Backup(volume.clone()).write(WorkChange::Requested));
    let description = format!("requested a backup of volume {}", group.name());
    context.propose_described_if(Vec::new(), writes.collect(), ObjectId::Cluster, description).await?;
    Ok(Reply::empty_object())
}

pub(crate) async fn list_backups(
    context: &Context,
    ListVolumeBackups { volume }: ListVolumeBackups,
) -> Handled<Vec<v1::VolumeBackup>> {
    let state = context.read().await?.state;
    let mut all = snapshots(context, &state).await?;
    all.retain(|it| {
        it.volume.as_deref().is_some_and(|name| volume.as_deref().is_none_or(|only| only == name))
    });
    if let Some(name) = volume.as_deref().filter(|name| all.is_empty() && state.volume(name).is_none()) {
        return Err(TakeoverError::NotFound(name.to_owned()).into());
    }
    Ok(Reply::list(all.into_iter().map(|snapshot| backup_json(&snapshot))))
}

/// Returns the requested backup of a volume. With `whole_group`, the others of its recovery point
/// follow.
fn select(
    all: &[Snapshot],
    volume: &str,
    id: Option<&str>,
    whole_group: bool,
) -> Result<Vec<Snapshot>, HttpError> {
    let group_of = |first: &Snapshot| {
        let mut seen = BTreeSet::from([first.volume.clone()]);
        let others = all.iter().filter(|it| whole_group && (it.at, &it.group) == (first.at, &first.group));
        let group: Vec<_> =
            [first].into_iter().chain(others.filter(|it| seen.insert(it.volume.clone()))).cloned().collect();
        (!whole_group || group.len() == first.group.1).then_some(group)
    };
    let mut own = all.iter().filter(|snapshot| snapshot.volume.as_deref() == Some(volume));
    let Some(id) = id.filter(|id| !id.is_empty()) else {
        let missing =
            || HttpError::not_found(format!("volume {volume} has no backup: see `shoal volume backups`"));
        return own.find_map(group_of).ok_or_else(missing);
    };
    match own.filter(|snapshot| snapshot.id.starts_with(id)).collect::<Vec<_>>()[..] {
        [first] => group_of(first).ok_or_else(|| {
            HttpError::conflict(format!(
                "backup {id} lacks some of the volumes that belong to it: choose another, or restore it under another name"
            ))
        }),
        [] => Err(HttpError::not_found(format!("volume {volume} has no backup {id:?}: see `shoal volume backups`"))),
        _ => Err(HttpError::field("Backup", format!("invalid ID {id:?}: expected a prefix of only one backup"))),
    }
}

/// A restore that has been checked.
struct Restore {
    node: Arc<Node>,
    /// Each backup, and the volume that it becomes.
    parts: Vec<(Snapshot, String)>,
    replaces: bool,
}

fn is_pinned(state: &State, volume: &str) -> bool {
    state.volume(volume).is_some_and(|it| !it.pins.is_empty())
}

impl Restore {
    async fn plan(
        context: &Context,
        state: &State,
        volume: &str,
        request: &v1::VolumeRestoreRequest,
    ) -> Result<Self, HttpError> {
        let name = request.name.clone().filter(|name| !name.is_empty());
        if request.replace == Some(true) && name.is_some() {
            return Err(HttpError::field("Name", "invalid value: expected none, because Replace is set"));
        }
        let requested = optional_node(context, state, request.node.as_deref())?;
        let replaces = request.replace == Some(true) && is_pinned(state, volume);
        let selected =
            select(&snapshots(context, state).await?, volume, request.backup.as_deref(), replaces)?;
        let is_free = |name: &str| state.volume(name).is_none();
        let new_name = name.unwrap_or_else(|| match is_free(volume) || request.replace == Some(true) {
            true => volume.to_owned(),
            false => dated_name(volume, "restored", clock::now()),
        });
        if !replaces && !is_free(&new_name) {
            return Err(HttpError::conflict(format!(
                "volume {new_name} already exists: choose another name. Only a pinned volume can be replaced"
            )));
        }
        let part = |snapshot: Snapshot| match snapshot.volume.clone().filter(|_| replaces) {
            Some(name) if !is_pinned(state, &name) => Err(HttpError::conflict(format!(
                "the backup also has volume {name}, which is not pinned: deploy its service, or restore \
                 without --replace"
            ))),
            name => Ok((snapshot, name.unwrap_or_else(|| new_name.clone()))),
        };
        let parts = selected.into_iter().map(part).collect::<Result<Vec<_>, _>>()?;
        let check = |node: &Node| match replaces {
            true => parts.iter().try_for_each(|(_, name)| protection::check_replaceable(state, name, node)),
            false if node.status.state == NodeState::Ready && !node.runs_processes() => Ok(()),
            false => Err(TakeoverError::NotReady(node.name().to_owned())),
        };
        let (home, own) = (Group::of(state, volume).map(|group| group.source), context.api.local().node_id);
        let rank = |node: &&Arc<Node>| (check(node).is_ok(), Some(node.id) == home, Some(node.id) == own);
        let node = requested.or_else(|| state.nodes().max_by_key(rank).cloned());
        let node = node.ok_or_else(|| HttpError::conflict("the cluster has no node"))?;
        check(&node)?;
        let group = Group::of(state, volume).filter(|group| replaces && group.source != node.id);
        let mut volumes = group.into_iter().flat_map(|group| group.volumes);
        if let Some(missing) = volumes.find(|it| parts.iter().all(|(_, name)| name != it)) {
            return Err(HttpError::conflict(format!(
                "the backup lacks volume {missing}, which would stay on another node: first run `shoal \
                 volume move {missing} {0}`, or pin it to {0} if its node is lost",
                node.name()
            )));
        }
        Ok(Self { node, parts, replaces })
    }

    fn json(&self, state: &State) -> v1::VolumeRestore {
        let groups =
            self.parts.iter().filter(|_| self.replaces).filter_map(|(_, name)| Group::of(state, name));
        v1::VolumeRestore {
            backups: self.parts.iter().map(|(snapshot, _)| backup_json(snapshot)).collect(),
            volumes: self.parts.iter().map(|(_, name)| name.clone()).collect(),
            node: self.node.name().to_owned(),
            replaces: self.replaces,
            services: service_names(groups),
            ..v1::VolumeRestore::default()
        }
    }

    /// Copies the data to new volumes while the tasks run. Only then changes the pins.
    async fn run(&self, context: &Context, bytes: &Arc<AtomicU64>) -> Result<(), HttpError> {
        let (node, mut restored) = (self.node.id, BTreeMap::new());
        for (snapshot, name) in &self.parts {
            let new_name =
                if self.replaces { dated_name(name, "restored", clock::now()) } else { name.clone() };
            context.api.restore_volume(snapshot, node, new_name.clone(), bytes).await?;
            restored.insert(name.clone(), new_name);
        }
        let Some((Snapshot { id, volume: Some(volume), .. }, name)) = self.parts.first() else {
            return Ok(());
        };
        let description =
            format!("restored backup {id:.8} of volume {volume} as {name} on {}", self.node.name());
        let new_id = context.with_rng(VolumeId::random);
        let plan = |state: &State| {
            if !self.replaces {
                return Ok(Step::default());
            }
            let current =
                state.node(node).ok_or_else(|| TakeoverError::NotReady(self.node.name().to_owned()))?;
            restored.keys().try_for_each(|name| protection::check_replaceable(state, name, current))?;
            Ok(protection::replace(state, restored.clone(), node, new_id, clock::now()))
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
    let mut progress = restore.json(&state);
    if request.dry_run == Some(true) {
        return Ok(Reply::single_line(&progress));
    }
    let ((lines, queue), context) = (mpsc::channel(1), context.clone());
    tokio::spawn(async move {
        let bytes = Arc::default();
        let mut running = Box::pin(restore.run(&context, &bytes));
        while !progress.is_finished && progress.error.is_empty() && !lines.is_closed() {
            let result = timeout(PROGRESS_INTERVAL, &mut running).await.ok();
            (progress.copied_bytes, progress.is_finished) =
                (bytes.load(Ordering::Relaxed), result == Some(Ok(())));
            progress.error =
                result.clone().and_then(Result::err).map(|error| error.message).unwrap_or_default();
            let line = format!("{}\n", serde_json::json!(progress)).into();
            // Only the last line must arrive.
            if result.is_some() {
                let _ = lines.send_timeout(line, IDLE_TIMEOUT).await;
            } else {
                let _ = lines.try_send(line);
            }
        }
    });
    Ok(Reply::stream(HttpResponse::new(body::queued(queue))))
}

#[cfg(test)]
mod tests {
    use shoal_model::Timestamp;

    use super::*;

    #[test]
    fn replacement_uses_only_recovery_points_with_all_their_volumes() {
        let snapshot = |id: &str, volume: &str, at| Snapshot {
            id: id.into(),
            volume: Some(volume.into()),
            at: Timestamp(at),
            group: ("data".into(), 2),
            ..Snapshot::default()
        };
        let all = [snapshot("a2", "data", 2), snapshot("a1", "data", 1), snapshot("b1", "wal", 1)];
        let ids = |id, whole| {
            select(&all, "data", id, whole).map(|it| Vec::from_iter(it.into_iter().map(|it| it.id)))
        };
        assert_eq!(ids(None, true).unwrap(), ["a1", "b1"]);
        assert_eq!(ids(None, false).unwrap(), ["a2"]);
        for (id, problem) in [("a2", "lacks some"), ("a", "only one"), ("b1", "has no backup")] {
            assert!(ids(Some(id), true).unwrap_err().message.contains(problem), "{id}");
        }
    }
}
