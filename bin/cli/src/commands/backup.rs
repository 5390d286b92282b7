//! The `shoal cluster backup` commands.

use std::fs::File;
use std::io::{self, Read, Write as _};
use std::path::Path;
use std::time::Duration;

use http_body_util::BodyExt as _;
use shoal_api_types::v1::operations::{
    CreateBackup, DownloadBackup, DownloadOffsiteBackup, FollowRestore, GetBackupKey, GetRestoreStatus,
    ListBackups, RestoreBackup, ResumeAfterRestore, VerifyBackup,
};
use shoal_api_types::v1::{
    Backup, BackupContents, BackupKeyRequest, BackupList, RestoreStatus, ResumeRequest, Unrecovered,
};
use shoal_model::units::format_size;
use tokio::time::{Instant, sleep, timeout};

use super::backup_destination;
use crate::args::{BackupCommand, BackupFile, ListArgs};
use crate::client::Client;
use crate::connection::RequestBody;
use crate::draft::{Draft, PRIVATE};
use crate::error::{CliError, Outcome};
use crate::output::{self, Format};

const KEY_BYTES_MAX: u64 = 1024;
/// How long a download may receive no data.
const DOWNLOAD_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the commands wait for a recovery.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long `restore` and `resume` wait for the services to start.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(20);
const NOT_RESTORED: &str = "Secrets, configs, keys and settings are as in the backup, and all sessions \
    end. Users, tokens and nodes that were removed after it are removed again only if a remaining node \
    knows of that.";
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) async fn run(client: &Client, subcommand: BackupCommand) -> Outcome {
    match subcommand {
        BackupCommand::Key { rotate } => {
            let request = BackupKeyRequest { rotate: Some(rotate) };
            let response = client.call(GetBackupKey { request }).await?;
            output::print(&response.key);
            if response.created {
                print_status!("Store this key outside the cluster. No backup can be restored without it.");
            }
        }
        BackupCommand::Create { output } => {
            let backup = client.call(CreateBackup {}).await?;
            if let Some(path) = output {
                download(client, &backup.name, &path).await?;
            }
            output::print(&backup.name);
            if let Err(error) = backup_destination::upload(client).await {
                print_status!("warning: the backup is not at the destination: {error}");
            }
        }
        BackupCommand::Destination(subcommand) => backup_destination::run(client, subcommand).await?,
        BackupCommand::Download {
            name: id,
            output,
            from: Some(url),
            key_file: Some(key_file),
            credentials,
        } => {
            let request = backup_destination::request(url, credentials)?;
            let key = key_in(&key_file)?;
            let client = client.clone().with_timeout(backup_destination::RESTIC_TIMEOUT);
            let which = if id.is_some() { "requested" } else { "newest" };
            save(client.call_for_stream(DownloadOffsiteBackup { id, key, request }).await?, &output).await?;
            output::print(&format!("Downloaded the {which} backup of the cluster to {}.", output.display()));
        }
        BackupCommand::Ls { list } => ls(&client.call(ListBackups {}).await?, &list),
        BackupCommand::Download { name, output, .. } => {
            let name = match name {
                Some(name) => Some(name),
                None => client.call(ListBackups {}).await?.backups.into_iter().next().map(|it| it.name),
            };
            let name = name.ok_or_else(|| {
                CliError::failed("this manager has no backups: run `shoal cluster backup create`")
            })?;
            download(client, &name, &output).await?;
            output::print(&name);
        }
        BackupCommand::Verify { backup } => {
            let contents = verify(client, &backup).await?;
            output::print(&format!("The backup is intact: {}.", describe(&contents)));
        }
        BackupCommand::Restore { backup, trial: true, .. } => {
            output::print(&trial_text(&verify(client, &backup).await?));
        }
        BackupCommand::Restore { backup, advertise_addr, detach, .. } => {
            restore(client, &backup, advertise_addr.as_deref(), detach).await?;
        }
        BackupCommand::Follow => {
            client.call(FollowRestore {}).await?;
            output::print("This node now follows the restored cluster.");
        }
        BackupCommand::Status { format, wait } => {
            let mut status = client.call(GetRestoreStatus {}).await?;
            if wait && !is_complete(&status) {
                // Some of these need a command, which the user can run in the meantime.
                let waiting = [&status.awaited_nodes, &status.held_services, &status.waiting_services];
                for Unrecovered { name, reason, .. } in waiting.into_iter().flatten() {
                    print_status!("Waiting for {name}: {reason}");
                }
                status = wait_for(client, RECOVERY_TIMEOUT, is_complete).await?;
            }
            output::print(&if format == Format::Json { output::json(&status) } else { status_text(&status) });
            if wait && !is_complete(&status) {
                return Err(CliError::NotConverged("timed out waiting for the cluster to recover".into()));
            }
        }
        BackupCommand::Resume { services, node } => resume(client, services, node).await?,
    }
    Ok(())
}

async fn restore(
    client: &Client,
    backup: &BackupFile,
    advertise_addr: Option<&str>,
    detach: bool,
) -> Outcome {
    let key = key_in(&backup.key_file)?;
    let advertise = advertise_addr.map(str::to_owned);
    let contents = client.call_with_upload(RestoreBackup { key, advertise }, open(backup)?).await?;

    output::print(&format!("This node is now the manager of {}.", describe(&contents)));
    print_status!("The join tokens have changed. {NOT_RESTORED}");
    if contents.autolock {
        print_status!("The unlock key is the one in the backup: run `shoal cluster unlock-key` now.");
    }
    if let Ok(destination) = backup_destination::configured(client).await {
        backup_destination::warn_read_only(&destination);
    }
    if detach {
        return Ok(());
    }
    print_status!("Waiting for the nodes and services...");
    if wait_for(client, RECOVERY_TIMEOUT, |status| !status.in_progress).await?.in_progress {
        return Err(CliError::NotConverged(
            "timed out waiting for the nodes: run `shoal cluster backup status`".into(),
        ));
    }
    // The user has to bring those managers back, and the services may depend on them.
    let status =
        wait_for(client, SETTLE_TIMEOUT, |it| is_complete(it) || !it.missing_managers.is_empty()).await?;
    output::print(&status_text(&status));
    if !status.missing_managers.is_empty() {
        let (swarm, info) = (client.get("/swarm").await?, client.get("/info").await?);
        let addr = info["Swarm"]["RemoteManagers"][0]["Addr"].as_str().unwrap_or_default();
        let token = swarm["JoinTokens"]["Manager"].as_str().unwrap_or_default();
        output::print(&format!(
            "\nNext, run this command on each of these managers that has lost its data directory: {}\n\n    \
             shoal cluster join --token {token} {addr}",
            status.missing_managers.join(", ")
        ));
    }
    Ok(())
}

async fn resume(client: &Client, services: Vec<String>, nodes: Vec<String>) -> Outcome {
    let mut released = client.call(GetRestoreStatus {}).await?.held_services;
    released.retain(|held| services.contains(&held.name) || services.contains(&held.id));
    let request = ResumeRequest { services: Some(services), nodes: Some(nodes) };
    client.call(ResumeAfterRestore { request }).await?;
    output::print(&status_text(
        &wait_for(client, SETTLE_TIMEOUT, |it| it.waiting_services.is_empty()).await?,
    ));
    // Resuming does not remove the cause. For example, new tasks cannot start while a secret is missing.
    for Unrecovered { name, reason, .. } in released {
        print_status!("warning: resumed {name}, although {reason}");
    }
    Ok(())
}

fn ls(status: &BackupList, list: &ListArgs) {
    if !status.has_key {
        print_status!("warning: no backups are taken until you run `shoal cluster backup key`");
    }
    if let Some(error) = &status.last_error {
        print_status!("warning: the last backup failed: {error}");
    }
    if list.quiet {
        return status.backups.iter().for_each(|backup| output::print(&backup.name));
    }
    if list.format == Format::Json {
        return output::print(&output::json(status));
    }
    let row = |backup: &Backup| {
        let age = output::age(&backup.created_at, crate::clock::now());
        vec![backup.name.clone(), age, format_size(backup.size as f64)]
    };
    let rows: Vec<_> = status.backups.iter().map(row).collect();
    output::print(&output::untruncated_table(&["NAME", "CREATED", "SIZE"], &rows));
}

async fn download(client: &Client, name: &str, path: &Path) -> Outcome {
    save(client.call_for_stream(DownloadBackup { name: name.to_owned() }).await?, path).await
}

async fn save(content: impl RequestBody + Unpin, path: &Path) -> Outcome {
    write_new(path, content).await.map_err(|error| {
        CliError::failed(format!("failed to download the backup to {}: {error}", path.display()))
    })
}

/// Creates a private file. It does not replace an earlier backup, and gets its name only once it is
/// complete, because the process may be killed.
async fn write_new(path: &Path, mut content: impl RequestBody + Unpin) -> io::Result<()> {
    let check_absent = || match path.symlink_metadata() {
        Ok(_) => Err(io::Error::new(io::ErrorKind::AlreadyExists, "the file exists")),
        Err(_) => Ok(()),
    };
    check_absent()?;

    let mut draft = Draft::create(path, PRIVATE)?;
    while let Some(frame) = timeout(DOWNLOAD_IDLE_TIMEOUT, content.frame()).await? {
        if let Some(data) = frame.map_err(|error| io::Error::other(error.to_string()))?.data_ref() {
            draft.file().write_all(data)?;
        }
    }

    // The flush can take long, so it precedes the second check.
    draft.file().sync_all()?;
    check_absent()?;
    draft.persist()
}

async fn verify(client: &Client, backup: &BackupFile) -> Outcome<BackupContents> {
    let key = key_in(&backup.key_file)?;
    client.call_with_upload(VerifyBackup { key }, open(backup)?).await
}

fn open(backup: &BackupFile) -> Outcome<Box<dyn Read + Send>> {
    Ok(Box::new(File::open(&backup.file).map_err(|error| unreadable(&backup.file, &error))?))
}

pub(super) fn unreadable(path: &Path, error: &io::Error) -> CliError {
    CliError::failed(format!("failed to read {}: {error}", path.display()))
}

fn key_in(path: &Path) -> Outcome<String> {
    read_key(path).map_err(|error| unreadable(path, &error))
}

fn read_key(path: &Path) -> io::Result<String> {
    let source: Box<dyn Read> =
        if path == Path::new("-") { Box::new(io::stdin()) } else { Box::new(File::open(path)?) };
    let mut bytes = Vec::new();
    source.take(KEY_BYTES_MAX).read_to_end(&mut bytes)?;
    if bytes.trim_ascii().iter().all(u8::is_ascii_graphic) {
        return Ok(String::from_utf8_lossy(bytes.trim_ascii()).into_owned());
    }
    Err(io::Error::other("expected one line with the output of `shoal cluster backup key`"))
}

/// Returns the first status that `is_final` accepts, or the last one within `limit`.
async fn wait_for(
    client: &Client,
    limit: Duration,
    is_final: impl Fn(&RestoreStatus) -> bool,
) -> Outcome<RestoreStatus> {
    let deadline = Instant::now() + limit;
    loop {
        let status = client.call(GetRestoreStatus {}).await?;
        if is_final(&status) || Instant::now() >= deadline {
            return Ok(status);
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn is_complete(status: &RestoreStatus) -> bool {
    let waiting = [&status.awaited_nodes, &status.held_services, &status.waiting_services];
    !status.in_progress && waiting.iter().all(|objects| objects.is_empty())
}

fn dropped_text(dropped: &[String]) -> Option<String> {
    (!dropped.is_empty()).then(|| format!("Dropped:\n  {}", dropped.join("\n  ")))
}

fn trial_text(contents: &BackupContents) -> String {
    let rows: Vec<_> = contents
        .objects
        .iter()
        .map(|it| vec![it.kind.clone(), it.name.clone(), it.details.clone()])
        .collect();
    let table = output::untruncated_table(&["KIND", "NAME", "DETAILS"], &rows).trim_end().to_owned();
    let result = format!("A restore would bring back {}. Nothing was changed.", describe(contents));
    [table]
        .into_iter()
        .chain(dropped_text(&contents.dropped))
        .chain([result])
        .collect::<Vec<_>>()
        .join("\n\n")
}

fn describe(contents: &BackupContents) -> String {
    format!(
        "cluster {} as of {}, with {} and {}",
        contents.cluster_id,
        contents.created_at,
        output::counted(contents.nodes, "node"),
        output::counted(contents.services, "service")
    )
}

fn status_text(status: &RestoreStatus) -> String {
    if status.restored_at.is_none() {
        return "This cluster has not been restored from a backup.".into();
    }
    let section = |kind: &str, objects: &[Unrecovered], advice: &str| {
        let row = |it: &Unrecovered| vec![it.id.clone(), it.name.clone(), it.reason.clone()];
        let rows: Vec<_> = objects.iter().map(row).collect();
        let table = output::untruncated_table(&["ID", kind, "REASON"], &rows);
        let advice = advice.replace("SERVICE", &objects.first()?.name);
        Some(format!("{}\n{advice}", table.trim_end()))
    };
    let nodes = section(
        "AWAITED NODE",
        &status.awaited_nodes,
        "Their containers are left alone. Start them or join them again, or remove lost ones with \
         `shoal node rm`.",
    );
    let services = section(
        "HELD SERVICE",
        &status.held_services,
        "Their tasks are neither started nor stopped. Most are released when their nodes return or their \
         secrets exist again. Otherwise, run `shoal cluster backup resume SERVICE`.",
    );
    let waiting =
        section("WAITING SERVICE", &status.waiting_services, "`shoal service ps SERVICE` shows their tasks.");
    let result = match is_complete(status) {
        true => "All nodes and services have recovered.",
        false => "The recovery is not complete. `shoal cluster backup status --wait` waits for it.",
    };
    let warnings = status.warnings.iter().map(|warning| format!("warning: {warning}"));
    let sections = [dropped_text(&status.dropped), nodes, services, waiting].into_iter().flatten();
    sections.chain(warnings).chain([result.to_owned()]).collect::<Vec<_>>().join("\n\n")
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[tokio::test]
    async fn download_never_replaces_a_file() {
        let dir = tempfile::tempdir().unwrap();
        let (path, body) = (dir.path().join("backup"), http_body_util::Full::<Bytes>::from);
        write_new(&path, body("first")).await.unwrap();
        assert_eq!(write_new(&path, body("second")).await.unwrap_err().kind(), io::ErrorKind::AlreadyExists);
        assert_eq!(std::fs::read(&path).unwrap(), b"first");
    }

    #[tokio::test]
    async fn interrupted_download_leaves_no_file() {
        let dir = tempfile::tempdir().unwrap();
        let frames = [Ok(hyper::body::Frame::data(Bytes::from("start"))), Err(io::Error::other("reset"))];
        let body = http_body_util::StreamBody::new(futures_util::stream::iter(frames));
        assert!(write_new(&dir.path().join("backup"), body).await.is_err());
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[tokio::test]
    async fn unfinished_download_does_not_have_the_final_name() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("backup");
        let frames = futures_util::stream::pending::<io::Result<hyper::body::Frame<Bytes>>>();
        let mut download = Box::pin(write_new(&path, http_body_util::StreamBody::new(frames)));
        assert!(timeout(Duration::ZERO, &mut download).await.is_err());
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
        assert!(!path.exists());
    }

    #[test]
    fn restore_status_lists_held_services_with_the_remedy() {
        let mut status = RestoreStatus { restored_at: Some(String::new()), ..RestoreStatus::default() };
        assert_eq!(status_text(&status), "All nodes and services have recovered.");
        status.held_services.push(Unrecovered {
            id: "1".into(),
            name: "db".into(),
            reason: "not found".into(),
        });
        let text = status_text(&status);
        assert!(
            text.contains("not found") && text.contains("resume db`") && !text.contains("NODE"),
            "{text}"
        );
    }
}
