//! `/shoal/v1/backups`, `/shoal/v1/backup-key` and `/shoal/v1/restore`.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::body::Body;
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE, HeaderValue};
use shoal_actors::api::Freshness;
use shoal_actors::backup::{Backup, BackupFile};
use shoal_api_types::Empty;
use shoal_api_types::v1;
use shoal_api_types::v1::operations::{
    CreateBackup, DownloadBackup, FollowRestore, GetBackupKey, GetRestoreStatus, ListBackups, RestoreBackup,
    ResumeAfterRestore, VerifyBackup,
};
use shoal_control::orchestrator::{TaskCounts, task_counts};
use shoal_model::{Node, NodeId, ObjectId, Role, Service, Task};
use shoal_state::backup::{self, Awaited, BackupKey, BackupWrite};
use shoal_state::protection::READ_ONLY;
use shoal_state::store::{State, Write};

use crate::clock;
use crate::context::Context;
use crate::convert::{backup_key, backup_key_text};
use crate::http::body;
use crate::http::error::HttpError;
use crate::http::input::Upload;
use crate::http::reply::{Handled, Reply};
use crate::http::stale;
use crate::status::task_message;

pub(crate) async fn list(context: &Context, _: ListBackups) -> Handled<v1::BackupList> {
    let status = context.api.backups().await?;
    let list = v1::BackupList {
        has_key: status.has_key,
        directory: status.directory.display().to_string(),
        interval_seconds: status.interval.as_secs(),
        keep: status.keep as u64,
        last_success: status.last.success.map(|file| clock::text(file.name.created_at)),
        last_attempt: status.last.attempt.map(clock::text),
        last_error: status.last.error,
        backups: status.files.iter().map(file_json).collect(),
    };
    Ok(Reply::json(&list))
}

pub(crate) async fn create(context: &Context, _: CreateBackup) -> Handled<v1::Backup> {
    let (file, freshness) = context.api.create_backup().await?;
    let mut response = Reply::json(&file_json(&file));
    if let Freshness::Stale(reason) = freshness {
        stale::mark(response.headers_mut(), &reason);
    }
    Ok(response)
}

pub(crate) async fn download(
    context: &Context,
    DownloadBackup { name }: DownloadBackup,
) -> Handled<v1::BackupBytes> {
    let file = context.api.read_backup(name.parse().map_err(HttpError::not_found)?).await?;
    let (size, content) =
        file.ok_or_else(|| HttpError::not_found(format!("backup {name} not found on this manager")))?;
    let mut response = hyper::Response::new(Body::from_stream(content));
    response.headers_mut().insert(CONTENT_LENGTH, size.into());
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
    Ok(Reply::stream(response))
}

pub(crate) async fn key(context: &Context, GetBackupKey { request }: GetBackupKey) -> Handled<v1::BackupKey> {
    let (snapshot, replaces) = (context.read().await?, request.rotate.unwrap_or_default());
    let respond = |key, created| Reply::json(&v1::BackupKey { key: backup_key_text(key), created });
    if let Some(key) = snapshot.state.backup_key().filter(|_| !replaces) {
        return Ok(snapshot.mark(respond(key, false)));
    }
    let new = context.with_rng(|rng| BackupKey::random(rng));
    let write = Write::Backup(Box::new(BackupWrite::Key { key: new.clone(), replaces }));
    let description = if replaces { "rotated the backup key" } else { "created the backup key" };
    context.propose_described(write, ObjectId::Cluster, description.into()).await?;
    // A concurrent request may have created the key first.
    let state = context.api.state()?;
    let key = state.backup_key().ok_or_else(|| HttpError::internal("failed to store the backup key"))?;
    Ok(respond(key, *key == new))
}

pub(crate) async fn verify(
    context: &Context,
    Upload { operation, body: file }: Upload<VerifyBackup>,
) -> Handled<v1::BackupContents> {
    let backup = open(context, file, &operation.key).await?;
    Ok(Reply::json(&contents_json(&backup)))
}

pub(crate) async fn restore(
    context: &Context,
    Upload { operation, body: file }: Upload<RestoreBackup>,
) -> Handled<v1::BackupContents> {
    let backup = open(context, file, &operation.key).await?;
    let contents = contents_json(&backup);
    context.api.restore(backup, operation.advertise).await?;
    Ok(Reply::json(&contents))
}

pub(crate) async fn status(context: &Context, _: GetRestoreStatus) -> Handled<v1::RestoreStatus> {
    let snapshot = context.read().await?;
    Ok(snapshot.mark(Reply::json(&status_json(context, &snapshot.state))))
}

pub(crate) async fn follow(context: &Context, _: FollowRestore) -> Handled<Empty> {
    context.api.follow_restore().await?;
    Ok(Reply::empty_object())
}

pub(crate) async fn resume(
    context: &Context,
    ResumeAfterRestore { request }: ResumeAfterRestore,
) -> Handled<v1::RestoreStatus> {
    let state = context.read().await?.state;
    if state.is_collecting_reports() {
        return Err(HttpError::conflict(
            "the nodes are still reporting their tasks: try again in a few seconds",
        ));
    }
    let mut writes = Vec::new();
    for name in request.nodes.unwrap_or_default() {
        let unknown =
            state.awaited_nodes().filter(|(_, awaited)| matches!(awaited, Awaited::Confirmation(_)));
        let nodes: Vec<_> =
            unknown.filter(|(id, _)| id.to_string() == name || node_name(&state, *id) == name).collect();
        let [(id, _)] = nodes[..] else {
            return Err(HttpError::conflict(format!(
                "invalid node {name:?}: expected the ID or unique name of a node with unknown containers; \
                 remove a lost node with `shoal node rm`"
            )));
        };
        writes.push((BackupWrite::Confirm(id), ObjectId::Node(id)));
    }
    for name in request.services.unwrap_or_default() {
        let service = state.held_services().find(|it| it.spec.name == name || it.id.to_string() == name);
        let service = service.ok_or_else(|| {
            HttpError::conflict(format!(
                "invalid service {name:?}: expected the name or ID of a held service"
            ))
        })?;
        writes.push((BackupWrite::Release(service.id), ObjectId::Service(service.id)));
    }
    for (write, object) in writes {
        let description = "was resumed after a restore".to_owned();
        context.propose_described(Write::Backup(Box::new(write)), object, description).await?;
    }
    Ok(Reply::json(&status_json(context, &context.api.state()?)))
}

/// Reads, decrypts and verifies the backup in a request.
async fn open(context: &Context, file: Body, key: &str) -> Result<Backup, HttpError> {
    let file = body::streamed(file);
    Ok(context.api.open_backup(file, backup_key(key)?).await?)
}

fn file_json(BackupFile { name, size }: &BackupFile) -> v1::Backup {
    v1::Backup {
        name: name.to_string(),
        created_at: clock::text(name.created_at),
        index: name.index,
        size: *size,
        automatic: name.is_automatic,
    }
}

fn contents_json(Backup { created_at, state, .. }: &Backup) -> v1::BackupContents {
    v1::BackupContents {
        cluster_id: state.cluster().map(|cluster| cluster.id.to_string()).unwrap_or_default(),
        created_at: clock::text(*created_at),
        index: state.applied(),
        nodes: state.nodes().len() as u64,
        services: state.services().len() as u64,
        tasks: state.tasks().len() as u64,
        autolock: state.unlock_key().is_some(),
        objects: objects_json(state),
        dropped: state.dropped_by_restore(),
    }
}

fn objects_json(state: &State) -> Vec<v1::BackupObject> {
    let object = |kind: &str, name: &str, details: Vec<String>| v1::BackupObject {
        kind: kind.to_owned(),
        name: name.to_owned(),
        details: details.join(", "),
    };
    let nodes = state.nodes().map(|node| {
        let addr = node.description.as_ref().map(|it| it.addr.clone());
        let labels = node.spec.labels.iter().map(|(key, value)| format!("{key}={value}"));
        object(
            "node",
            node.name(),
            [node.spec.role.to_string()].into_iter().chain(addr).chain(labels).collect(),
        )
    });
    let services = state
        .services()
        .map(|it| object("service", &it.spec.name, vec![it.spec.task.container.image.clone()]));
    let volumes = state.volumes().filter(|(_, it)| !it.pins.is_empty()).map(|(name, volume)| {
        let nodes: BTreeSet<_> = volume.pins.values().map(|pin| format!("on {}", pin.hostname)).collect();
        object("volume", name, nodes.into_iter().collect())
    });
    let mut objects: Vec<_> = nodes.chain(services).chain(volumes).collect();
    objects.sort_by(|a, b| (&a.kind, &a.name).cmp(&(&b.kind, &b.name)));
    objects
}

/// Returns why a service does not run all its tasks, or `None` if it does.
fn waiting_reason(state: &State, service: &Service) -> Option<String> {
    let TaskCounts { running, desired, completed } = task_counts(state, service);
    let desired = desired.saturating_sub(completed);
    let has_exited = |task: &&Arc<Task>| state.is_running(task) && state.has_exited_before_restore(task.id);
    let running =
        running.saturating_sub(state.tasks_of_service(service.id).filter(has_exited).count() as u64);
    if service.spec.mode.is_job() || state.is_held(service.id) || running >= desired {
        return None;
    }
    let waiting = state.tasks_of_service(service.id).filter(|task| task.is_live() && !state.is_running(task));
    let reason = waiting.map(|task| task_message(state, task)).find(|why| !why.is_empty());
    Some(format!(
        "{running} of {desired} tasks running{}",
        reason.map(|it| format!(": {it}")).unwrap_or_default()
    ))
}

/// Returns an empty name for a node that is not a member.
fn node_name(state: &State, id: NodeId) -> &str {
    state.node(id).map_or("", |node| node.name())
}

fn status_json(context: &Context, state: &State) -> v1::RestoreStatus {
    let Some(recovery) = state.recovery() else { return v1::RestoreStatus::default() };
    let mut problems = context.api.recovery_problems();
    let mut reasons = Vec::new();
    for (id, awaited) in state.awaited_nodes() {
        reasons.push(match (awaited, problems.remove(&id)) {
            (Awaited::Report, None) if state.node(id).is_some_and(|node| node.description.is_none()) => {
                (id, "joined after the backup, and its address is not known yet".into())
            }
            (Awaited::Report, problem) => (id, problem.unwrap_or_else(|| "has not reported yet".into())),
            (Awaited::Confirmation(count), _) => (
                id,
                format!(
                    "runs unknown containers ({count}): check them with `docker ps`, then remove them with \
                     `shoal cluster backup resume --node {}`, which keeps their volumes",
                    node_name(state, id)
                ),
            ),
        });
    }
    let (missing, returned): (Vec<&NodeId>, Vec<_>) = recovery
        .former_managers
        .iter()
        .filter(|id| state.node(**id).is_some())
        .partition(|id| recovery.awaited(**id).is_some());
    let waits = "becomes a manager again once all nodes have reported, or with `shoal node promote`";
    reasons.extend(returned.into_iter().map(|id| (*id, waits.to_owned())));
    let is_joining = |node: &&Arc<Node>| node.spec.role == Role::Manager && node.manager.is_none();
    let joining = state.nodes().filter(is_joining).filter(|node| recovery.awaited(node.id).is_none());
    reasons.extend(joining.map(|node| (node.id, "is becoming a manager".to_owned())));
    reasons.extend(problems.into_iter().filter(|(id, _)| state.node(*id).is_none()));
    let node = |(id, reason): (NodeId, _)| v1::Unrecovered {
        id: id.to_string(),
        name: node_name(state, id).into(),
        reason,
    };
    let services = state.held_services().map(|service| v1::Unrecovered {
        id: service.id.to_string(),
        name: service.spec.name.clone(),
        reason: backup::obstacle(state, service).unwrap_or_else(|| "is about to be released".into()),
    });
    let waiting = state.services().filter_map(|service| {
        let reason = waiting_reason(state, service)?;
        Some(v1::Unrecovered { id: service.id.to_string(), name: service.spec.name.clone(), reason })
    });
    let unverified = "no node knows the changes after the backup, so users, tokens and nodes that were \
        removed since then have access again: check `shoal user ls`, `shoal consul-token ls` and `shoal node ls`";
    v1::RestoreStatus {
        missing_managers: missing.into_iter().map(|id| node_name(state, *id).to_owned()).collect(),
        waiting_services: waiting.collect(),
        dropped: recovery.dropped.clone(),
        warnings: (recovery.checkpoint_index == 0 && !recovery.is_collecting)
            .then(|| unverified.to_owned())
            .into_iter()
            .chain(state.protection().is_read_only().then(|| READ_ONLY.to_owned()))
            .collect(),
        restored_at: Some(clock::text(recovery.restored_at)),
        backup_created_at: Some(clock::text(recovery.backup_at)),
        in_progress: recovery.is_collecting || !backup::releases(state).is_empty(),
        awaited_nodes: reasons.into_iter().map(node).collect(),
        held_services: services.collect(),
    }
}
