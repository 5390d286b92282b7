//! Starts volume moves and follows their progress.

use std::time::Duration;

use shoal_api_types::v1::operations::{CancelVolumeMoves, ListVolumeMoves, MoveVolumes};
use shoal_api_types::v1::{MoveRequest, MoveResponse, VolumeMove};
use shoal_model::units::format_size;
use time::OffsetDateTime;
use tokio::time::{Instant, sleep};

use crate::args::{ConvergeArgs, ListArgs};
use crate::client::Client;
use crate::error::{CliError, Outcome};
use crate::output::{self, Format, counted};
use crate::progress::{ProgressOutput, UNAVAILABLE_TIMEOUT, is_transient};

const POLL: Duration = Duration::from_millis(250);
/// Time to wait for a node to clean up once the outcome of a move is certain.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(15);
/// Time to wait for the tasks to start on the target, which may have to pull their images.
const START_TIMEOUT: Duration = Duration::from_secs(300);

/// Starts the moves and, unless detached, waits for all of them. Fails if any of them fails.
pub(super) async fn run(client: &Client, request: &MoveRequest, flags: &ConvergeArgs) -> Outcome {
    let MoveResponse { moves, warnings } = client.call(MoveVolumes { request: request.clone() }).await?;
    warnings.iter().for_each(|warning| print_status!("warning: {warning}"));
    if flags.detach {
        moves.iter().for_each(|moving| output::print(&moving.id));
        return Ok(());
    }
    let follow_all = async {
        let mut failures = Vec::new();
        for moving in &moves {
            let last = follow(client, moving, flags.quiet).await?;
            match outcome(&last) {
                Ok(text) => output::print(&text),
                Err(text) => failures.push(text),
            }
        }
        if failures.is_empty() { Ok(()) } else { Err(CliError::Failed(failures.join("\n"))) }
    };
    let stopped = |why: &str| {
        let hint = "The move continues: see `shoal volume moves`, or run `shoal volume cancel`.";
        Err(CliError::NotConverged(format!("{why}. {hint}")))
    };
    let timeout = flags.timeout.and_then(|nanos| u64::try_from(nanos).ok()).filter(|nanos| *nanos > 0);
    tokio::select! {
        biased;
        _ = tokio::signal::ctrl_c() => stopped("stopped watching"),
        result = follow_all => result,
        () = sleep(timeout.map_or(Duration::MAX, Duration::from_nanos)) => stopped("timed out"),
    }
}

/// Returns the last state of a move.
async fn follow(client: &Client, started: &VolumeMove, is_quiet: bool) -> Outcome<VolumeMove> {
    let (mut draw, name) = (ProgressOutput::new(is_quiet), started.volumes.join(", "));
    let (mut state, mut line) = (String::new(), String::new());
    let (mut changed_at, mut responded_at) = (Instant::now(), Instant::now());
    loop {
        let moves = match client.call(ListVolumeMoves {}).await {
            Err(CliError::Client(error))
                if is_transient(&error) && responded_at.elapsed() < UNAVAILABLE_TIMEOUT =>
            {
                sleep(POLL).await;
                continue;
            }
            moves => moves?,
        };
        responded_at = Instant::now();
        let moving = moves.into_iter().find(|it| it.id == started.id);
        let moving =
            moving.ok_or_else(|| CliError::failed(format!("the move of {name} is no longer recorded")))?;
        if moving.state != state {
            (state, changed_at) = (moving.state.clone(), Instant::now());
        }
        match state.as_str() {
            "completed" | "failed" => return Ok(moving),
            "retiring" | "aborting" if changed_at.elapsed() > CLEANUP_TIMEOUT => return Ok(moving),
            "starting" if changed_at.elapsed() > START_TIMEOUT => {
                return Err(CliError::GaveUp(format!(
                    "volume {name} is on node {}, but its tasks have not started: see `shoal service ps`",
                    moving.target
                )));
            }
            _ => {}
        }
        if line != progress(&moving) {
            line = progress(&moving);
            draw.print_status(&format!("{name}: {line}"));
        }
        sleep(POLL).await;
    }
}

fn progress(VolumeMove { state, source, target, copied_bytes, message, .. }: &VolumeMove) -> String {
    match state.as_str() {
        "queued" => "waiting for an earlier move".to_owned(),
        "copying" => format!("copying from {source} to {target} ({})", format_size(*copied_bytes as f64)),
        "paused" => format!("{message}; `shoal volume cancel` ends the move"),
        "syncing" => "stopping the tasks, copying the last changes and verifying".to_owned(),
        "starting" => format!("starting the tasks on {target}"),
        "retiring" => format!("renaming the old copy on {source}"),
        "aborting" => format!("removing the partial copy on {target}"),
        other => other.to_owned(),
    }
}

fn outcome(moving: &VolumeMove) -> Result<String, String> {
    let VolumeMove { source, target, message, .. } = moving;
    let name = moving.volumes.join(", ");
    let remark = match moving.state.as_str() {
        "completed" if message.is_empty() => {
            format!("Node {source} keeps the old data as {}.", moving.retired_volumes.join(", "))
        }
        "completed" => format!("Warning: {message}"),
        "retiring" => format!("Node {source} has not renamed its outdated copy yet."),
        _ => return Err(format!("failed to move volume {name}, which stays on node {source}: {message}")),
    };
    Ok(format!("Volume {name} was moved to node {target}. {remark}"))
}

pub(super) async fn cancel(client: &Client, name: &str, force: bool) -> Outcome {
    let response = client.call(CancelVolumeMoves { name: name.to_owned(), force }).await?;
    let what = match response.is_restore_cancelled {
        true => "the restore".to_owned(),
        false => counted(response.moves_cancelled, "move"),
    };
    output::print(&format!("Cancelled {what}."));
    Ok(())
}

pub(super) async fn ls(client: &Client, list: ListArgs) -> Outcome {
    let moves = client.call(ListVolumeMoves {}).await?;
    let row = |it: &VolumeMove| {
        let (copied, age) = (it.copied_bytes as f64, output::age(&it.created_at, OffsetDateTime::now_utc()));
        let [source, target, state, message] =
            [&it.source, &it.target, &it.state, &it.message].map(String::clone);
        vec![it.volumes.join(", "), source, target, state, format_size(copied), age, message]
    };
    if list.quiet {
        moves.iter().for_each(|moving| output::print(&moving.id));
    } else if list.format == Format::Json {
        output::print(&output::json(&moves));
    } else {
        let headings = ["VOLUMES", "FROM", "TO", "STATE", "COPIED", "STARTED", "MESSAGE"];
        output::print(&output::untruncated_table(&headings, &moves.iter().map(row).collect::<Vec<_>>()));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn move_succeeds_only_once_its_tasks_run_on_target() {
        let succeeds =
            |state: &str| outcome(&VolumeMove { state: state.into(), ..VolumeMove::default() }).is_ok();
        assert_eq!(["completed", "retiring", "aborting", "failed"].map(succeeds), [true, true, false, false]);
    }
}
