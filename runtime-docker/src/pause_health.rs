//! Keeps pauses from making containers unhealthy.
//!
//! The engine does not know about the freezer. Its health checks fail during a pause, because they
//! cannot start or they time out. The failures of a paused container are therefore counted again here.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::{Duration, SystemTime};

use bollard::models::{ContainerInspectResponse, HealthcheckResult};
use parking_lot::Mutex;
use shoal_model::TaskId;

/// The engine's default limit for one check.
pub(crate) const TIMEOUT_DEFAULT: Duration = Duration::from_secs(30);
/// Checks that overlap pauses count as one failure once the container has run for this many timeouts
/// during them. Otherwise frequent pauses would hide a check that always hangs.
const TIMEOUTS_PER_FAILURE: u32 = 2;
/// Number of pauses that are remembered for each container.
const PAUSES_MAX: usize = 64;
/// Number of containers above which the one with the oldest pause is forgotten.
const CONTAINERS_MAX: usize = 1024;

/// One run of a health check.
struct Probe {
    time: Range<SystemTime>,
    has_passed: bool,
}

/// The settings of a container's health check.
struct Check {
    timeout: Duration,
    start_period_end: Option<SystemTime>,
}

/// The pauses of one container, and its checks since the last successful one.
#[derive(Default)]
struct History {
    task: Option<TaskId>,
    /// The oldest first.
    pauses: VecDeque<Range<SystemTime>>,
    paused_since: Option<SystemTime>,
    /// The length of all pauses, by which the start period is extended.
    paused_time: Duration,
    /// The end of the last check that has been counted.
    counted: Option<SystemTime>,
    has_passed: bool,
    failures: i64,
    /// The time for which the container has run during failed checks that overlap a pause.
    unanswered: Duration,
}

fn between(start: SystemTime, end: SystemTime) -> Duration {
    end.duration_since(start).unwrap_or_default()
}

pub(crate) fn parse_time(text: Option<&str>) -> Option<SystemTime> {
    let nanos = text?.parse::<jiff::Timestamp>().ok()?.as_nanosecond();
    Some(SystemTime::UNIX_EPOCH + Duration::from_nanos(nanos.try_into().ok()?))
}

impl Probe {
    fn of(result: &HealthcheckResult) -> Option<Self> {
        let time = parse_time(result.start.as_deref())?..parse_time(result.end.as_deref())?;
        Some(Self { time, has_passed: result.exit_code == Some(0) })
    }
}

impl Check {
    fn of(container: &ContainerInspectResponse) -> Self {
        let config = container.config.as_ref().and_then(|config| config.healthcheck.as_ref());
        let duration = |nanos: i64| (nanos > 0).then(|| Duration::from_nanos(nanos.unsigned_abs()));
        let started_at = parse_time(container.state.as_ref().and_then(|it| it.started_at.as_deref()));
        Self {
            timeout: config.and_then(|it| duration(it.timeout?)).unwrap_or(TIMEOUT_DEFAULT),
            start_period_end: config.and_then(|it| started_at?.checked_add(duration(it.start_period?)?)),
        }
    }
}

impl History {
    fn count(&mut self, Probe { time, has_passed }: &Probe, check: &Check) {
        self.counted = Some(time.end);
        if *has_passed {
            self.has_passed = true;
            self.failures = 0;
            self.unanswered = Duration::ZERO;
            return;
        }
        if !self.has_passed && check.start_period_end.is_some_and(|end| time.start < end + self.paused_time) {
            return;
        }

        let pauses = self.pauses.iter().cloned().chain(self.paused_since.map(|start| start..time.end));
        let paused: Duration = pauses.map(|it| between(it.start.max(time.start), it.end.min(time.end))).sum();
        self.unanswered += between(time.start, time.end).saturating_sub(paused).min(check.timeout);
        if paused.is_zero() || self.unanswered >= check.timeout.saturating_mul(TIMEOUTS_PER_FAILURE) {
            self.failures += 1;
            self.unanswered = Duration::ZERO;
        }
    }
}

/// The pauses of this daemon's containers.
pub(crate) struct PauseHealth {
    /// Until this time, an earlier daemon may have paused any container with a writable mount.
    started_at: SystemTime,
    containers: Mutex<BTreeMap<String, History>>,
}

impl PauseHealth {
    pub(crate) fn new(started_at: SystemTime) -> Self {
        Self { started_at, containers: Mutex::default() }
    }

    fn with_history<T>(&self, id: &str, change: impl FnOnce(&mut History) -> T) -> T {
        let mut containers = self.containers.lock();
        if containers.len() >= CONTAINERS_MAX && !containers.contains_key(id) {
            let last_pause = |it: &History| it.paused_since.or_else(|| Some(it.pauses.back()?.end));
            let oldest = containers.iter().min_by_key(|(_, it)| last_pause(it)).map(|(id, _)| id.clone());
            containers.remove(&oldest.unwrap_or_default());
        }

        let earlier = SystemTime::UNIX_EPOCH..self.started_at;
        let new = || History { pauses: VecDeque::from([earlier]), ..History::default() };
        change(containers.entry(id.to_owned()).or_insert_with(new))
    }

    /// Includes a container's pauses in [`Self::paused_times`].
    pub(crate) fn set_task(&self, container: &str, task: TaskId) {
        self.with_history(container, |history| history.task = Some(task));
    }

    /// Returns the length of all pauses of each task until `now`.
    pub(crate) fn paused_times(&self, now: SystemTime) -> BTreeMap<TaskId, Duration> {
        let total = |it: &History| it.paused_time + between(it.paused_since.unwrap_or(now), now);
        self.containers.lock().values().filter_map(|it| Some((it.task?, total(it)))).collect()
    }

    pub(crate) fn begin_pause(&self, container: &str, now: SystemTime) {
        self.with_history(container, |history| history.paused_since = Some(now));
    }

    pub(crate) fn end_pause(&self, container: &str, now: SystemTime) {
        self.with_history(container, |history| {
            let Some(start) = history.paused_since.take() else { return };
            if history.pauses.len() == PAUSES_MAX {
                history.pauses.pop_front();
            }
            history.pauses.push_back(start..now);
            history.paused_time += between(start, now);
        });
    }

    /// Returns whether this daemon has a record of a container's pauses.
    pub(crate) fn knows(&self, container: &str) -> bool {
        self.containers.lock().contains_key(container)
    }

    /// Removes the failures that pauses have caused from a container's failing streak.
    pub(crate) fn correct(&self, container: &mut ContainerInspectResponse) {
        let check = Check::of(container);
        let id = container.id.as_deref().unwrap_or_default();
        let can_write = container.mounts.iter().flatten().any(|mount| mount.rw != Some(false));
        let Some(health) = container.state.as_mut().and_then(|state| state.health.as_mut()) else { return };

        let probes: Vec<_> = health.log.iter().flatten().filter_map(Probe::of).collect();
        let is_early = |probe: &Probe| !probe.has_passed && probe.time.start < self.started_at;
        let may_have_paused = self.knows(id) || (can_write && probes.iter().any(is_early));
        if !may_have_paused {
            return;
        }

        self.with_history(id, |history| {
            // The position is used instead of the time, because the clock can be set back.
            let counted = probes.iter().rposition(|probe| Some(probe.time.end) == history.counted);
            for probe in probes.iter().skip(counted.map_or(0, |position| position + 1)) {
                history.count(probe, &check);
            }

            // The log has only five entries, so a successful check can have gone unseen.
            history.failures = history.failures.min(health.failing_streak.unwrap_or(i64::MAX));
            health.failing_streak = Some(history.failures);
        });
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::state::unhealthy_exit;

    /// A container whose checks all fail, with the engine's default timeout and retries.
    struct Failing {
        health: PauseHealth,
        log: Vec<Value>,
        start_period_secs: u64,
    }

    fn at(second: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(second)
    }

    impl Failing {
        fn new(daemon_start: u64) -> Self {
            Self { health: PauseHealth::new(at(daemon_start)), log: Vec::new(), start_period_secs: 0 }
        }

        fn pause(&self, seconds: Range<u64>) {
            self.health.begin_pause("a", at(seconds.start));
            self.health.end_pause("a", at(seconds.end));
        }

        /// Adds a failed check, and returns whether the task fails.
        fn check(&mut self, start: u64, length: u64) -> bool {
            let text = |second: u64| jiff::Timestamp::from_second(second as i64).unwrap().to_string();
            self.log.push(json!({"Start": text(start), "End": text(start + length), "ExitCode": -1}));

            let log = &self.log[self.log.len().saturating_sub(5)..];
            let health = json!({"Status": "unhealthy", "FailingStreak": self.log.len(), "Log": log});
            let container = json!({
                "Id": "a",
                "Mounts": [{"RW": true}],
                "Config": {"Healthcheck": {"StartPeriod": self.start_period_secs * 1_000_000_000}},
                "State": {"Status": "running", "StartedAt": text(0), "Health": health},
            });
            let mut container = serde_json::from_value(container).unwrap();
            self.health.correct(&mut container);
            unhealthy_exit(&container).is_some()
        }

        /// Runs a check every other second, and returns the start of the one that fails the task.
        fn fails_at(&mut self, seconds: Range<u64>) -> Option<u64> {
            seconds.step_by(2).find(|start| self.check(*start, 1))
        }
    }

    #[test]
    fn paused_time_of_a_task_includes_the_pause_in_progress() {
        let health = PauseHealth::new(at(0));
        let task = TaskId::from_u128(1);
        health.set_task("a", task);

        health.begin_pause("a", at(1));
        health.end_pause("a", at(3));
        health.begin_pause("a", at(10));
        assert_eq!(health.paused_times(at(15)), [(task, Duration::from_secs(7))].into());
    }

    #[test]
    fn only_checks_outside_a_pause_fail_a_task() {
        let mut container = Failing::new(0);
        assert_eq!(container.fails_at(0..2), None);
        container.health.begin_pause("a", at(2));
        assert_eq!(container.fails_at(2..50), None);
        container.health.end_pause("a", at(60));
        assert_eq!(container.fails_at(50..99), Some(62));
    }

    #[test]
    fn hanging_check_fails_a_task_although_each_overlaps_a_pause() {
        let mut container = Failing::new(0);
        let failed = (1..20).find(|minute| {
            container.pause(minute * 60 + 5..minute * 60 + 6);
            container.check(minute * 60, 30)
        });
        assert_eq!(failed, Some(9));
    }

    #[test]
    fn pause_of_an_earlier_daemon_fails_no_task() {
        assert_eq!(Failing::new(20).fails_at(0..99), Some(24));
        assert_eq!(Failing::new(0).fails_at(0..99), Some(4));
    }

    #[test]
    fn pause_extends_the_start_period() {
        let mut container = Failing { start_period_secs: 20, ..Failing::new(0) };
        container.pause(0..10);
        assert_eq!(container.fails_at(0..99), Some(34));
    }
}
