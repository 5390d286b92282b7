//! Watches a release. Only the cluster decides its result, so ending the watch changes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal as _;
use std::time::Duration;

use futures_util::future::join_all;
use serde::de::DeserializeOwned;
use shoal_api_types::Service;
use shoal_api_types::v1::operations::InspectRelease;
use shoal_api_types::v1::{Operation, Release};
use shoal_model::Backoff;
use shoal_model::labels::STACK_LABEL;
use shoal_stack::objects::list_in_stack;
use tokio::time::{Instant, sleep, timeout};

use super::draw::{ProgressDisplay, ProgressOutput};
use super::failure::describe_failure;
use super::release_text::{action, aftermath, headline, progress, stall_hint, step_name};
use super::watch::{POLL_MIN, UNAVAILABLE_TIMEOUT, is_transient, port_problems, time_limit};
use crate::args::ConvergeArgs;
use crate::client::Client;
use crate::error::{CliError, Outcome};
use crate::objects::get_tasks;

const POLL_MAX: Duration = Duration::from_millis(250);
/// Time between progress lines without a terminal, where every brief task state would fill the log.
const LOG_INTERVAL: Duration = Duration::from_secs(2);
/// Time without any progress after which the user gets a hint.
const STALL_TIME: Duration = Duration::from_secs(45);
const RETRY_MAX: Duration = Duration::from_secs(2);
/// Maximum time that `--detach` waits for the first steps, whose services a script may use next.
const START_TIMEOUT: Duration = Duration::from_secs(2);

/// Waits for one release, and prints its progress.
pub(crate) struct ReleaseWatch<'a> {
    client: &'a Client,
    stack: &'a str,
    number: u32,
    flags: &'a ConvergeArgs,
    display: ProgressDisplay,
    /// The progress of the release and of each step, by name.
    rows: BTreeMap<String, ProgressOutput>,
    /// The lines that were printed to stdout.
    actions: BTreeSet<String>,
    /// The latest progress of each step.
    progress: Vec<Option<String>>,
    progressed_at: Instant,
    has_shown_hint: bool,
}

impl<'a> ReleaseWatch<'a> {
    pub(crate) fn new(client: &'a Client, stack: &'a str, number: u32, flags: &'a ConvergeArgs) -> Self {
        let display = ProgressDisplay::new(flags.quiet || flags.detach);
        Self {
            client,
            stack,
            number,
            flags,
            display,
            rows: BTreeMap::new(),
            actions: BTreeSet::new(),
            progress: Vec::new(),
            progressed_at: Instant::now(),
            has_shown_hint: false,
        }
    }

    /// Waits until the release has succeeded or awaits promotion, unless detached.
    pub(crate) async fn until_deployed(mut self) -> Outcome {
        if self.flags.detach {
            // The release is accepted, so an error here is not a failure of the command.
            if !self.client.is_planning() {
                let _ = timeout(START_TIMEOUT, self.poll(has_started)).await;
            }
            return Ok(());
        }

        let release = self.wait(|it| it.is_finished() || it.phase == "awaiting_promotion").await?;
        match release.phase.as_str() {
            "succeeded" if !self.flags.quiet => self.report_services().await,
            "succeeded" | "awaiting_promotion" => {}
            _ => return Err(self.failure(&release).await),
        }

        for step in release.steps.iter().filter(|step| !step.warning.is_empty()) {
            print_status!("warning: {}: {}", step.service, step.warning);
        }
        self.display.print(&headline(&release));
        Ok(())
    }

    /// Waits until a canceled release has ended. Returns at once with `--detach`.
    pub(crate) async fn until_canceled(mut self) -> Outcome {
        if self.flags.detach {
            return Ok(());
        }

        let release = self.wait(Release::is_finished).await?;
        if release.phase == "succeeded" {
            return Err(CliError::Failed(format!("failed to cancel in time: {}", headline(&release))));
        }
        self.display.print(&format!("{}{}", headline(&release), aftermath(&release)));
        Ok(())
    }

    async fn wait(&mut self, is_done: fn(&Release) -> bool) -> Outcome<Release> {
        let (stack, number) = (self.stack, self.number);
        let limit = time_limit(self.flags).unwrap_or(Duration::MAX);
        let reason = tokio::select! {
            biased;
            _ = tokio::signal::ctrl_c() => "interrupted".to_owned(),
            () = sleep(limit) => format!("it has not converged within {} s", limit.as_secs_f64()),
            polled = self.poll(is_done) => match polled {
                Ok(release) => return Ok(release),
                Err(CliError::Client(error)) if error.is_not_found() => {
                    return Err(CliError::Failed(format!(
                        "release {number} of {stack} no longer exists: the stack was removed, or newer \
                         releases replaced it"
                    )));
                }
                Err(error) => error.to_string(),
            },
        };
        Err(CliError::NotConverged(format!(
            "stopped watching release {number} of {stack}: {reason}\nThe release continues in the background: \
             run `shoal stack history {stack} {number}` to check it, or `shoal stack cancel {stack}` to stop it."
        )))
    }

    async fn poll(&mut self, is_done: fn(&Release) -> bool) -> Outcome<Release> {
        let inspect = InspectRelease { name: self.stack.to_owned(), number: self.number.to_string() };
        let mut backoff = Backoff::new(POLL_MIN, POLL_MAX).with_growth_percent(125);
        let mut shown_at = Instant::now();
        loop {
            let release = call_with_retries(self.client, &inspect, &self.display).await?;
            self.print_actions(&release);
            if is_done(&release) {
                self.display.clear();
                return Ok(release);
            }

            if std::io::stderr().is_terminal() || shown_at.elapsed() >= LOG_INTERVAL {
                self.show_progress(&release);
                shown_at = Instant::now();
            }
            sleep(backoff.next_delay()).await;
        }
    }

    fn print_actions(&mut self, release: &Release) {
        for line in release.steps.iter().filter_map(|step| action(release, step)) {
            if self.actions.insert(line.clone()) {
                self.display.print(&line);
            }
        }
    }

    fn show_progress(&mut self, release: &Release) {
        let is_waiting = release.phase == "waiting";
        self.set_row(self.stack, is_waiting.then(|| "waiting for the release to start".to_owned()));
        for step in &release.steps {
            self.set_row(&step_name(step), progress(step));
        }

        self.show_hint_if_stalled(release);
    }

    fn show_hint_if_stalled(&mut self, release: &Release) {
        let current = Vec::from_iter(release.steps.iter().map(progress));
        if current != self.progress {
            self.progress = current;
            self.progressed_at = Instant::now();
        }

        if !self.has_shown_hint
            && self.progressed_at.elapsed() >= STALL_TIME
            && let Some(hint) = stall_hint(self.stack, release)
        {
            self.display.row().print_above(&hint);
            self.has_shown_hint = true;
        }
    }

    fn set_row(&mut self, name: &str, text: Option<String>) {
        self.rows
            .entry(name.to_owned())
            .or_insert_with(|| self.display.row())
            .show_line(name, text.as_deref());
    }

    async fn failure(&self, release: &Release) -> CliError {
        let cause = match &release.failure {
            Some(failure) => format!(": {}", describe_failure(self.client, failure).await),
            None => String::new(),
        };
        let message = format!("{}{cause}{}", headline(release), aftermath(release));
        match &release.failure {
            Some(failure) if failure.is_stuck => CliError::GaveUp(message),
            _ => CliError::Failed(message),
        }
    }

    /// Prints the task counts, and the warnings that only running tasks reveal. Errors are ignored,
    /// because the release has succeeded.
    async fn report_services(&self) {
        let client = self.client;
        let mut services: Vec<Service> =
            list_in_stack(client, "/services?status=true&", self.stack).await.unwrap_or_default();
        services.sort_by(|a, b| a.name().cmp(b.name()));
        for service in
            services.iter().filter(|service| !service.spec().is_job() && service.completed_tasks() == 0)
        {
            let (running, desired) = (service.running_tasks(), service.desired_tasks());
            let verdict = if running >= desired { ", stable" } else { "" };
            print_status!("{}: {running}/{desired} running{verdict}", service.name());
        }

        let published = services.iter().filter(|service| !service.ports().is_empty());
        let ports = join_all(published.map(|service| port_problems(client, service.name()))).await;
        let label = format!("{STACK_LABEL}={}", self.stack);
        let tasks =
            get_tasks(client, &[("label", &[&label]), ("_up-to-date", &["true"])]).await.unwrap_or_default();
        let mounts = tasks.iter().flat_map(|task| task.unprotected_mounts());
        let warnings: BTreeSet<&String> = ports.iter().flatten().chain(mounts).collect();
        for warning in warnings.into_iter().filter(|warning| !client.has_printed(warning)) {
            print_status!("warning: {warning}");
        }
    }
}

/// Returns whether each service has begun a step, or has a reason to wait.
fn has_started(release: &Release) -> bool {
    let mut services = release.steps.chunk_by(|a, b| a.key == b.key);
    let is_prepared = release.steps.is_empty() || release.steps.iter().any(|step| step.phase != "waiting");

    is_prepared
        && services.all(|steps| steps.iter().any(|step| step.phase != "waiting" || !step.progress.is_empty()))
}

/// Calls an idempotent operation, and retries it while the API is unavailable, as during an election.
pub(crate) async fn call_with_retries<O>(
    client: &Client,
    operation: &O,
    display: &ProgressDisplay,
) -> Outcome<O::Response>
where
    O: Operation<Upload = (), Response: DeserializeOwned> + Clone,
{
    let mut backoff = Backoff::new(POLL_MIN, RETRY_MAX);
    let mut failing_since: Option<Instant> = None;
    loop {
        let error = match client.call(operation.clone()).await {
            Err(CliError::Client(error)) if is_transient(&error) => error,
            response => return response,
        };
        match failing_since {
            Some(since) if since.elapsed() > UNAVAILABLE_TIMEOUT => return Err(error.into()),
            Some(_) => {}
            None => {
                display.above(&format!("warning: retrying: {error}"));
                failing_since = Some(Instant::now());
            }
        }
        sleep(backoff.next_delay()).await;
    }
}
