//! The `shoal source add` command.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_api_types::v1::GitSource;
use shoal_api_types::v1::operations::{
    InspectRemote, InspectSource, ListPreviews, ListSources, PutSource, RemoveSource, Whoami,
};
use shoal_model::preview::tenant_name;
use shoal_stack::objects::check_name;
use tokio::time::sleep;

use super::request::{self, Requests};
use super::show::webhook_url;
use crate::args::{ConvergeArgs, SourceAdd};
use crate::client::Client;
use crate::commands::cluster::image;
use crate::commands::deploy::build_node::pruning_notice;
use crate::commands::env;
use crate::commands::{remote, tenant};
use crate::error::{CliError, Outcome};
use crate::objects::get_tasks;
use crate::output;
use crate::progress::{POLL_MAX, ProgressDisplay, ReleaseWatch, call_with_retries, time_limit};
use shoal_stack::deploy::change::Change;

/// Timeout for the first poll, including the transfer of the image to a node.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(240);
/// Number of tasks with an error after which a source is not expected to start.
const FAILED_TASKS_MAX: usize = 3;

pub(super) async fn run(client: &Client, flags: &SourceAdd) -> Outcome {
    check_name(&flags.stack).map_err(CliError::Usage)?;
    let requests = Requests::read(flags)?;
    let variables = [
        (flags.stack.clone(), request::variables(&flags.project.env)?),
        (tenant_name(&flags.stack), request::variables(&flags.previews.preview_env)?),
    ];
    check_cluster(client, flags).await?;
    if !flags.yes && !flags.permissions.administrator {
        let stacks = std::slice::from_ref(&flags.stack);
        tenant::confirm_adoption(client, None, stacks, request::grants(flags)).await?;
    }
    if let Some(node) = requests.shared_build_node() {
        print_status!(
            "warning: previews and production are both built on {node}, so any preview branch is trusted \
             with production's images: pass another node to --preview-build-node"
        );
    }

    let build_nodes = flags.permissions.build_node.iter().chain(&flags.previews.preview_build_node);
    for node in BTreeSet::from_iter(build_nodes) {
        print_status!("{}", pruning_notice(node));
    }

    let existing = client.call(ListSources {}).await?;
    let image = Box::pin(image::select(client, flags, &existing)).await?;
    try_repository(client, requests.trial(&image)).await?;

    for (stack, values) in variables.into_iter().filter(|(_, values)| !values.is_empty()) {
        let change = Change { stack, values, is_deferred: true, ..Change::default() };
        Box::pin(env::apply(client, &change, &ConvergeArgs::default())).await?;
    }

    let source = put(client, requests.production(&image)).await?;
    if let Some(previews) = requests.previews(&image) {
        put(client, previews).await?;
    } else if let Some(old) = existing.iter().find(|it| it.is_previews && it.stack == flags.stack) {
        client.call(RemoveSource { name: old.name.clone() }).await?;
        output::print(&format!("Removed the source {}, because --previews was not given.", old.name));
    }

    if flags.converge.detach {
        return Ok(());
    }
    Box::pin(watch_first_commit(client, &source, &flags.converge)).await
}

/// Checks the requirements before the image is downloaded and uploaded.
async fn check_cluster(client: &Client, flags: &SourceAdd) -> Outcome {
    let stack = &flags.stack;

    if client.call(Whoami {}).await?.role != "administrator" {
        return Err(CliError::failed("failed to add the source: connect as an administrator"));
    }
    if !client.call(InspectRemote {}).await?.enabled {
        return Err(CliError::Failed(format!("a source uses the managers' API, but {}", remote::DISABLED)));
    }
    if flags.previews.pattern.is_some()
        && client.call(ListPreviews {}).await?.iter().all(|previews| previews.stack != *stack)
    {
        return Err(CliError::Failed(format!(
            "previews of {stack} are disabled: run `shoal preview enable {stack} --domain DOMAIN`"
        )));
    }
    Ok(())
}

/// Polls once from a temporary source. This machine has other credentials and another network, so
/// its own access to the repository would prove nothing.
async fn try_repository(client: &Client, trial: PutSource) -> Outcome {
    let trial = client.call(trial).await?.source;
    print_status!("Checking that the cluster can read {}", trial.url);

    let has_polled = |source: &GitSource| source.polled_at.is_some() || source.error.is_some();
    let polled = wait(client, &trial.name, TRIAL_TIMEOUT, has_polled).await;
    if let Err(error) = client.call(RemoveSource { name: trial.name.clone() }).await {
        print_status!("warning: failed to end the check: {error}; run `shoal source rm {}`", trial.name);
    }

    match polled {
        Ok(GitSource { error: None, .. }) => Ok(()),
        Ok(GitSource { error: Some(cause), .. }) | Err(cause) => Err(CliError::Failed(format!(
            "failed to read the branch {} of {}: {cause}\nNothing was changed.{}",
            trial.branch,
            trial.url,
            port_hint(&trial.url).unwrap_or_default()
        ))),
    }
}

/// Git reads the number in `git@host:2222/app.git` as a directory, which it can also be.
pub(super) fn port_hint(url: &str) -> Option<String> {
    let (_, path) = url.split_once(':')?;
    let port: u16 = path.split_once('/')?.0.parse().ok()?;

    Some(format!(" If {port} is the server's port, use ssh://{url}"))
}

async fn put(client: &Client, operation: PutSource) -> Outcome<GitSource> {
    let accepted = client.call(operation).await?;
    for warning in &accepted.warnings {
        print_status!("warning: {warning}");
    }

    let source = accepted.source;
    output::print(&format!("Source {} follows {} of {}", source.name, source.branch, source.url));
    if let Some(url) = webhook_url(&source) {
        output::print(&format!("  Send the repository's push webhooks to {url}"));
    }
    Ok(source)
}

/// Shows the result of the branch's head. The source stays in any case, and deploys the next push.
async fn watch_first_commit(client: &Client, added: &GitSource, flags: &ConvergeArgs) -> Outcome {
    let GitSource { name, stack, service, .. } = added;
    if !flags.quiet {
        print_status!("Waiting for the release. To follow a build, run `shoal logs -f {service}`");
    }

    let has_release = |source: &GitSource| source.latest_release > added.latest_release;
    let is_done = |source: &GitSource| has_release(source) || !source.branches.is_empty();
    let limit = time_limit(flags).unwrap_or(Duration::MAX);
    let source = wait(client, name, limit, is_done).await.map_err(|reason| {
        CliError::NotConverged(format!(
            "stopped waiting for the release: {reason}\nThe source was added: run `shoal source inspect \
             {name}` to check it."
        ))
    })?;

    if let Some(error) = source.branches.first().and_then(|branch| branch.error.as_ref()) {
        return Err(CliError::Failed(format!(
            "failed to deploy {}: {error}\nThe source was added, and deploys the next commit. To retry this \
             one, run `shoal source resume {name}`.",
            source.branch
        )));
    }
    if has_release(&source) {
        return ReleaseWatch::new(client, stack, source.latest_release, flags).until_deployed().await;
    }

    output::print(&format!("Stack {stack} is up to date."));
    Ok(())
}

/// Returns the first status that `is_done` accepts, or the reason for giving up.
async fn wait(
    client: &Client,
    name: &str,
    limit: Duration,
    is_done: impl Fn(&GitSource) -> bool,
) -> Result<GitSource, String> {
    tokio::select! {
        biased;
        _ = tokio::signal::ctrl_c() => Err("interrupted".to_owned()),
        () = sleep(limit) => Err(format!("timed out after {} s", limit.as_secs())),
        polled = Box::pin(poll(client, name, is_done)) => polled.map_err(|error| error.to_string()),
    }
}

async fn poll(client: &Client, name: &str, is_done: impl Fn(&GitSource) -> bool) -> Outcome<GitSource> {
    let (inspect, display) = (InspectSource { name: name.to_owned() }, ProgressDisplay::new(true));
    let mut printed = None;

    loop {
        let source = call_with_retries(client, &inspect, &display).await?;
        if is_done(&source) {
            return Ok(source);
        }

        let obstacle = obstacle(client, &source).await?;
        if let Some(reason) = obstacle.as_ref().filter(|_| obstacle != printed) {
            print_status!("Waiting: {reason}");
        }
        printed = obstacle;
        sleep(POLL_MAX).await;
    }
}

/// Returns the error that delays a source. Fails if waiting is unlikely to help.
async fn obstacle(client: &Client, source: &GitSource) -> Outcome<Option<String>> {
    if source.state == "stalled" {
        return Err(CliError::failed("the source has stalled"));
    }
    if source.polled_at.is_some() || source.error.is_some() {
        return Ok(source.error.clone());
    }

    let filter: [(&str, &[&str]); 2] = [("service", &[&source.service]), ("_up-to-date", &["true"])];
    let tasks = get_tasks(client, &filter).await.unwrap_or_default();
    let errors = tasks.into_iter().filter_map(|task| task.status?.err);
    let mut errors: Vec<String> = errors.filter(|error| !error.is_empty()).collect();

    if errors.len() >= FAILED_TASKS_MAX {
        return Err(CliError::Failed(format!("the source's task does not start: {}", errors[0])));
    }
    Ok(errors.pop())
}
