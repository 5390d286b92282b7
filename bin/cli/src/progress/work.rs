//! Follows work that the leader repeats until it succeeds, such as a backup.

use std::time::Duration;

use shoal_api_types::v1::WorkStatus;
use shoal_model::units::format_size;
use tokio::time::{Instant, sleep};

use super::draw::ProgressOutput;
use super::watch::{UNAVAILABLE_TIMEOUT, is_transient};
use crate::args::ConvergeArgs;
use crate::error::{CliError, Outcome};

const POLL: Duration = Duration::from_millis(250);
/// Time in which the leader retries twice, for example after a node has restarted.
const FAILURE_GRACE: Duration = Duration::from_secs(10);

/// Waits until `status` is no longer pending, or keeps failing. `activity`
/// is a phrase such as "backing up data". Ctrl-C and the timeout stop only the wait.
pub(crate) async fn follow_work(
    activity: &str,
    flags: &ConvergeArgs,
    status: impl AsyncFn() -> Outcome<Option<WorkStatus>>,
) -> Outcome {
    let following = async {
        let (mut draw, mut line, mut responded_at) =
            (ProgressOutput::new(flags.quiet), String::new(), Instant::now());
        let mut failed_at = None;
        loop {
            match status().await {
                Err(CliError::Client(error))
                    if is_transient(&error) && responded_at.elapsed() < UNAVAILABLE_TIMEOUT => {}
                Err(error) => return Err(error),
                Ok(None | Some(WorkStatus { is_pending: false, .. })) => return Ok(()),
                Ok(Some(WorkStatus { error, copied_bytes: 0, .. }))
                    if !error.is_empty()
                        && failed_at.get_or_insert_with(Instant::now).elapsed() > FAILURE_GRACE =>
                {
                    return Err(CliError::failed(format!("{error}\nThe cluster keeps trying.")));
                }
                Ok(Some(WorkStatus { copied_bytes, waiting_for, .. })) => {
                    responded_at = Instant::now();
                    let next = match copied_bytes {
                        _ if !waiting_for.is_empty() => format!("{activity} (waiting for {waiting_for})"),
                        0 => activity.to_owned(),
                        bytes => format!("{activity} ({})", format_size(bytes as f64)),
                    };
                    if std::mem::replace(&mut line, next) != line {
                        draw.print_status(&line);
                    }
                }
            }
            sleep(POLL).await;
        }
    };
    let stopped =
        |why: &str| Err(CliError::NotConverged(format!("{why}. The cluster continues {activity}.")));
    let timeout = flags.timeout.and_then(|nanos| u64::try_from(nanos).ok()).filter(|nanos| *nanos > 0);
    tokio::select! {
        biased;
        _ = tokio::signal::ctrl_c() => stopped("stopped watching"),
        result = following => result,
        () = sleep(timeout.map_or(Duration::MAX, Duration::from_nanos)) => stopped("timed out"),
    }
}

/// Summarizes work for a table: the age of its result, and any progress or failure.
pub(crate) fn work_text(status: &WorkStatus) -> String {
    let age = status.succeeded_at.as_ref().map(|at| crate::output::age(at, crate::clock::now()));
    let state = match status {
        WorkStatus { waiting_for, .. } if !waiting_for.is_empty() => {
            Some(format!("waiting for {waiting_for}"))
        }
        WorkStatus { copied_bytes: bytes @ 1.., .. } => {
            Some(format!("copied {}", format_size(*bytes as f64)))
        }
        WorkStatus { error, .. } if !error.is_empty() => Some("failing".to_owned()),
        WorkStatus { is_pending, .. } => is_pending.then(|| "pending".to_owned()),
    };
    match (age, state) {
        (Some(age), Some(state)) => format!("{age} ({state})"),
        (age, state) => age.or(state).unwrap_or_else(|| "never".to_owned()),
    }
}
