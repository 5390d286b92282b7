//! Waiting until a service has converged, or is gone.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use serde_json::Value;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::draw::{Board, Draw};
use super::view::{Stage, View, ids, leftovers, view};
use crate::cli::args::ConvergeArgs;
use crate::cli::client::{Client, ClientError, encode, filters};
use crate::cli::error::{CliError, Outcome};
use crate::cli::output::{items, number};
use crate::cli::port;

/// First pause between two looks; it grows to the second.
const POLL_MIN: Duration = Duration::from_millis(50);
pub(crate) const POLL_MAX: Duration = Duration::from_millis(500);
/// A node that is away for longer ends the wait; a shorter absence (a new leader) is waited out.
pub(crate) const AWAY_MAX: Duration = Duration::from_secs(30);
/// Docker's default for how long tasks must stay up, where the service does not say.
const MONITOR_DEFAULT: Duration = Duration::from_secs(5);
/// A global service without a task after this time has no node that fits.
const NO_NODE_AFTER: Duration = Duration::from_secs(5);

/// So many ends of tasks in one slot, and what was asked for does not come by itself.
const ENDS_MAX: usize = 3;
/// What holds tasks up without any change for so long stays.
pub(crate) const HELD_UP_MAX: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Goal {
    /// As asked, and stable for the service's monitor time.
    Stable,
    /// Back at the previous specification, and stable.
    RolledBack,
    /// As many tasks as asked; a roll-out that was under way before is not waited for.
    Reached,
    /// All tasks have done their work.
    Finished,
    /// No task is left.
    Gone,
}

/// A wait for one service.
pub(crate) struct Watch<'a> {
    client: &'a Client,
    id: &'a str,
    /// Its name, for people.
    name: &'a str,
    draw: Draw,
    timeout: Option<Duration>,
    /// Tasks that ended by themselves since the watch began, by slot.
    ends: BTreeMap<String, BTreeSet<String>>,
    /// Ids of tasks that had ended before the watch began: they do not count against this change. None until the first look.
    before: Option<BTreeSet<String>>,
    /// What the tasks waited for at the last look, and since when.
    held_up: (String, Instant),
    /// Who wants to know how far it is.
    listener: Option<&'a watch::Sender<Stage>>,
}

impl<'a> Watch<'a> {
    pub(crate) fn new(client: &'a Client, id: &'a str, name: &'a str, flags: &ConvergeArgs) -> Self {
        let timeout = flags.timeout.and_then(|nanos| u64::try_from(nanos).ok()).map(Duration::from_nanos);
        Self {
            client,
            id,
            name,
            draw: Draw::new(flags.quiet),
            timeout: timeout.filter(|t| !t.is_zero()),
            ends: BTreeMap::new(),
            before: None,
            held_up: (String::new(), Instant::now()),
            listener: None,
        }
    }

    /// Show progress as one of several.
    pub(crate) fn on(self, board: &Board) -> Self {
        Self { draw: board.row(), ..self }
    }

    /// Tell how far the service is, each time that it comes further.
    pub(crate) fn telling(self, listener: &'a watch::Sender<Stage>) -> Self {
        Self { listener: Some(listener), ..self }
    }

    /// The service was created just now, and whatever ended did so since.
    pub(crate) fn of_new_service(self) -> Self {
        Self { before: Some(BTreeSet::new()), ..self }
    }

    /// Wait. Ctrl-C and the time limit end the wait, never the work.
    pub(crate) async fn until(mut self, goal: Goal) -> Outcome {
        let (name, hint) = (self.name.to_owned(), self.hint());
        tokio::select! {
            biased;
            _ = tokio::signal::ctrl_c() => Err(CliError::NotConverged(format!("no longer watching {name}. {hint}"))),
            done = self.poll(goal) => done,
        }
    }

    fn hint(&self) -> String {
        format!("The cluster goes on with it: `shoal service ps {}` shows how far it is.", self.name)
    }

    async fn poll(&mut self, goal: Goal) -> Outcome {
        let started = Instant::now();
        let (mut pause, mut answered, mut converged_at) = (POLL_MIN, started, None);
        let mut last = String::new();
        loop {
            match self.look(goal).await {
                Ok(view) => {
                    answered = Instant::now();
                    self.draw.show(self.name, &view);
                    self.tell(&view);
                    last = format!(" ({})", view.line());
                    let no_node = view.has_no_node() && started.elapsed() < NO_NODE_AFTER;
                    let unborn = goal != Goal::Gone && no_node && self.is_global().await;
                    if let Some(why) = stopped(goal, &view) {
                        let name = self.name;
                        let next = match view.stopped {
                            Some(_) => format!(
                                "\n`shoal service update {name} …` mends it and goes on, `shoal service rollback {name}` goes back."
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
                        Goal::Reached => view.has_its_tasks(),
                        Goal::Finished => Stage::of(&view) == Stage::Completed,
                        Goal::Stable | Goal::RolledBack | Goal::Gone => view.is_converged(),
                    };
                    if !converged || unborn {
                        converged_at = None;
                        self.give_up(&view)?;
                    } else if self.is_stable(goal, &mut converged_at).await {
                        if matches!(goal, Goal::Stable | Goal::Reached) {
                            for trouble in port::troubles(self.client, self.name).await {
                                self.draw.print_above(&format!("warning: {}: {trouble}", self.name));
                            }
                        }
                        if matches!(goal, Goal::Stable | Goal::RolledBack) {
                            self.draw.print_above(&format!("{}: {}, stable", self.name, view.line()));
                        }
                        return Ok(());
                    }
                }
                Err(error) if answered.elapsed() > AWAY_MAX || !may_pass(&error) => return Err(error.into()),
                Err(error) => self.draw.say(&format!("{}: {error}; trying again", self.name)),
            }
            if let Some(limit) = self.timeout.filter(|limit| started.elapsed() >= *limit) {
                // To watch what runs for longer is no reason to call it a failure.
                return if converged_at.is_some() { Ok(()) } else { Err(self.late(goal, limit, &last)) };
            }
            let left = self.timeout.map_or(pause, |limit| limit.saturating_sub(started.elapsed()));
            sleep(pause.min(left)).await;
            pause = (pause * 5 / 4).min(POLL_MAX);
        }
    }

    fn tell(&self, view: &View) {
        let stage = Stage::of(view);
        if let Some(listener) = self.listener {
            listener.send_if_modified(|told| {
                let is_further = stage > *told;
                *told = stage.max(*told);
                is_further
            });
        }
    }

    fn late(&self, goal: Goal, limit: Duration, last: &str) -> CliError {
        let what = if goal == Goal::Gone { "gone" } else { "converged" };
        let (name, id, hint) = (self.name, self.id, self.hint());
        let seconds = limit.as_secs_f64();
        CliError::NotConverged(format!("{name} ({id}) has not {what} within {seconds} s{last}. {hint}"))
    }

    /// End the wait if what was asked for does not come by itself.
    fn give_up(&mut self, view: &View) -> Outcome {
        let name = self.name;
        let gave_up = |why: String| {
            let hint = format!(
                "`shoal service logs {name}` shows what its tasks said, `shoal service ps {name}` how each ended; \
                 `shoal service update {name}` changes it, `shoal service rm {name}` ends it."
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
                return gave_up(format!("task {slot} is not started again, at last: {}", end.reason));
            }
            if count >= ENDS_MAX {
                return gave_up(format!("task {slot} ended {count} times, at last: {}", end.reason));
            }
        }
        if let Some(why) = &view.failed {
            return gave_up(format!("a task failed and is not started again: {why}"));
        }
        let now = if view.is_held_up() { view.line() } else { String::new() };
        if now.is_empty() || now != self.held_up.0 {
            self.held_up = (now, Instant::now());
        } else if self.held_up.1.elapsed() >= HELD_UP_MAX + view.restart_delay {
            let seconds = self.held_up.1.elapsed().as_secs();
            let now = if view.has_no_node() { "it runs on each node that fits, and none does" } else { &now };
            return gave_up(format!("nothing has changed for {seconds} s: {now}"));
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
                    "{name}: all running; watching for {} s that they stay up",
                    monitor.as_secs_f64()
                ));
                monitor.is_zero()
            }
        }
    }

    async fn look(&mut self, goal: Goal) -> Result<View, ClientError> {
        if goal == Goal::Gone {
            return self.look_for_leftovers().await;
        }
        let service = self.client.get(&format!("/services/{}", encode(self.id))).await?;
        let tasks = self.client.get(&format!("/tasks?{}", filters(&[("service", &[self.id])]))).await?;
        let fresh = filters(&[("service", &[self.id]), ("_up-to-date", &["true"])]);
        let fresh = self.client.get(&format!("/tasks?{fresh}")).await?;
        let nodes = self.client.get("/nodes").await?;
        Ok(view(&service, items(&tasks), &ids(&fresh), items(&nodes)))
    }

    /// A removed service is no filter any more, so its tasks are sought among all.
    async fn look_for_leftovers(&mut self) -> Result<View, ClientError> {
        let tasks = self.client.get("/tasks").await?;
        let nodes = self.client.get("/nodes").await?;
        let (ending, away) = leftovers(self.id, items(&tasks), items(&nodes));
        if ending == 0 && away > 0 {
            self.draw.say(&format!(
                "{}: {away} tasks are on nodes that are down, and end when those return",
                self.name
            ));
        }
        Ok(View { ending, ..View::default() })
    }

    async fn service(&self) -> Value {
        self.client.get(&format!("/services/{}", encode(self.id))).await.unwrap_or_default()
    }

    async fn is_global(&self) -> bool {
        self.service().await.pointer("/Spec/Mode/Global").is_some_and(Value::is_object)
    }

    async fn monitor(&self) -> Duration {
        let nanos = number(&self.service().await, "/Spec/UpdateConfig/Monitor").filter(|nanos| *nanos > 0);
        nanos.map_or(MONITOR_DEFAULT, Duration::from_nanos)
    }
}

/// Wait for several services at once, by their ids and names, unless nobody wants to wait.
pub(crate) async fn watch_all(
    client: &Client,
    services: &[(String, String)],
    flags: &ConvergeArgs,
    goal: Goal,
) -> Outcome {
    if flags.detach {
        return Ok(());
    }
    let board = Board::new(flags.quiet);
    let watch = |(id, name)| Watch::new(client, id, name, flags).on(&board).until(goal);
    join_all(services.iter().map(|(id, name)| watch((id, name)))).await.into_iter().collect()
}

/// `3rd`
fn ordinal(number: usize) -> String {
    let ending = match (number % 10, number % 100) {
        (1, rest) if rest != 11 => "st",
        (2, rest) if rest != 12 => "nd",
        (3, rest) if rest != 13 => "rd",
        _ => "th",
    };
    format!("{number}{ending}")
}

/// Why waiting on is useless.
fn stopped(goal: Goal, view: &View) -> Option<&str> {
    match goal {
        Goal::Stable | Goal::Finished => view.stopped.as_deref().or(view.rolled_back.as_deref()),
        Goal::RolledBack => view.stopped.as_deref(),
        Goal::Reached => view.stopped.as_deref().filter(|_| !view.has_its_tasks()),
        Goal::Gone => None,
    }
}

/// Whether the error may go by itself: a leader is being chosen, the node restarts.
pub(crate) fn may_pass(error: &ClientError) -> bool {
    match error {
        ClientError::Unreachable { .. } => true,
        ClientError::Refused { status, .. } => *status >= 500,
        ClientError::Garbled { .. } => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ends_are_counted_by_ordinals() {
        let ordinals: Vec<String> = [1, 2, 3, 4, 11, 12, 13, 21].into_iter().map(ordinal).collect();
        assert_eq!(ordinals, ["1st", "2nd", "3rd", "4th", "11th", "12th", "13th", "21st"]);
    }
}
