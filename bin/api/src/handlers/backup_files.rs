//! Lists the files of a volume's backup, and restores one file or directory.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use shoal_actors::repository::{PathRestore, PathTarget};
use shoal_api_types::v1;
use shoal_api_types::v1::operations::{ListVolumeFiles, RestoreVolumePath};
use shoal_control::volume_protection::{Snapshot, Wanted, select_backup};
use shoal_model::{Node, NodeState, ObjectId, Quoted};
use shoal_state::protection::TakeoverError;
use shoal_state::releases::data_restored;
use shoal_state::storage::{
    CopyCause, FileKind, FileListing, ListedFile, PathOutcome, VolumePath, export_source,
};
use shoal_state::store::State;

use super::backup_destination::{inventory, require_offsite};
use super::volume_protection::{optional_node, stream_progress};
use super::volume_restores::{select_for_restore, warning_about};
use crate::clock;
use crate::context::Context;
use crate::convert::protection::backup_json;
use crate::http::error::HttpError;
use crate::http::reply::{Handled, Reply};

fn parse_path(field: &str, text: Option<&str>) -> Result<VolumePath, HttpError> {
    VolumePath::parse(text.unwrap_or_default()).map_err(|error| HttpError::field(field, error.to_string()))
}

fn only_snapshot(selected: Vec<Snapshot>, volume: &str) -> Result<Snapshot, TakeoverError> {
    selected.into_iter().next().ok_or_else(|| TakeoverError::NotFound(volume.to_owned()))
}

fn file_json(file: &ListedFile) -> v1::VolumeFile {
    let kind = match file.kind {
        FileKind::Directory => "directory",
        FileKind::File => "file",
        FileKind::Symlink => "symlink",
        FileKind::HardLink => "hardlink",
        FileKind::Special => "special",
    };
    v1::VolumeFile {
        path: String::from_utf8_lossy(&file.path).into_owned(),
        kind: kind.to_owned(),
        target: String::from_utf8_lossy(&file.target).into_owned(),
        size: file.bytes,
        mode: file.mode,
        user: file.uid,
        group: file.gid,
        modified_at: clock::text(file.modified_at),
    }
}

pub(crate) async fn list(
    context: &Context,
    ListVolumeFiles { name, backup, path, recursive }: ListVolumeFiles,
) -> Handled<v1::VolumeFiles> {
    let path = parse_path("path", path.as_deref())?;
    let state = context.read().await?.state;
    let wanted = Wanted { volume: &name, id: backup.as_deref(), whole_group: false };
    let selected = select_backup(&inventory(context, &state).await?, &state, wanted, clock::now())?;
    let snapshot = only_snapshot(selected, &name)?;

    let offsite = require_offsite(&state)?;
    let repository = context.api.open_repository(&offsite.destination, &offsite.key)?;
    let listing =
        async { repository.files()?.list_files(&snapshot, FileListing::new(path.clone(), recursive)).await };
    let listing = listing.await.map_err(|error| HttpError::bad_gateway(error.to_string()))?;
    if !listing.is_found {
        return Err(HttpError::not_found(format!(
            "backup {:.8} has no path {}: expected one that is relative to the volume",
            snapshot.id,
            Quoted(path.as_str())
        )));
    }

    Ok(Reply::json(&v1::VolumeFiles {
        backup: backup_json(&snapshot),
        files: listing.files.iter().map(file_json).collect(),
        is_truncated: listing.is_truncated,
    }))
}

fn is_usable(node: &Node) -> bool {
    node.status.state == NodeState::Ready && !node.runs_processes()
}

/// Returns the node on which `volume` is in use. `requested` chooses among several.
fn home_of(state: &State, volume: &str, requested: Option<&Arc<Node>>) -> Result<Arc<Node>, HttpError> {
    let homes = export_source(state, volume, None).map_or_else(Vec::from_iter, Vec::from_iter);
    let home = match (requested, &homes[..]) {
        (Some(node), _) => homes.contains(&node.id).then_some(node),
        (None, [only]) => state.node(*only),
        (None, _) => None,
    };
    home.cloned().ok_or_else(|| {
        HttpError::conflict(format!(
            "failed to find volume {volume} on exactly one node: pass its node with --node, or pass --name to \
             restore into a new volume"
        ))
    })
}

fn choose_node(
    context: &Context,
    state: &State,
    volume: &str,
    request: &v1::VolumeRestoreRequest,
) -> Result<Arc<Node>, HttpError> {
    let requested = optional_node(context, state, request.node.as_deref())?;
    let home = home_of(state, volume, requested.as_ref());

    let node = if request.name.is_some() {
        let mut nodes = home.iter().chain(state.nodes());
        let node = requested.or_else(|| nodes.find(|node| is_usable(node)).cloned());
        node.ok_or_else(|| HttpError::conflict("the cluster has no ready node"))?
    } else {
        home?
    };
    if is_usable(&node) { Ok(node) } else { Err(TakeoverError::NotReady(node.name().to_owned()).into()) }
}

async fn plan(
    context: &Context,
    state: &State,
    volume: &str,
    path: Option<&str>,
    request: &v1::VolumeRestoreRequest,
) -> Result<PathRestore, HttpError> {
    let path = parse_path("path", path)?;
    if path.is_root() {
        return Err(HttpError::field(
            "path",
            "invalid value: expected a file or directory within the volume",
        ));
    }

    let wanted = Wanted { volume, id: request.backup.as_deref(), whole_group: false };
    let snapshot = only_snapshot(select_for_restore(context, state, wanted, request).await?, volume)?;
    if snapshot.is_empty {
        return Err(HttpError::not_found(format!(
            "backup {:.8} has no files: choose another ID from `shoal volume backups`",
            snapshot.id
        )));
    }

    let name = request.name.clone().unwrap_or_else(|| CopyCause::Restored.name(volume, clock::now()));
    if state.volume(&name).is_some() {
        return Err(HttpError::conflict(format!("volume {name} already exists: choose another name")));
    }

    let node = choose_node(context, state, volume, request)?.id;
    let replaces = request.replace == Some(true);
    let replaced_name = replaces.then(|| CopyCause::Part.name(volume, clock::now()));
    let target = request.name.is_none().then(|| PathTarget { volume: volume.to_owned(), replaced_name });
    Ok(PathRestore { snapshot, path, node, name, target })
}

/// Carries out a restore, and completes its last line.
async fn run(
    context: Context,
    restore: PathRestore,
    mut line: v1::PathRestore,
    bytes: Arc<AtomicU64>,
) -> Result<v1::PathRestore, HttpError> {
    let mut writes = Vec::new();

    match context.api.restore_path(&restore, &bytes).await? {
        PathOutcome::Created => {}
        PathOutcome::Exists => line.volume = restore.name,
        PathOutcome::Replaced => {
            writes.extend(data_restored(&context.api.state()?, &line.volume, restore.snapshot.at));
            line.replaced_volume = restore.target.and_then(|target| target.replaced_name).unwrap_or_default();
        }
    }

    // Viewers can read the history, so it does not name the file.
    let description = format!(
        "restored a path of backup {:.8} into volume {} on {}",
        line.backup.id, line.volume, line.node
    );
    if let Err(error) = context.propose_described_if(Vec::new(), writes, ObjectId::Cluster, description).await
    {
        tracing::warn!(error = error.message, "failed to record the restore of a path");
    }
    Ok(line)
}

/// The download is cancelled if the client disconnects.
pub(crate) async fn restore(
    context: &Context,
    RestoreVolumePath { name, path, mut request }: RestoreVolumePath,
) -> Handled<v1::Lines<v1::PathRestore>> {
    request.name.take_if(|name| name.is_empty());
    let state = context.read().await?.state;
    let restore = plan(context, &state, &name, path.as_deref(), &request).await?;

    let planned = v1::PathRestore {
        backup: backup_json(&restore.snapshot),
        volume: request.name.unwrap_or(name),
        node: state.node(restore.node).map(|node| node.name().to_owned()).unwrap_or_default(),
        warnings: Vec::from_iter(warning_about(&state, &restore.snapshot)),
        ..v1::PathRestore::default()
    };
    if request.dry_run == Some(true) {
        return Ok(Reply::single_line(&planned));
    }

    let bytes = Arc::default();
    let running = run(context.clone(), restore, planned.clone(), Arc::clone(&bytes));
    Ok(Reply::stream(stream_progress(running, bytes, move |copied_bytes, result| match result {
        None => v1::PathRestore { copied_bytes, ..planned.clone() },
        Some(Ok(last)) => v1::PathRestore { copied_bytes, is_finished: true, ..last },
        Some(Err(error)) => v1::PathRestore { copied_bytes, error: error.message, ..planned.clone() },
    })))
}
