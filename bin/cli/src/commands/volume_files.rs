//! `shoal volume files` and `shoal volume restore --path`.

use std::time::Duration;

use shoal_api_types::v1::operations::{ListVolumeFiles, RestoreVolumePath};
use shoal_api_types::v1::{PathRestore, VolumeFile, VolumeRestoreRequest};
use shoal_model::units::{format_size, format_size_floor};

use super::backup_destination::RESTIC_TIMEOUT;
use super::volume_protection::{RestoreLines, print_backup, restore_plan_request};
use crate::args::{VolumeFiles, VolumeRestore};
use crate::client::Client;
use crate::error::{CliError, Outcome};
use crate::output::{self, Format};
use crate::progress::ProgressOutput;

/// A backup that is one archive has to be downloaded to be listed.
const LIST_TIMEOUT: Duration = Duration::from_secs(12 * 3600);

pub(super) async fn ls(client: &Client, flags: VolumeFiles) -> Outcome {
    let VolumeFiles { volume, backup, path, recursive, list } = flags;
    let slow = client.clone().with_timeout(LIST_TIMEOUT);
    let listed = slow.call(ListVolumeFiles { name: volume, backup, path, recursive }).await?;

    if list.quiet {
        for file in &listed.files {
            output::print(&output::sanitize(&file.path));
        }
    } else if list.format == Format::Json {
        output::print(&output::json(&listed.files));
    } else {
        print_backup(&listed.backup);
        let rows: Vec<_> = listed.files.iter().map(row).collect();
        output::print(&output::untruncated_table(&["MODE", "OWNER", "SIZE", "MODIFIED", "PATH"], &rows));
    }

    if listed.is_truncated {
        return Err(CliError::failed(format!(
            "only the first {} entries are listed: pass --path, or run `restic ls {:.8}`",
            listed.files.len(),
            listed.backup.id
        )));
    }
    Ok(())
}

fn row(file: &VolumeFile) -> Vec<String> {
    let VolumeFile { path, target, mode, user, group, .. } = file;
    let name = match file.kind.as_str() {
        "directory" => format!("{path}/"),
        "symlink" => format!("{path} -> {target}"),
        "hardlink" => format!("{path} (hard link to {target})"),
        _ => path.clone(),
    };
    let size = if file.kind == "file" { format_size_floor(file.size) } else { String::new() };
    vec![format!("{mode:04o}"), format!("{user}:{group}"), size, file.modified_at.clone(), name]
}

pub(super) async fn restore(client: &Client, path: &str, flags: VolumeRestore) -> Outcome {
    let slow = client.clone().with_timeout(RESTIC_TIMEOUT);
    let request = restore_plan_request(&flags);
    let operation =
        |request| RestoreVolumePath { name: flags.volume.clone(), path: Some(path.to_owned()), request };
    let plan = slow.call_for_line(operation(request.clone())).await?;

    print_backup(&plan.backup);
    for warning in &plan.warnings {
        print_status!("warning: {warning}");
    }

    if flags.replace && !flags.yes {
        output::confirm(&format!(
            "It will replace {path} in volume {} on node {}, while its tasks run. The present data is kept in a new volume.",
            plan.volume, plan.node
        ))?;
    }

    // The confirmation does not cover a newer backup.
    let request = VolumeRestoreRequest { backup: Some(plan.backup.id), dry_run: None, ..request };
    let body = slow.call_for_stream(operation(request)).await?;
    let PathRestore { volume, node, replaced_volume, .. } =
        follow(RestoreLines::new(body), flags.converge.quiet).await?;

    output::print(&format!("Restored {path} into volume {volume} on node {node}."));
    if volume != plan.volume {
        output::print(&format!(
            "Volume {} has that path, and is unchanged. To replace it, pass --replace.",
            plan.volume
        ));
    }
    if !replaced_volume.is_empty() {
        output::print(&format!("The replaced data is in volume {replaced_volume}."));
    }
    Ok(())
}

/// Shows the progress of a restore, and returns its last line.
async fn follow(mut lines: RestoreLines, is_quiet: bool) -> Outcome<PathRestore> {
    let mut draw = ProgressOutput::new(is_quiet);
    loop {
        let progress: PathRestore = lines.next().await?;
        if !progress.error.is_empty() {
            return Err(CliError::failed(progress.error));
        }
        if progress.is_finished {
            return Ok(progress);
        }
        draw.print_status(&format!(
            "copying to {} ({})",
            progress.node,
            format_size(progress.copied_bytes as f64)
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_file_is_not_listed_as_empty() {
        let file = VolumeFile {
            path: "token".into(),
            kind: "file".into(),
            target: String::new(),
            size: 4,
            mode: 0o600,
            user: 33,
            group: 0,
            modified_at: "2026-03-01T10:12:40Z".into(),
        };

        assert_eq!(row(&file), ["0600", "33:0", "4 B", "2026-03-01T10:12:40Z", "token"]);
    }
}
