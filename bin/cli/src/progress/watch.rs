//! Waits until a service has converged or been removed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use shoal_api_types::Service;
use shoal_api_types::v1::operations::ListPorts;
use tokio::time::{Instant, sleep};

use super::draw::{ProgressDisplay, ProgressOutput};
use super::view::{View, leftovers, view};
use crate::args::ConvergeArgs;
use crate::client::{Client, encode};
use crate::error::{CliError, ClientError, Outcome};
use crate::objects::{get_list, get_tasks};

/// Initial polling interval. It grows to `POLL_MAX`.
pub(super) const POLL_MIN: Duration = Duration::from_millis(50);
pub(crate) const POLL_MAX: Duration = Duration::from_millis(500);
/// How long to keep retrying while the API is unavailable, for example during a leader election.
pub(crate) const UNAVAILABLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Docker's default for how long tasks must stay up, used if the service sets no monitor period.
const MONITOR_DEFAULT: Duration = Duration::from_secs(5);
/// Time after which a global service without tasks is assumed to match no node.
const NO_NODE_AFTER: Duration = Duration::from_secs(5);

/// Number of task exits in one slot after which the wait gives up.
const TASK_EXITS_MAX: usize = 3;
/// Time after which the wait gives up if tasks are blocked and nothing changes.
pub(crate) const BLOCKED_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Goal {
    /// Converged, and stable for the service's monitor period.
    Stable,
    /// Rolled back to the previous specification, and stable.
    RolledBack,
    /// Running the desired number of tasks, without waiting for a rollout already in progress.
    Reached,
    /// All tasks have completed.
    Finished,
    /// No task is left.
    Gone,
}

/// Waits for one service.
pub(crate) struct Watch<'a> {
    client: &'a Client,
    id: &'a str,
    /// Service name for messages.
    name: &'a str,
    draw: ProgressOutput,
    timeout: Option<Duration>,
    /// IDs of the tasks that have exited or failed since the watch began, by slot.
    ends: BTreeMap<String, BTreeSet<String>>,
    /// IDs of the tasks that had ended before the watch began, which do not count as failures.
    /// `None` until the first poll.
    before: Option<BTreeSet<String>>,
    /// Fingerprint of the blocked state at the last poll, and when it last changed.
    blocked: (String, Instant),
    /// The warnings about the mounts of the up-to-date tasks, as of the last poll.
    unprotected_mounts: BTreeSet<String>,
}

impl<'a> Watch<'a> {
    pub(crate) fn new(client: &'a Client, id: &'a str, name: &'a str, flags: &ConvergeArgs) -> Self {
        Self {
            client,
            id,
            name,
            draw: ProgressOutput::new(flags.quiet),
            timeout: time_limit(flags),
            ends: BTreeMap::new(),
            before: None,
            blocked: (String::new(), Instant::now()),
            unprotected_mounts: BTreeSet::new(),
        }
    }

    /// Shows the progress as a row on `progress_display`.
    pub(crate) fn on(self, progress_display: &ProgressDisplay) -> Self {
        Self { draw: progress_display.row(), ..self }
    }

    /// Marks the service as newly created, so that all ended tasks count as failures.
    pub(crate) fn for_new_service(self) -> Self {
        Self { before: Some(BTreeSet::new()), ..self }
    }

    /// Waits until `goal` is reached. Ctrl-C and the timeout stop the wait but not the rollout.
    pub(crate) async fn until(mut self, goal: Goal) -> Outcome {
        let (name, hint) = (self.name.to_owned(), self.hint());
        tokio::select! {
            biased;
            _ = tokio::signal::ctrl_c() => Err(CliError::NotConverged(format!("stopped watching {name}. {hint}"))),
            done = self.poll_and_explain(goal) => done,
        }
    }

    async fn poll_and_explain(&mut self, goal: Goal) -> Outcome {
        let mut outcome = self.poll(goal).await;
        if let Err(CliError::Failed(error) | CliError::GaveUp(error)) = &mut outcome {
            let earlier = self.before.take().unwrap_or_default();
            let details = Box::pin(super::failure::explain(self.client, self.id, error, &earlier)).await;
            error.push_str(&details);
        }
        outcome
    }

    fn hint(&self) -> String {
        format!(
            "The operation continues in the background: run `shoal service ps {}` to check its \
             progress.",
            self.name
        )
    }

    async fn poll(&mut self, goal: Goal) -> Outcome {
        let started = Instant::now();
        let (mut pause, mut last_response, mut converged_at) = (POLL_MIN, started, None);
        let mut last = String::new();
        loop {
            match self.fetch_view(goal).await {
                Ok(view) => {
                    last_response = Instant::now();
                    self.draw.show(self.name, &view);
                    last = format!(" ({})", view.line());
                    let no_node = view.has_no_node() && started.elapsed() < NO_NODE_AFTER;
                    let awaits_first_task = goal != Goal::Gone && no_node && self.is_global().await;
                    if let Some(why) = stopped(goal, &view) {
                        let name = self.name;
                        let next = match view.stopped {
                            Some(_) if !view.can_roll_back => {
                                format!(
                                    "\nRun `shoal service update {name} …` to fix the service and resume."
                                )
                            }
                            Some(_) => format!(
                                "\nRun `shoal service update {name} …` to fix the service and \
                                 resume, or `shoal service rollback {name}` to roll back."
                            ),
                            None => String::new(),
                        };
                        return Err(CliError::Failed(format!("{name}: {why}{next}")));
                    }
                    if let Some(message) = &view.awaits {
                        self.draw.print_above(&format!("{}: {message}", self.name));
                        return Ok(());
                    }
                    let converged = match goal {
                        Goal::Reached => view.has_desired_tasks(),
                        Goal::Finished => view.is_completed(),
                        Goal::Stable | Goal::RolledBack | Goal::Gone => view.is_converged(),
                    };
                    if !converged || awaits_first_task {
                        converged_at = None;
                        self.give_up(&view)?;
                    } else if self.is_stable(goal, &mut converged_at).await {
                        if matches!(goal, Goal::Stable | Goal::Reached) {
                            let ports = port_problems(self.client, self.name).await;
                            for problem in ports.iter().chain(&self.unprotected_mounts) {
                                self.draw.print_above(&format!("warning: {problem}"));
                            }
                        }
                        if matches!(goal, Goal::Stable | Goal::RolledBack) {
                            self.draw.print_above(&format!("{}: {}, stable", self.name, view.line()));
                        }
                        return Ok(());
                    }
                }
                Err(CliError::Client(error))
                    if last_response.elapsed() <= UNAVAILABLE_TIMEOUT && is_transient(&error) =>
                {
                    self.draw.print_status(&format!("{}: {error}; retrying", self.name));
                }
                Err(error) => return Err(error),
            }
            if let Some(limit) = self.timeout.filter(|limit| started.elapsed() >= *limit) {
                // A timeout during the monitor period is not a failure.
                return if converged_at.is_some() { Ok(()) } else { Err(self.late(goal, limit, &last)) };
            }
            let left = self.timeout.map_or(pause, |limit| limit.saturating_sub(started.elapsed()));
            sleep(pause.min(left)).await;
            pause = (pause * 5 / 4).min(POLL_MAX);
        }
    }

    fn late(&self, goal: Goal, limit: Duration, last: &str) -> CliError {
        let what = if goal == Goal::Gone { "been removed" } else { "converged" };
        let (name, id, hint) = (self.name, self.id, self.hint());
        let seconds = limit.as_secs_f64();
        CliError::NotConverged(format!("{name} ({id}) has not {what} within {seconds} s{last}. {hint}"))
    }

    /// Records new task exits. Returns an error if the service will not converge, because its tasks
    /// keep failing or remain blocked.
    fn give_up(&mut self, view: &View) -> Outcome {
        let name = self.name;
        let gave_up = |why: String| {
            let hint = format!(
                "Run `shoal logs {name}` to see task output, `shoal service ps {name}` to \
                 see why each task exited, `shoal service update {name}` to change the service, or \
                 `shoal service rm {name}` to remove it."
            );
            Err(CliError::GaveUp(format!("{name}: gave up waiting: {why}. {hint}")))
        };
        let before =
            self.before.get_or_insert_with(|| view.ends.iter().map(|end| end.task.clone()).collect());
        for end in view.ends.iter().filter(|end| !before.contains(&end.task)) {
            let ended = self.ends.entry(end.slot.clone()).or_default();
            if !ended.insert(end.task.clone()) {
                continue;
            }
            let (slot, count) = (&end.slot, ended.len());
            self.draw.print_above(&format!("{name}.{slot}: {}, {} time", end.reason, ordinal(count)));
            if view.restarts_max.is_some_and(|most| count as u64 > most) {
                return gave_up(format!("task {slot} will not be restarted (last exit: {})", end.reason));
            }
            if count >= TASK_EXITS_MAX {
                return gave_up(format!("task {slot} ended {count} times (last exit: {})", end.reason));
            }
        }
        if let Some(why) = &view.failed {
            return gave_up(format!("a task failed and will not be restarted: {why}"));
        }
        let now = if view.is_blocked() { view.fingerprint() } else { String::new() };
        if now.is_empty() || now != self.blocked.0 {
            self.blocked = (now, Instant::now());
        } else if self.blocked.1.elapsed() >= BLOCKED_TIMEOUT + view.restart_delay {
            let seconds = self.blocked.1.elapsed().as_secs();
            let line = view.line();
            let now =
                if view.has_no_node() { "no node is eligible to run this global service" } else { &line };
            return gave_up(format!("no progress for {seconds} s: {now}"));
        }
        Ok(())
    }

    async fn is_stable(&mut self, goal: Goal, converged_at: &mut Option<Instant>) -> bool {
        if matches!(goal, Goal::Reached | Goal::Finished | Goal::Gone) {
            return true;
        }
        let monitor = self.monitor().await;
        match converged_at {
            Some(since) => since.elapsed() >= monitor,
            None => {
                *converged_at = Some(Instant::now());
                let name = self.name;
                self.draw.print_above(&format!(
                    "{name}: all running; waiting {} s to verify that tasks are stable",
                    monitor.as_secs_f64()
                ));
                monitor.is_zero()
            }
        }
    }

    async fn fetch_view(&mut self, goal: Goal) -> Outcome<View> {
        if goal == Goal::Gone {
            return self.count_leftovers().await;
        }
        let service =
            self.client.get_as(&format!("/services/{}?insertDefaults=true", encode(self.id))).await?;
        let tasks = get_tasks(self.client, &[("service", &[self.id])]).await?;
        let fresh = get_tasks(self.client, &[("service", &[self.id]), ("_up-to-date", &["true"])]).await?;
        let mounts = fresh.iter().flat_map(|task| task.unprotected_mounts());
        self.unprotected_mounts = mounts.filter(|it| !self.client.has_printed(it)).cloned().collect();
        let fresh = fresh.into_iter().filter_map(|task| task.id).collect();
        let nodes = get_list(self.client, "/nodes").await?;
        Ok(view(&service, &tasks, &fresh, &nodes))
    }

    /// Counts the remaining tasks of a removed service. Lists all tasks, because the API cannot
    /// filter by a removed service.
    async fn count_leftovers(&mut self) -> Outcome<View> {
        let tasks = get_list(self.client, "/tasks").await?;
        let nodes = get_list(self.client, "/nodes").await?;
        let (ending, away) = leftovers(self.id, &tasks, &nodes);
        if ending == 0 && away > 0 {
            self.draw.print_status(&format!(
                "{}: {away} tasks are on nodes that are down and will stop when those nodes return",
                self.name
            ));
        }
        Ok(View { ending, ..View::default() })
    }

    async fn service(&self) -> Service {
        self.client.get_as(&format!("/services/{}", encode(self.id))).await.unwrap_or_default()
    }

    async fn is_global(&self) -> bool {
        self.service().await.spec().is_global()
    }

    async fn monitor(&self) -> Duration {
        let nanos = self.service().await.spec().update_monitor().filter(|nanos| *nanos > 0);
        nanos.map_or(MONITOR_DEFAULT, Duration::from_nanos)
    }
}

/// Waits concurrently for services given as `(id, name)`. Returns immediately with `--detach`.
pub(crate) async fn watch_all(
    client: &Client,
    services: &[(String, String)],
    flags: &ConvergeArgs,
    goal: Goal,
) -> Outcome {
    if flags.detach {
        return Ok(());
    }
    let progress_display = ProgressDisplay::new(flags.quiet);
    let watch = |(id, name)| Watch::new(client, id, name, flags).on(&progress_display).until(goal);
    join_all(services.iter().map(|(id, name)| watch((id, name)))).await.into_iter().collect()
}

/// Returns the value of `--timeout`, where zero means no limit.
pub(crate) fn time_limit(flags: &ConvergeArgs) -> Option<Duration> {
    u64::try_from(flags.timeout?).ok().filter(|nanos| *nanos > 0).map(Duration::from_nanos)
}

/// Formats an ordinal such as `3rd`.
fn ordinal(number: usize) -> String {
    let ending = match (number % 10, number % 100) {
        (1, rest) if rest != 11 => "st",
        (2, rest) if rest != 12 => "nd",
        (3, rest) if rest != 13 => "rd",
        _ => "th",
    };
    format!("{number}{ending}")
}

/// Returns the reason if a paused or rolled-back update has made `goal` unreachable.
fn stopped(goal: Goal, view: &View) -> Option<&str> {
    match goal {
        Goal::Stable | Goal::Finished => view.stopped.as_deref().or(view.rolled_back.as_deref()),
        Goal::RolledBack => view.stopped.as_deref(),
        Goal::Reached => view.stopped.as_deref().filter(|_| !view.has_desired_tasks()),
        Goal::Gone => None,
    }
}

/// Returns whether an error may be transient, as during a leader election or a node restart.
pub(crate) fn is_transient(error: &ClientError) -> bool {
    match error {
        ClientError::Unreachable { .. } => true,
        ClientError::Rejected { status, .. } => *status >= 500,
        ClientError::ReleaseRejected { .. } | ClientError::InvalidResponse { .. } => false,
    }
}

/// Returns the problems of a service's published ports on all nodes. Empty if the request fails.
pub(super) async fn port_problems(client: &Client, service: &str) -> Vec<String> {
    client.call(ListPorts { service: Some(service.to_owned()) }).await.unwrap_or_default().problems
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ordinals_have_correct_suffixes() {
        let ordinals: Vec<String> = [1, 2, 3, 4, 11, 12, 13, 21].into_iter().map(ordinal).collect();
        assert_eq!(ordinals, ["1st", "2nd", "3rd", "4th", "11th", "12th", "13th", "21st"]);
    }
}
