//! `/shoal/v1/backup-destination`, and the download of a cluster's backup from a destination.

use std::time::Duration;

use shoal_actors::repository;
use shoal_api_types::v1;
use shoal_api_types::v1::operations::{
    DownloadOffsiteBackup, GetBackupDestination, RemoveBackupDestination, SetBackupDestination,
    TakeOverBackupDestination, UploadBackup, VerifyBackups,
};
use shoal_control::volume_protection::{Inventory, SelectionError, Writer, select_cluster_backup};
use shoal_model::ObjectId;
use shoal_model::units::parse_duration_with_days;
use shoal_state::protection::{Offsite, ProtectionWrite, READ_ONLY, Work, WorkChange, resume_backups};
use shoal_state::storage::VolumeError;
use shoal_state::store::State;

use crate::clock;
use crate::context::Context;
use crate::convert::backup_key;
use crate::convert::protection::{destination, status_json};
use crate::http::download::download;
use crate::http::error::HttpError;
use crate::http::reply::{Handled, Reply};

const DAY: Duration = Duration::from_secs(24 * 3600);
const VERIFY_INTERVAL_MIN: Duration = Duration::from_secs(10);

pub(super) fn require_offsite(state: &State) -> Result<&Offsite, HttpError> {
    let missing = || {
        HttpError::conflict(
            "the cluster has no backup destination: run `shoal cluster backup destination set`",
        )
    };
    state.protection().offsite.as_deref().ok_or_else(missing)
}

/// Requires a destination that is not known to have another writer.
pub(super) fn require_writable(state: &State) -> Result<(), HttpError> {
    if require_offsite(state)?.is_read_only { Err(HttpError::conflict(READ_ONLY)) } else { Ok(()) }
}

/// Lists the configured destination.
pub(super) async fn inventory(context: &Context, state: &State) -> Result<Inventory, HttpError> {
    let offsite = require_offsite(state)?;
    let repository = context.api.open_repository(&offsite.destination, &offsite.key)?;
    repository.inventory().await.map_err(|error| HttpError::bad_gateway(error.to_string()))
}

impl From<SelectionError> for HttpError {
    fn from(error: SelectionError) -> Self {
        let message = error.to_string();
        match error {
            SelectionError::AmbiguousId(_) => Self::field("Backup", message),
            SelectionError::NoBackup(_)
            | SelectionError::UnknownId { .. }
            | SelectionError::NoClusterBackup
            | SelectionError::UnknownClusterId(_) => Self::not_found(message),
            SelectionError::Incomplete(_)
            | SelectionError::UnknownOrder(_)
            | SelectionError::FutureClusterBackup { .. } => Self::conflict(message),
        }
    }
}

fn verify_interval(text: &str) -> Result<Duration, HttpError> {
    let interval = parse_duration_with_days(text).filter(|it| (VERIFY_INTERVAL_MIN..=DAY * 365).contains(it));
    interval.ok_or_else(|| {
        HttpError::field("VerifyInterval", format!("invalid duration {text:?}: expected 10s to 365d"))
    })
}

fn respond(state: &State) -> Reply<v1::BackupDestination> {
    let json = |offsite: &Offsite| v1::BackupDestination {
        url: offsite.destination.url.clone(),
        verify_interval_seconds: offsite.verify_interval.as_secs(),
        is_read_only: offsite.is_read_only,
        uploads: status_json(&offsite.uploads),
        verification: status_json(&offsite.verification),
        retention: status_json(&offsite.retention),
    };
    Reply::json(&state.protection().offsite.as_deref().map(json).unwrap_or_default())
}

pub(crate) async fn inspect(context: &Context, _: GetBackupDestination) -> Handled<v1::BackupDestination> {
    let snapshot = context.read().await?;
    Ok(snapshot.mark(respond(&snapshot.state)))
}

pub(crate) async fn set(
    context: &Context,
    SetBackupDestination { request }: SetBackupDestination,
) -> Handled<v1::BackupDestination> {
    let destination = destination(&request)?;
    let verify_interval = request.verify_interval.as_deref().map_or(Ok(DAY), verify_interval)?;

    let state = context.read().await?.state;
    // The repository may not know a key that was rotated while it was unreachable.
    let known = state.protection().offsite.as_ref().filter(|it| it.destination.url == destination.url);
    let key = known.map(|offsite| &offsite.key).or_else(|| state.backup_key()).cloned().ok_or_else(|| {
        HttpError::conflict(
            "the cluster has no backup key: run `shoal cluster backup key`, and store the key outside the cluster",
        )
    })?;
    context.api.check_destination(destination.clone(), key.clone()).await?;

    let description = format!("set the backup destination to {}", destination.url);
    let write = ProtectionWrite::SetDestination { destination, key, verify_interval };
    context.propose_described(write.into(), ObjectId::Cluster, description).await?;
    Ok(respond(&context.api.state()?))
}

pub(crate) async fn remove(context: &Context, _: RemoveBackupDestination) -> Handled<v1::BackupDestination> {
    let state = context.read().await?.state;
    let description = format!("removed the backup destination {}", require_offsite(&state)?.destination.url);

    context
        .propose_described(ProtectionWrite::RemoveDestination.into(), ObjectId::Cluster, description)
        .await?;
    Ok(respond(&context.api.state()?))
}

pub(crate) async fn take_over(
    context: &Context,
    _: TakeOverBackupDestination,
) -> Handled<v1::BackupDestination> {
    let state = context.read().await?.state;
    let Offsite { destination, key, .. } = require_offsite(&state)?;
    let opened = context.api.open_repository(destination, key)?;

    // Recorded first, so that a manager without a quorum cannot stop the present writer.
    let description = format!("requested the takeover of the backup destination {}", destination.url);
    context.propose_described_if(Vec::new(), Vec::new(), ObjectId::Cluster, description).await?;

    let claimed = repository::take_over(&*opened, &Writer::of(&state)).await;
    claimed.map_err(|error| HttpError::bad_gateway(error.to_string()))?;

    let writes = resume_backups(&context.read().await?.state);
    let description = format!("took over the backup destination {}", destination.url);
    context.propose_described_if(Vec::new(), writes, ObjectId::Cluster, description).await?;
    Ok(respond(&context.api.state()?))
}

pub(crate) async fn upload(context: &Context, _: UploadBackup) -> Handled<v1::BackupDestination> {
    request(context, Work::Upload).await
}

pub(crate) async fn verify(context: &Context, _: VerifyBackups) -> Handled<v1::BackupDestination> {
    request(context, Work::Verification).await
}

async fn request(context: &Context, work: Work) -> Handled<v1::BackupDestination> {
    require_writable(&context.read().await?.state)?;

    let subject = if work == Work::Upload { "an off-site backup" } else { "a verification of the backups" };
    let description = format!("requested {subject}");
    context.propose_described(work.write(WorkChange::Requested), ObjectId::Cluster, description).await?;
    Ok(respond(&context.api.state()?))
}

pub(crate) async fn download_newest(
    context: &Context,
    DownloadOffsiteBackup { id, key, request }: DownloadOffsiteBackup,
) -> Handled<v1::BackupBytes> {
    let key = backup_key(&key)?;
    let destination = destination(&request)?;

    let repository = context.api.open_repository(&destination, &key)?;
    let inventory = repository.inventory().await.map_err(|error| HttpError::invalid(error.to_string()))?;
    let newest = select_cluster_backup(&inventory, id.as_deref(), clock::now())?.clone();

    let loading =
        |mut writer| async move { repository.load(&newest, &mut writer).await.map_err(VolumeError::from) };
    Ok(download(loading).await?)
}
