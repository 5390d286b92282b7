//! Decides when a node probes its checks, and which results it writes to the catalog.
//!
//! Times are durations since an arbitrary start on a monotonic clock. A result is written only if
//! it differs from the catalog, and is written again until the feed shows it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use shoal_model::Backoff;
use shoal_state::catalog::{Check, CheckKind, CheckStatus, Health};
use shoal_state::discovery::Mutation;

/// Initial and maximum delay between two writes for one check.
const WRITE_DELAY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(4));
/// Minimum interval between writes that change only the output of a check.
const OUTPUT_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of concurrent writes.
pub(super) const WRITES_MAX: usize = 8;
/// Probes that overlap pauses fail only once the task has run for this many timeouts during them.
/// Otherwise frequent pauses would hide a task that hangs.
const TIMEOUTS_PER_FAILURE: u32 = 2;

/// Identifies one definition of a check, so that the results of an earlier one are ignored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunId(String, u64);

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CheckAction {
    /// Runs an HTTP or TCP probe, which must end with [`CheckRunner::probed`].
    Probe(RunId, Arc<Check>),
    /// Sends a request as the node, which must end with [`CheckRunner::written`].
    Write(RunId, Box<Mutation>),
}

#[derive(Debug)]
struct Run {
    number: u64,
    /// The definition, with the status that the catalog has.
    check: Arc<Check>,
    /// When the next probe starts or the TTL expires. `None` during a probe and after the expiry.
    due_at: Option<Duration>,
    /// The status that the catalog should have.
    result: Option<CheckStatus>,
    critical_since: Option<Duration>,
    /// The earliest time of the next write, or `None` during a write.
    write_at: Option<Duration>,
    write_delay: Backoff,
    /// The earliest time of the next write that changes only the output.
    output_at: Duration,
    pauses: Pauses,
}

/// The effect of a task's pauses on one of its checks.
#[derive(Debug, Default)]
struct Pauses {
    /// The length of all pauses when it was last recorded.
    total: Option<Duration>,
    probe_started_at: Duration,
    during_probe: Duration,
    /// The time for which the task has run during failed probes that overlap a pause.
    unanswered: Duration,
}

impl Pauses {
    /// Returns whether the result of a probe counts, which it does unless a pause can explain it.
    fn end_probe(&mut self, health: Health, timeout: Duration, now: Duration) -> bool {
        self.unanswered += now.saturating_sub(self.probe_started_at).saturating_sub(self.during_probe);
        let counts = health != Health::Critical
            || self.during_probe.is_zero()
            || self.unanswered >= timeout.saturating_mul(TIMEOUTS_PER_FAILURE);

        if counts {
            self.unanswered = Duration::ZERO;
        }
        counts
    }
}

/// The state of the checks that one node runs.
#[derive(Debug, Default)]
pub struct CheckRunner {
    runs: BTreeMap<String, Run>,
    started: u64,
    writes: usize,
}

impl Run {
    fn new(number: u64, check: Arc<Check>, now: Duration) -> Self {
        let due_at = Some(now.saturating_add(ttl(&check).unwrap_or_default()));
        let (write_at, write_delay) = (Some(now), WRITE_DELAY);
        Self {
            number,
            check,
            due_at,
            result: None,
            critical_since: None,
            write_at,
            write_delay,
            output_at: now,
            pauses: Pauses::default(),
        }
    }

    fn id(&self) -> RunId {
        RunId(self.check.spec.id.clone(), self.number)
    }

    fn has_definition(&self, new: &Check) -> bool {
        let old = &self.check;
        (old.indexes.create, &old.spec.kind, &old.allowed_targets, old.network)
            == (new.indexes.create, &new.spec.kind, &new.allowed_targets, new.network)
    }

    fn track_health(&mut self, now: Duration) {
        let is_critical = self.result.as_ref().unwrap_or(&self.check.status).health == Health::Critical;
        self.critical_since = is_critical.then(|| self.critical_since.unwrap_or(now));
    }

    /// Returns when the status must be written, if it differs from the catalog.
    fn update_at(&self) -> Option<Duration> {
        let (result, stored) = (self.result.as_ref()?, &self.check.status);
        // The client writes the status of a refreshed TTL check, so only an expiry must be undone.
        if ttl(&self.check).is_some() && self.due_at.is_some() {
            return (*stored == expired() && result != stored).then_some(Duration::ZERO);
        }
        if result.health != stored.health {
            return Some(Duration::ZERO);
        }
        (result.output != stored.output).then_some(self.output_at)
    }

    fn deregister_at(&self) -> Option<Duration> {
        let spec = &self.check.spec;
        let applies = !spec.service_id.is_empty() && self.check.status.health == Health::Critical;
        Some(self.critical_since.filter(|_| applies)?.saturating_add(spec.deregister_after?))
    }

    fn next_write_at(&self) -> Option<Duration> {
        Some(self.update_at().into_iter().chain(self.deregister_at()).min()?.max(self.write_at?))
    }

    fn start_write(&mut self, now: Duration) -> Mutation {
        self.write_at = None;
        if self.deregister_at().is_some_and(|at| at <= now) {
            return Mutation::AgentDeregisterService(self.check.spec.service_id.clone());
        }
        self.output_at = now + OUTPUT_INTERVAL;
        let status = self.result.clone().unwrap_or_default();
        Mutation::CheckUpdate { check_id: self.check.spec.id.clone(), status }
    }
}

fn ttl(check: &Check) -> Option<Duration> {
    if let CheckKind::Ttl(ttl) = check.spec.kind { Some(ttl) } else { None }
}

fn expired() -> CheckStatus {
    CheckStatus { health: Health::Critical, output: "TTL expired".into() }
}

impl CheckRunner {
    /// Replaces the checks with those of the feed. Unchanged definitions keep their timers.
    pub fn set_checks<'a>(&mut self, checks: impl Iterator<Item = &'a Arc<Check>>, now: Duration) {
        let mut old = std::mem::take(&mut self.runs);
        for check in checks {
            let mut run =
                old.remove(&check.spec.id).filter(|run| run.has_definition(check)).unwrap_or_else(|| {
                    self.started += 1;
                    Run::new(self.started, Arc::clone(check), now)
                });
            // The feed can show a client's update before `refresh` is called. An earlier result
            // must not overwrite that update.
            let is_updated = check.status != run.check.status && check.status != expired();
            if let Some(ttl) = ttl(check).filter(|_| is_updated) {
                run.result = Some(check.status.clone());
                run.due_at.get_or_insert_with(|| now.saturating_add(ttl));
            }
            run.check = Arc::clone(check);
            run.track_health(now);
            self.runs.insert(check.spec.id.clone(), run);
        }
    }

    /// Records the total time for which the task of each check has been paused. That time does not
    /// count toward a TTL or a timeout. Call it before `refresh`, `probed` and `poll`.
    pub fn record_pauses(&mut self, total_of: impl Fn(&Check) -> Duration) {
        for run in self.runs.values_mut() {
            let total = total_of(&run.check);
            let added = total.saturating_sub(run.pauses.total.replace(total).unwrap_or(total));

            if ttl(&run.check).is_some() {
                run.due_at = run.due_at.map(|at| at.saturating_add(added));
            } else {
                run.pauses.during_probe += added;
            }
        }
    }

    /// Restarts a TTL after a client's update. `status` is the status that the client has written,
    /// or `None` if no manager could serve the request. An outage of the managers therefore does
    /// not expire the checks of clients that keep trying.
    pub fn refresh(&mut self, id: &str, status: Option<CheckStatus>, now: Duration) {
        let Some(run) = self.runs.get_mut(id) else { return };
        let Some(ttl) = ttl(&run.check) else { return };
        run.due_at = Some(now.saturating_add(ttl));
        // The status is written again only if an expiry has overtaken the client's write, so give
        // the feed time to show that write.
        run.write_at = run.write_at.map(|_| now + WRITE_DELAY.min_delay());
        run.result = status;
        run.track_health(now);
    }

    /// Records the result of a probe.
    pub fn probed(&mut self, id: &RunId, status: CheckStatus, now: Duration) {
        let Some(run) = self.run(id) else { return };
        if let CheckKind::Http { interval, timeout, .. } | CheckKind::Tcp { interval, timeout, .. } =
            run.check.spec.kind
        {
            run.due_at = Some(now.saturating_add(interval));
            if !run.pauses.end_probe(status.health, timeout, now) {
                return;
            }
        }
        run.result = Some(status);
        run.track_health(now);
    }

    /// Records the end of a write.
    pub fn written(&mut self, id: &RunId, is_accepted: bool, now: Duration) {
        self.writes -= 1;
        let Some(run) = self.run(id) else { return };
        if is_accepted {
            run.write_delay.reset();
        } else {
            run.write_delay.grow();
        }
        run.write_at = Some(now + run.write_delay.delay());
    }

    fn run(&mut self, id: &RunId) -> Option<&mut Run> {
        self.runs.get_mut(&id.0).filter(|run| run.number == id.1)
    }

    /// Returns the actions that are due.
    pub fn poll(&mut self, now: Duration) -> Vec<CheckAction> {
        let mut actions = Vec::new();
        let mut waiting = Vec::new();
        for run in self.runs.values_mut() {
            if run.due_at.take_if(|at| *at <= now).is_some() {
                if ttl(&run.check).is_some() {
                    run.result = Some(expired());
                    // The delay between writes would extend a short TTL.
                    run.write_at = run.write_at.map(|at| at.min(now));
                    run.track_health(now);
                } else {
                    run.pauses.probe_started_at = now;
                    run.pauses.during_probe = Duration::ZERO;
                    actions.push(CheckAction::Probe(run.id(), Arc::clone(&run.check)));
                }
            }
            if run.next_write_at().is_some_and(|at| at <= now) {
                waiting.push(run);
            }
        }
        // The check with the oldest last write goes first, so that others cannot starve it.
        waiting.sort_by_key(|run| run.write_at);
        for run in waiting.into_iter().take(WRITES_MAX - self.writes) {
            self.writes += 1;
            actions.push(CheckAction::Write(run.id(), Box::new(run.start_write(now))));
        }
        actions
    }

    /// Returns when [`Self::poll`] must be called, unless another method is called before.
    #[must_use]
    pub fn next_poll_at(&self) -> Option<Duration> {
        let times = |run: &Run| [run.due_at, run.next_write_at().filter(|_| self.writes < WRITES_MAX)];
        self.runs.values().flat_map(times).flatten().min()
    }
}
