//! Carries out a change of a stack's variables, and reports its result.

use std::time::Duration;

use shoal_model::Backoff;
use shoal_stack::deploy::change::{Action, Change, ChangeError, Prepared};
use shoal_stack::deploy::record::Record;
use shoal_stack::submission::Submission;
use tokio::time::{Instant, sleep};

use crate::args::ConvergeArgs;
use crate::client::Client;
use crate::commands::plan::render;
use crate::commands::stack::deploy::release;
use crate::error::{CliError, Outcome};
use crate::output;
use crate::progress::{POLL_MAX, time_limit};

/// The number of times that other edits and releases may come first.
const ATTEMPTS_MAX: usize = 20;
const RETRY: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));

pub(super) fn too_old() -> CliError {
    CliError::failed("the cluster stores no variables: upgrade it to Shoal 0.5")
}

/// Applies the change to the newest variables, so that it undoes no other edit.
pub(crate) async fn apply(client: &Client, change: &Change, flags: &ConvergeArgs) -> Outcome {
    let (mut attempt, mut backoff) = (1, RETRY);
    loop {
        match Box::pin(apply_once(client, change, flags)).await {
            Err(error) if error.is_outdated() && attempt < ATTEMPTS_MAX => sleep(backoff.next_delay()).await,
            result => return result,
        }
        attempt += 1;
    }
}

async fn apply_once(client: &Client, change: &Change, flags: &ConvergeArgs) -> Outcome {
    let stack = &change.stack;
    let record = settled_record(client, change, flags).await?;

    let Prepared { action, names, is_first_edit } =
        change.prepare(client, &record).await.map_err(|error| match error {
            ChangeError::Variable(_) | ChangeError::Route(_) => CliError::Usage(error.to_string()),
            ChangeError::Other(error) => error.into(),
        })?;

    match action {
        Action::Nothing => output::print(&format!("{stack} has no pending variables")),
        Action::Store { operation, pending } => {
            client.call(operation).await?;
            let verb = if change.values.values().all(Option::is_none) { "removed" } else { "stored" };
            output::print(&format!("{verb} {names} in {stack}"));

            if let Some(reason) = pending {
                print_status!("The change is pending until the next deployment, because {reason}.");
            }
        }
        Action::Release(submission) => Box::pin(plan_and_release(client, &submission, flags)).await?,
    }

    if is_first_edit {
        print_status!("From now on, the deployments of {stack} ignore .env and other untracked files.");
    }
    Ok(())
}

/// Waits for a release in progress, whose result decides which code has to be rendered.
async fn settled_record(client: &Client, change: &Change, flags: &ConvergeArgs) -> Outcome<Record> {
    let (stack, started) = (&change.stack, Instant::now());
    let mut awaited = None;

    loop {
        let record = Record::fetch(client, stack, stack).await?;
        if record.is_legacy {
            return Err(too_old());
        }
        let Some(release) = record.unfinished_release().filter(|_| !change.is_deferred) else {
            return Ok(record);
        };

        let number = release.number;
        if release.phase == "awaiting_promotion" || time_limit(flags).is_some_and(|it| started.elapsed() > it)
        {
            return Err(CliError::Failed(format!(
                "release {number} of {stack} is in progress: finish or cancel it, or pass --no-deploy\nNothing was changed."
            )));
        }

        if awaited.replace(number) != Some(number) {
            print_status!("Waiting for release {number} of {stack} to end");
        }
        sleep(POLL_MAX).await;
    }
}

async fn plan_and_release(client: &Client, submission: &Submission, flags: &ConvergeArgs) -> Outcome {
    let mut forecast = submission.plan(client).await?.forecast.unwrap_or_default();
    forecast.objects.retain(|object| object.kind != "release");
    if forecast.has_changes {
        output::print_verbatim(&render::render(&forecast, false, render::is_colored()));
    }

    release(client, submission, flags).await
}
