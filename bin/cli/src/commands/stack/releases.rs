//! Submits, rolls back and cancels the releases of a stack.

use shoal_api_types::v1::operations::{CancelRelease, ListReleases, RollBackStack};
use shoal_api_types::v1::{Operation, ReleaseAccepted, RollbackRequest};

use crate::args::{ConvergeArgs, StackRollback};
use crate::client::Client;
use crate::error::{CliError, Outcome};
use crate::output;
use crate::progress::{ProgressDisplay, ReleaseWatch, call_with_retries, is_transient};

pub(super) async fn rollback(client: &Client, target: StackRollback, flags: &ConvergeArgs) -> Outcome {
    let StackRollback { stack, to } = target;
    // Fails at once on a wrong host, where the submission would be retried.
    client.call(ListReleases { name: stack.clone() }).await?;

    let request = RollbackRequest { request_id: Some(rand::random()), to, ..RollbackRequest::default() };
    let accepted = submit(client, &stack, &RollBackStack { name: stack.clone(), request }).await?;
    follow(client, accepted, flags).await
}

pub(super) async fn cancel(client: &Client, stack: &str, flags: &ConvergeArgs) -> Outcome {
    let number = client.call(CancelRelease { name: stack.to_owned() }).await?.number;
    output::print(&format!("canceling release {number} of {stack}"));
    ReleaseWatch::new(client, stack, number, flags).until_canceled().await
}

/// Sends an operation that creates a release. Its request ID makes it safe to retry.
pub(super) async fn submit<O>(client: &Client, stack: &str, operation: &O) -> Outcome<ReleaseAccepted>
where
    O: Operation<Upload = (), Response = ReleaseAccepted> + Clone,
{
    match call_with_retries(client, operation, &ProgressDisplay::new(false)).await {
        Err(CliError::Client(error)) if is_transient(&error) && !client.is_planning() => {
            Err(CliError::Temporary(format!(
                "{error}\nThe release may have been accepted: run `shoal stack history {stack}` to check."
            )))
        }
        response => response,
    }
}

/// Reports an accepted release and, unless detached, waits for its result.
pub(super) async fn follow(client: &Client, accepted: ReleaseAccepted, flags: &ConvergeArgs) -> Outcome {
    for warning in shoal_stack::api::warnings(&serde_json::json!({"Warnings": accepted.warnings})) {
        client.warn_once(&warning);
    }
    for object in &accepted.created {
        output::print(&format!("created {object}"));
    }

    let release = &accepted.release;
    let (stack, number) = (&release.stack, release.number);
    if accepted.is_unchanged {
        for step in release.steps.iter().filter(|step| matches!(step.kind.as_str(), "service" | "job")) {
            output::print(&format!("unchanged service {}", step.service));
        }
        output::print(&format!("{stack} is up to date at release {number}"));
        return Ok(());
    }

    let origin = release.rollback_to.map(|to| format!(", a rollback to release {to}")).unwrap_or_default();
    output::print(&format!("accepted release {number} of {stack}{origin}"));
    ReleaseWatch::new(client, stack, number, flags).until_deployed().await
}
