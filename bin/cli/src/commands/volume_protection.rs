//! The `shoal volume` commands for replicas and backups.

use std::collections::BTreeSet;
use std::time::Duration;

use http_body_util::BodyExt as _;
use shoal_api_types::v1::operations::{
    BackUpVolume, InspectVolume, ListVolumeBackups, ListVolumes, PromoteReplica, RestoreVolume,
};
use shoal_api_types::v1::{
    PromoteRequest, PromoteResponse, Volume, VolumeBackup, VolumeReplica, VolumeRestore, VolumeRestoreRequest,
};
use shoal_model::units::{format_duration, format_size};
use tokio::time::timeout;

use super::backup_destination::{RESTIC_TIMEOUT, await_upload, configured};
use crate::args::{self, ConvergeArgs, ListArgs, VolumePromote};
use crate::client::{Client, encode};
use crate::error::{CliError, Outcome};
use crate::output::{self, Format};
use crate::progress::{Goal, ProgressOutput, Watch, follow_work, work_text};

/// The name that selects the newest backup.
pub(super) const LATEST: &str = "latest";
/// How long a restore may send no line, and the maximum size of one.
const LINE_TIMEOUT: Duration = Duration::from_secs(60);
const LINE_BYTES_MAX: usize = 1 << 20;
/// The node first checks its replica and fetches the images, for up to ten minutes.
const PROMOTE_TIMEOUT: Duration = Duration::from_secs(660);

/// Returns the number of complete replicas on other nodes, and the age of the newest.
pub(super) fn replicas_text(volume: &Volume) -> String {
    let others = || volume.replicas.iter().filter(|replica| !replica.is_local).map(|replica| &replica.status);
    let complete = others().filter(|status| status.succeeded_at.is_some()).count();
    match others().max_by_key(|status| &status.succeeded_at) {
        Some(newest) => format!("{complete}/{}, {}", volume.wanted_replicas, work_text(newest)),
        None if volume.wanted_replicas > 0 => format!("0/{}", volume.wanted_replicas),
        None => String::new(),
    }
}

pub(super) async fn replicas(client: &Client, volume: Option<&str>, list: ListArgs) -> Outcome {
    let mut volumes: Vec<Volume> = match volume {
        Some(volume) => vec![client.call(InspectVolume { name: volume.to_owned() }).await?],
        None => client.call(ListVolumes {}).await?,
    };
    volumes.retain(|volume| !volume.replicas.is_empty() || !volume.alerts.is_empty());
    let all = volumes.iter().flat_map(|volume| volume.replicas.iter().map(move |replica| (volume, replica)));

    if list.quiet {
        for (_, replica) in all {
            output::print(&replica.node);
        }
    } else if list.format == Format::Json {
        output::print(&output::json(&volumes));
    } else {
        let headings = ["VOLUME", "NODE", "NODE STATE", "ROLE", "UPDATED", "PAUSE", "CONSISTENT"];
        let rows: Vec<_> = all.map(|(volume, replica)| replica_row(volume, replica)).collect();
        output::print(&output::untruncated_table(&headings, &rows));

        let alerts: BTreeSet<_> = volumes.iter().flat_map(|volume| &volume.alerts).collect();
        for alert in alerts {
            print_status!("warning: {alert}");
        }
    }
    Ok(())
}

fn replica_row(volume: &Volume, replica: &VolumeReplica) -> Vec<String> {
    let is_complete = replica.status.succeeded_at.is_some();
    let role = if replica.is_local { "for backups" } else { "standby" };
    let updated = if replica.is_local && !is_complete { String::new() } else { work_text(&replica.status) };
    let pause = if is_complete { format!("{:.0} ms", replica.pause_seconds * 1e3) } else { String::new() };
    let consistent = if is_complete { consistency_text(replica.is_consistent) } else { String::new() };
    vec![
        volume.name.clone(),
        replica.node.clone(),
        replica.node_state.clone(),
        role.into(),
        updated,
        pause,
        consistent,
    ]
}

fn consistency_text(is_consistent: Option<bool>) -> String {
    is_consistent.map_or("unknown", |is_consistent| if is_consistent { "yes" } else { "no" }).to_owned()
}

pub(super) async fn promote(client: &Client, flags: VolumePromote) -> Outcome {
    let request = PromoteRequest { node: flags.node, force: Some(flags.force), dry_run: Some(true) };
    let plan = client.call(PromoteReplica { name: flags.volume.clone(), request: request.clone() }).await?;

    let name = plan.volumes.join(", ");
    print_status!(
        "The replica of volume {name} on node {} was updated {} ({}), and lacks the writes of up to {}.",
        plan.node,
        output::age(&plan.replicated_at, crate::clock::now()),
        plan.replicated_at,
        format_duration(Duration::try_from_secs_f64(plan.lost_seconds).unwrap_or_default())
    );
    print_status!(
        "If the old node still runs, its later writes are lost too. It keeps its data under another name."
    );
    for warning in &plan.warnings {
        print_status!("warning: {warning}");
    }
    if !flags.yes {
        output::confirm("The volume's services will continue from the replica.")?;
    }

    let slow = client.clone().with_timeout(PROMOTE_TIMEOUT);
    let request = PromoteRequest { node: Some(plan.node_id), dry_run: None, ..request };
    let PromoteResponse { volumes, node, services, replaced_copy, replaced_node_id, .. } =
        slow.call(PromoteReplica { name: flags.volume.clone(), request }).await?;
    print_undo(
        "Once the old node is ready, this returns to its data",
        &flags.volume,
        &replaced_copy,
        &replaced_node_id,
    );
    if !flags.converge.detach {
        await_takeover(client, &volumes, &node, &services, &flags.converge).await?;
        output::print(&format!("Volume {name} is now on node {node}."));
    }
    Ok(())
}

/// Prints the command that undoes a takeover. It precedes the wait, which a bad restore can fail.
fn print_undo(introduction: &str, volume: &str, replaced_copy: &str, node_id: &str) {
    let node = if node_id.is_empty() { String::new() } else { format!(" --node {node_id}") };
    if !replaced_copy.is_empty() {
        print_status!("{introduction}: shoal volume restore {volume} {replaced_copy} --replace{node}");
    }
}

/// Waits until a node has replaced the volumes, and their services run again.
async fn await_takeover(
    client: &Client,
    volumes: &[String],
    node: &str,
    services: &[String],
    flags: &ConvergeArgs,
) -> Outcome {
    for name in volumes {
        let status = async || {
            let volume = client.call(InspectVolume { name: name.to_owned() }).await?;
            if volume.takeover.is_none() && !volume.takeover_error.is_empty() {
                return Err(CliError::failed(format!(
                    "failed to replace volume {name}: {}\nIts services restart on their previous data.",
                    volume.takeover_error
                )));
            }

            let is_there = volume.pins.iter().all(|pin| pin.node == node) && volume.message.is_empty();
            if volume.takeover.is_none() && !is_there {
                return Err(CliError::failed(format!(
                    "node {node} has not taken over volume {name}: see `shoal volume ls`"
                )));
            }
            Ok(volume.takeover)
        };
        follow_work(&format!("replacing volume {name} on {node}"), flags, status).await?;
    }

    for name in services {
        let service = client.get(&format!("/services/{}", encode(name))).await?;
        // A job runs at its own times.
        if service["Spec"]["Mode"]["Replicated"].is_object() {
            Watch::new(client, service["ID"].as_str().unwrap_or(name), name, flags)
                .until(Goal::Reached)
                .await?;
        }
    }
    Ok(())
}

pub(super) async fn back_up(client: &Client, name: &str, flags: &ConvergeArgs) -> Outcome {
    client.call(BackUpVolume { name: name.to_owned() }).await?;
    if flags.detach {
        return Ok(());
    }

    let status = async || {
        let volume = client.call(InspectVolume { name: name.to_owned() }).await?;
        match volume.backups.filter(|status| status.is_pending || status.succeeded_at.is_some()) {
            Some(status) if status.is_pending && !volume.message.is_empty() => {
                Err(CliError::failed(volume.message))
            }
            Some(status) => Ok(Some(status)),
            None => Err(CliError::failed(format!("the backup of volume {name} was cancelled"))),
        }
    };
    follow_work(&format!("backing up volume {name}"), flags, status).await?;

    // restic does not upload data again that a damaged repository only claims to have.
    let problem = match await_upload(client, flags).await {
        // For a deployer, the node has checked that with the request.
        Err(error) if error.is_forbidden() => String::new(),
        Err(error) => return Err(error),
        Ok(()) => configured(client).await?.verification.error,
    };
    if !problem.is_empty() {
        return Err(CliError::failed(format!(
            "the new backup may not be restorable, because the last verification has failed: {problem}\n\
             Repair the repository, run `shoal cluster backup destination verify`, and back up again."
        )));
    }
    output::print(&format!("Volume {name} is backed up."));
    for mount in client.call(InspectVolume { name: name.to_owned() }).await?.unprotected_mounts {
        print_status!("warning: {mount}");
    }
    Ok(())
}

pub(super) async fn backups(client: &Client, volume: Option<&str>, list: ListArgs) -> Outcome {
    let client = client.clone().with_timeout(RESTIC_TIMEOUT);
    let backups = client.call(ListVolumeBackups { volume: volume.map(str::to_owned) }).await?;

    if list.quiet {
        for backup in &backups {
            output::print(&format!("{:.8}", backup.id));
        }
    } else if list.format == Format::Json {
        output::print(&output::json(&backups));
    } else {
        let rows: Vec<_> = backups.iter().map(backup_row).collect();
        output::print(&output::untruncated_table(
            &["ID", "VOLUME", "TIME", "AGE", "SIZE", "CONSISTENT"],
            &rows,
        ));
    }
    Ok(())
}

fn backup_row(backup: &VolumeBackup) -> Vec<String> {
    vec![
        format!("{:.8}", backup.id),
        backup.volume.clone(),
        backup.created_at.clone(),
        output::age(&backup.created_at, crate::clock::now()),
        format_size(backup.size as f64),
        consistency_text(backup.is_consistent),
    ]
}

pub(super) fn print_backup(backup: &VolumeBackup) {
    let age = output::age(&backup.created_at, crate::clock::now());
    print_status!(
        "Backup {:.8} of volume {} was taken {age} ({}).",
        backup.id,
        backup.volume,
        backup.created_at
    );
}

/// Returns the request for the dry run of a restore.
pub(super) fn restore_plan_request(flags: &args::VolumeRestore) -> VolumeRestoreRequest {
    VolumeRestoreRequest {
        backup: flags.backup.clone().filter(|it| it != LATEST),
        name: flags.name.clone(),
        node: flags.node.clone(),
        replace: Some(flags.replace),
        force: flags.force.then_some(true),
        dry_run: Some(true),
    }
}

pub(super) async fn restore(client: &Client, flags: args::VolumeRestore) -> Outcome {
    let slow = client.clone().with_timeout(RESTIC_TIMEOUT);
    let request = restore_plan_request(&flags);
    let plan =
        slow.call_for_line(RestoreVolume { name: flags.volume.clone(), request: request.clone() }).await?;

    let source = match plan.backups.first() {
        Some(backup) => {
            print_backup(backup);
            Some(backup.id.clone())
        }
        None if plan.copies.is_empty() => return Err(CliError::failed("the node has selected no backup")),
        None => {
            print_status!("The data comes from {} on node {}.", plan.copies.join(", "), plan.node);
            flags.backup.clone()
        }
    };
    for warning in &plan.warnings {
        print_status!("warning: {warning}");
    }

    if plan.replaces {
        let notice = replacement_notice(&flags.volume, &plan.volumes, &plan.node);
        if flags.yes {
            print_status!("{notice}");
        } else {
            output::confirm(&notice)?;
        }
    }

    // The confirmation does not cover a newer backup, or a volume that has been pinned since.
    let request =
        VolumeRestoreRequest { backup: source, replace: Some(plan.replaces), dry_run: None, ..request };
    let lines = slow.call_for_stream(RestoreVolume { name: flags.volume.clone(), request }).await?;
    let VolumeRestore { volumes, node, services, replaces, replaced_copy, replaced_node_id, .. } =
        Box::pin(follow_restore(RestoreLines::new(lines), &flags.volume, flags.converge.quiet)).await?;
    print_undo("To undo the restore", &flags.volume, &replaced_copy, &replaced_node_id);

    let name = volumes.join(", ");
    if !replaces {
        output::print(&format!("Created volume {name} on node {node}."));
    } else if !flags.converge.detach {
        await_takeover(client, &volumes, &node, &services, &flags.converge).await?;
        output::print(&format!("Restored {name} on node {node}."));
    }
    Ok(())
}

/// Describes a restore of `requested` that replaces all of `volumes`.
fn replacement_notice(requested: &str, volumes: &[String], node: &str) -> String {
    let mut lines =
        vec![format!("It will replace volume {requested} on node {node}, whose tasks then restart.")];

    let others: Vec<_> = volumes.iter().map(String::as_str).filter(|name| *name != requested).collect();
    if !others.is_empty() {
        lines.push(format!("It also replaces what was backed up with it: {}.", others.join(", ")));
    }

    lines.push("Any present data is set aside, so that one command undoes this.".to_owned());
    lines.join("\n")
}

/// The response to a restore.
pub(super) struct RestoreLines {
    body: hyper::body::Incoming,
    buffer: Vec<u8>,
}

impl RestoreLines {
    pub(super) fn new(body: hyper::body::Incoming) -> Self {
        Self { body, buffer: Vec::new() }
    }

    pub(super) async fn next<T: serde::de::DeserializeOwned>(&mut self) -> Outcome<T> {
        let interrupted = || CliError::failed("the connection to the manager was interrupted");
        loop {
            if let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') {
                return serde_json::from_slice(self.buffer.drain(..=end).as_slice())
                    .map_err(|_| interrupted());
            }

            let frame = timeout(LINE_TIMEOUT, self.body.frame()).await.ok().flatten().and_then(Result::ok);
            let frame = frame.filter(|_| self.buffer.len() < LINE_BYTES_MAX).ok_or_else(interrupted)?;
            self.buffer.extend(frame.into_data().unwrap_or_default());
        }
    }
}

/// Shows the progress of a restore, and returns its last line.
async fn follow_restore(mut lines: RestoreLines, volume: &str, is_quiet: bool) -> Outcome<VolumeRestore> {
    // Once the restore has finished, the same command would also replace the writes since then.
    let advice = format!(
        "The restore may continue without this command. `shoal volume inspect {volume}` shows its result, and \
         the set-aside copy that undoes it. To stop it, run `shoal volume cancel {volume}`."
    );

    let mut draw = ProgressOutput::new(is_quiet);
    loop {
        let progress: VolumeRestore = tokio::select! {
            biased;
            _ = tokio::signal::ctrl_c() => Err(CliError::failed("interrupted")),
            line = lines.next() => line,
        }
        .map_err(|error| CliError::NotConverged(format!("{error}\n{advice}")))?;

        if !progress.error.is_empty() {
            return Err(CliError::failed(progress.error));
        }
        if progress.is_finished {
            return Ok(progress);
        }

        let total = progress.backups.iter().map(|backup| backup.size as f64).sum();
        let copied = format_size(progress.copied_bytes as f64);
        draw.print_status(&format!(
            "copying to {} ({copied} of about {})",
            progress.node,
            format_size(total)
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replacement_notice_names_the_volumes_that_were_not_requested() {
        let group = replacement_notice("data", &["logs".into(), "data".into(), "uploads".into()], "h2");
        assert!(group.contains("also replaces what was backed up with it: logs, uploads."), "{group}");

        let single = replacement_notice("data", &["data".into()], "h2");
        assert!(!single.contains("also"), "{single}");
    }
}
