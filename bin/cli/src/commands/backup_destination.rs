//! The `shoal cluster backup destination` commands.

use std::fs::File;
use std::io::Read as _;
use std::path::PathBuf;
use std::time::Duration;

use shoal_api_types::v1::operations::{
    GetBackupDestination, RemoveBackupDestination, SetBackupDestination, TakeOverBackupDestination,
    UploadBackup, VerifyBackups,
};
use shoal_api_types::v1::{BackupDestination, DestinationRequest, WorkStatus};
use shoal_model::units::format_duration;

use super::backup::unreadable;
use crate::args::{ConvergeArgs, DestinationCommand, DestinationCredentials};
use crate::client::Client;
use crate::error::{CliError, Outcome};
use crate::output::{self, Format};
use crate::progress::{follow_work, work_text};

const FILE_BYTES_MAX: u64 = 1 << 20;
/// The limit for a request that makes managers run restic several times.
pub(super) const RESTIC_TIMEOUT: Duration = Duration::from_secs(660);
const WAITING: ConvergeArgs = ConvergeArgs { detach: false, quiet: false, timeout: None };

pub(super) async fn run(client: &Client, subcommand: DestinationCommand) -> Outcome {
    match subcommand {
        DestinationCommand::Set { url, credentials, verify_interval } => {
            let request = DestinationRequest { verify_interval, ..request(url, credentials)? };
            print_status!("Checking the destination...");
            let set =
                client.clone().with_timeout(RESTIC_TIMEOUT).call(SetBackupDestination { request }).await?;
            if set.is_read_only {
                warn_read_only(&set);
                output::print(&format!("Backups can be restored from {}.", set.url));
                return Ok(());
            }
            await_upload(client, &WAITING).await?;
            output::print(&format!(
                "Backups now go to {}, and the cluster is backed up there. To back up a service's volumes, \
                 run `shoal deploy --backup daily`, or add the label shoal.volume.backup=daily.",
                set.url
            ));
        }
        DestinationCommand::Inspect { format } => {
            let destination = client.call(GetBackupDestination {}).await?;
            let text =
                if format == Format::Json { output::json(&destination) } else { describe(&destination) };
            output::print(&text);
        }
        DestinationCommand::Verify { converge } => {
            client.call(VerifyBackups {}).await?;
            if !converge.detach {
                let status = async || Ok(Some(configured(client).await?.verification));
                follow_work("verifying the backups", &converge, status).await?;
                output::print("All backups at the destination are intact.");
            }
        }
        DestinationCommand::Takeover { yes } => take_over(client, yes).await?,
        DestinationCommand::Rm => {
            client.call(RemoveBackupDestination {}).await?;
            output::print("The cluster no longer has a backup destination. No backup was deleted.");
        }
    }
    Ok(())
}

async fn take_over(client: &Client, is_confirmed: bool) -> Outcome {
    let url = client.call(GetBackupDestination {}).await?.url;
    if !is_confirmed && !url.is_empty() {
        output::confirm(&format!(
            "This cluster will write to {url}, and a disaster recovery will then restore its data. Any other \
             cluster stops backing up there. Do not continue in a rehearsal."
        ))?;
    }

    print_status!("Taking over the destination...");
    client.clone().with_timeout(RESTIC_TIMEOUT).call(TakeOverBackupDestination {}).await?;
    await_upload(client, &WAITING).await?;
    output::print(&format!(
        "This cluster now writes to {url}, and is backed up there. `shoal volume ls` shows the backups of \
         its volumes."
    ));
    Ok(())
}

pub(super) fn warn_read_only(destination: &BackupDestination) {
    print_status!(
        "warning: this cluster only reads from the backup destination {}, and stores no backups. Unless this \
         is a rehearsal, run `shoal cluster backup destination takeover`.",
        destination.url
    );
}

pub(super) async fn configured(client: &Client) -> Outcome<BackupDestination> {
    let destination = client.call(GetBackupDestination {}).await?;
    if destination.url.is_empty() {
        Err(CliError::failed("the backup destination was removed"))
    } else {
        Ok(destination)
    }
}

/// Waits until a requested backup of the cluster is at the destination.
pub(super) async fn await_upload(client: &Client, flags: &ConvergeArgs) -> Outcome {
    follow_work("uploading the cluster's backup", flags, async || Ok(Some(configured(client).await?.uploads)))
        .await
}

/// Has the leader upload a new backup of the cluster, if there is a destination.
pub(super) async fn upload(client: &Client) -> Outcome {
    if client.call(GetBackupDestination {}).await?.url.is_empty() {
        return Ok(());
    }
    client.call(UploadBackup {}).await?;
    await_upload(client, &ConvergeArgs { quiet: true, ..WAITING }).await
}

/// Reads the credentials that this kind of destination needs.
pub(super) fn request(url: String, flags: DestinationCredentials) -> Outcome<DestinationRequest> {
    let read = |path: Option<PathBuf>| {
        let Some(path) = path else { return Ok(None) };
        let mut text = String::new();
        let read = File::open(&path).and_then(|file| file.take(FILE_BYTES_MAX).read_to_string(&mut text));
        read.map(|_| Some(text)).map_err(|error| unreadable(&path, &error))
    };

    let is_s3 = url.starts_with("s3:");
    let is_sftp = url.starts_with("sftp:");
    let variable = |name| std::env::var(name).ok().filter(|value| is_s3 && !value.is_empty());
    let request = DestinationRequest {
        access_key_id: flags.access_key_id.or_else(|| variable("AWS_ACCESS_KEY_ID")),
        secret_access_key: read(flags.secret_key_file)?.or_else(|| variable("AWS_SECRET_ACCESS_KEY")),
        region: flags.region.or_else(|| variable("AWS_DEFAULT_REGION")),
        ca: read(flags.ca_file)?,
        ssh_key: read(flags.ssh_key_file)?,
        known_hosts: read(flags.known_hosts_file)?,
        url: Some(url),
        verify_interval: None,
    };

    let missing = if is_s3 && (request.access_key_id.is_none() || request.secret_access_key.is_none()) {
        "--access-key-id and --secret-key-file, or set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
    } else if is_sftp && (request.ssh_key.is_none() || request.known_hosts.is_none()) {
        "--ssh-key-file and --known-hosts-file"
    } else {
        return Ok(request);
    };
    Err(CliError::Usage(format!("missing credentials: pass {missing}")))
}

fn describe(destination: &BackupDestination) -> String {
    if destination.url.is_empty() {
        return "The cluster has no backup destination: run `shoal cluster backup destination set`.".into();
    }

    let text = |status: &WorkStatus| match status.error.as_str() {
        "" => work_text(status),
        error => format!("{}: {error}", work_text(status)),
    };
    let uploads = if destination.is_read_only {
        "none: the destination is read-only until `shoal cluster backup destination takeover`".to_owned()
    } else {
        text(&destination.uploads)
    };
    output::fields(&[
        ("URL", destination.url.clone()),
        ("Cluster backup", uploads),
        ("Retention", text(&destination.retention)),
        ("Verified", text(&destination.verification)),
        ("Verify interval", format_duration(Duration::from_secs(destination.verify_interval_seconds))),
    ])
}
