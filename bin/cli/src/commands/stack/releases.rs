//! Submits, rolls back and cancels the releases of a stack.

use shoal_api_types::v1::operations::{CancelRelease, InspectRollback, ListReleases, RollBackStack};
use shoal_api_types::v1::{Operation, Release, ReleaseAccepted, RollbackRequest, RollbackTarget};
use shoal_model::variables;
use shoal_stack::deploy::record::Record;
use shoal_stack::deploy::replay::{Replay, Replayed};
use shoal_stack::deploy::variables::Choice;
use shoal_stack::submission::Accepted;
use shoal_stack::submission::{Options, Submission};

use super::choice::Question;
use super::code::{self, Code};
use crate::args::{ConvergeArgs, StackRollback};
use crate::client::Client;
use crate::error::{CliError, Outcome};
use crate::output;
use crate::progress::{ProgressDisplay, ReleaseWatch, call_with_retries, is_transient};

pub(super) async fn rollback(client: &Client, target: StackRollback, flags: &ConvergeArgs) -> Outcome {
    let StackRollback { stack, to, variables, conflicts, leave_data } = target;
    // Fails at once on a wrong host, where the submission would be retried.
    let releases = client.call(ListReleases { name: stack.clone() }).await?;

    let inspect = InspectRollback { name: stack.clone(), to: to.map(|number| number.to_string()) };
    let target = match call_with_retries(client, &inspect, &ProgressDisplay::new(false)).await {
        // Version 0.4 stores no variables.
        Err(CliError::Client(error)) if error.is_not_found() => RollbackTarget::default(),
        target => target?,
    };

    // Version 0.4 rejects this field.
    let person = (target.to > 0).then(code::current_person);
    let leave_data = Some(leave_data).filter(|names| !names.is_empty());
    let request_id = Some(rand::random());
    let mut request = RollbackRequest { request_id, to, variables: None, conflicts, leave_data, person };
    if !target.variables.is_empty() {
        let findings =
            [format!("Release {} has other values of {}.", target.to, target.variables.join(", "))];
        let question = Question {
            findings: &findings,
            keep: "run the earlier code with the current values",
            replace: "return to the earlier values, which may include retired passwords",
        };
        let choice = question.answer(variables)?;

        if client.call(inspect).await? != target {
            return Err(CliError::Failed(format!(
                "{stack} was changed in the meantime: run the command again"
            )));
        }

        let earlier = releases.iter().find(|release| release.number == target.to);
        if let Some(earlier) = earlier.filter(|_| choice == Choice::Keep && target.has_input) {
            return Box::pin(roll_back_code(client, earlier, request, flags)).await;
        }
        request =
            RollbackRequest { to: Some(target.to), variables: Some(choice.as_str().to_owned()), ..request };
    }

    let accepted = submit(client, &stack, &RollBackStack { name: stack.clone(), request }).await?;
    follow(client, accepted, flags).await
}

/// Renders an earlier release with the stack's current variables, and submits that as a rollback.
async fn roll_back_code(
    client: &Client,
    earlier: &Release,
    request: RollbackRequest,
    flags: &ConvergeArgs,
) -> Outcome {
    let Release { stack, number, project: settings, .. } = earlier;
    let record = Record::fetch(client, stack, stack).await?;

    let open =
        async |number: u32| Replay::open(client, stack, number, settings.clone().unwrap_or_default()).await;
    let mut replay = open(*number)
        .await?
        .ok_or_else(|| CliError::Failed(format!("release {number} is no longer retained")))?;

    let live = open(record.stack.live_release.as_ref().map_or(*number, |it| it.number)).await?;
    let lacking = replay.lacking(&record.variables, &live.map(|it| it.usage).unwrap_or_default());
    if !lacking.is_empty() {
        return Err(CliError::Failed(format!(
            "failed to keep {}: release {number} needs a value, and the stack stores none. Run `shoal env set -p \
             {stack} --no-deploy`, or pass --variables replace\nNothing was changed.",
            variables::names(&lacking).join(", ")
        )));
    }

    let built = replay.render(&record.variables)?.held;
    replay.ignores_builds = true;
    let Replayed { project, input, held, .. } = replay.render(&record.variables)?;

    if !held.is_empty() {
        return Err(CliError::Failed(format!(
            "failed to keep {}: release {number} has other files with that value. Check out its commit and run \
             `shoal deploy --allow-outdated`, or pass --variables replace\nNothing was changed.",
            variables::names(&held).join(", ")
        )));
    }
    if !built.is_empty() {
        let names = variables::names(&built).join(", ");
        print_status!(
            "warning: the images of release {number} were built with the earlier values of {names}"
        );
    }

    let options = Options {
        variables: Some(record.replacement(&record.variables)),
        input: Some(input),
        rollback_to: Some(*number),
        conflicts: request.conflicts,
        accepted: Accepted { left_data: request.leave_data.unwrap_or_default(), client_errors: false },
        code: Some(Code::of_release(earlier).details),
        settings: settings.clone(),
        ..Options::default()
    };
    let submission = Submission::prepare(client, stack, project, options).await?;

    follow(client, submit(client, stack, submission.operation()).await?, flags).await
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
        if !accepted.outages.is_empty() {
            let outages = accepted.outages.join("\n");
            return Err(CliError::Failed(format!(
                "{stack} already runs release {number}, but does not work:\n{outages}"
            )));
        }

        output::print(&format!("{stack} is up to date at release {number}"));
        return Ok(());
    }

    let origin = release.rollback_to.map(|to| format!(", a rollback to release {to}")).unwrap_or_default();
    output::print(&format!("accepted release {number} of {stack}{origin}"));
    ReleaseWatch::new(client, stack, number, flags).until_deployed().await
}
