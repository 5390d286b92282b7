//! Schedules the leader's requests to nodes, which create rescheduled containers and remove
//! obsolete copies. An obsolete copy is what a rescheduled or abandoned container leaves on its
//! previous node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use shoal_agent::task::CreateFailure;
use shoal_model::{Backoff, ClusterContainer, ContainerId, ContainerState};
use shoal_state::store::State;

const JOBS_MAX: usize = 256;
/// Maximum number of concurrent jobs of one kind per node. The limit is per node so that a slow
/// node does not delay other nodes, and per kind so that image transfers do not delay removals.
const NODE_JOBS_MAX: usize = 8;
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
/// Number of attempts with an unknown outcome after which another node is tried.
const ATTEMPTS_MAX: u32 = 3;
/// Maximum number of nodes that are avoided because they failed to create a container.
const AVOIDED_MAX: u32 = 8;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JobKind {
    /// Create a rescheduled container on its node.
    Restore,
    /// Reschedule the container again, because its new node failed to create it. Holds the reason.
    GiveUp(String),
    /// Remove an obsolete copy from its node.
    Clear,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Job {
    pub kind: JobKind,
    pub container: Arc<ClusterContainer>,
}

type CopyKey = (ContainerId, u32);

fn key(container: &ClusterContainer) -> CopyKey {
    (container.id, container.generation)
}

#[derive(Debug, Clone, Copy, Default)]
struct Retries {
    failures: u32,
    until: Duration,
}

impl Retries {
    fn fail(&mut self, now: Duration) {
        self.until = now + RETRY.delay_after(self.failures);
        self.failures = self.failures.saturating_add(1);
    }
}

/// The retry state of one copy of a container.
#[derive(Debug, Clone, Default)]
struct Attempts {
    retries: Retries,
    /// The error message, set once the node has definitely failed to create the copy.
    failure: Option<String>,
}

/// The jobs of one leader term. Times can come from any monotonic clock.
#[derive(Debug, Clone, Default)]
pub struct JobQueue {
    running: BTreeMap<CopyKey, Job>,
    attempts: BTreeMap<CopyKey, Attempts>,
    /// The backoff between attempts to restore each container. It continues when the container
    /// moves to another node.
    restores: BTreeMap<ContainerId, Retries>,
}

impl JobQueue {
    /// Returns the jobs to start, and the time at which the next delayed job becomes due.
    pub fn due(&mut self, state: &State, now: Duration) -> (Vec<Job>, Option<Duration>) {
        self.forget_finished(state);
        let creating = state
            .unfinished_containers()
            .filter(|container| container.generation > 0 && container.state == ContainerState::Creating);
        let copies =
            state.obsolete_containers().map(|copy| (copy, true)).chain(creating.map(|it| (it, false)));
        let mut load = BTreeMap::new();
        for job in self.running.values() {
            *load.entry((job.container.node, job.kind == JobKind::Clear)).or_insert(0) += 1;
        }
        let (mut jobs, mut wake_times) = (Vec::new(), BTreeSet::new());
        for (container, is_obsolete) in copies {
            let node = container.node.and_then(|node| state.node(node));
            if !node.is_some_and(|node| node.status.is_connected())
                || self.running.contains_key(&key(container))
            {
                continue;
            }
            let Some((kind, at)) = self.next_job(state, container, is_obsolete) else { continue };
            let load = load.entry((container.node, is_obsolete)).or_insert(0);
            if at > now {
                wake_times.insert(at);
            } else if *load < NODE_JOBS_MAX && self.running.len() < JOBS_MAX {
                *load += 1;
                let job = Job { kind, container: Arc::clone(container) };
                self.running.insert(key(container), job.clone());
                jobs.push(job);
            }
        }
        (jobs, wake_times.first().copied())
    }

    /// Records the result of a job.
    pub fn finish(&mut self, job: &Job, result: Result<(), CreateFailure>, now: Duration) {
        self.running.remove(&key(&job.container));
        let Err(failure) = result else { return };
        let attempts = self.attempts.entry(key(&job.container)).or_default();
        attempts.retries.fail(now);
        let is_final =
            matches!(failure, CreateFailure::Rejected { .. }) || attempts.retries.failures >= ATTEMPTS_MAX;
        if job.kind == JobKind::Restore && is_final {
            *attempts = Attempts { retries: Retries::default(), failure: Some(failure.to_string()) };
            self.restores.entry(job.container.id).or_default().fail(now);
        }
    }

    /// Returns the next job for a copy and its earliest start time. Returns `None` if there is
    /// nothing to do until the cluster state changes.
    fn next_job(
        &self,
        state: &State,
        copy: &ClusterContainer,
        is_obsolete: bool,
    ) -> Option<(JobKind, Duration)> {
        let attempts = self.attempts.get(&key(copy));
        let retry_at = attempts.map_or(Duration::ZERO, |attempts| attempts.retries.until);
        let restore_at = self.restores.get(&copy.id).map_or(retry_at, |retries| retries.until.max(retry_at));
        let failure = attempts.and_then(|attempts| attempts.failure.as_ref());
        if !is_obsolete {
            return Some(match failure {
                Some(failure) => (JobKind::GiveUp(failure.clone()), retry_at),
                None => (JobKind::Restore, restore_at),
            });
        }
        // The scheduler avoids nodes that have an obsolete copy. Keeping the copy of a failed
        // attempt therefore makes it try another node. The copy is removed once no other node is
        // left.
        let avoids = |next: &&Arc<ClusterContainer>| {
            failure.is_some()
                && !next.state.exists()
                && next.generation.saturating_sub(copy.generation) <= AVOIDED_MAX
        };
        match state.container(copy.id).filter(avoids) {
            Some(next) => (next.state == ContainerState::Pending).then_some((JobKind::Clear, restore_at)),
            None => Some((JobKind::Clear, retry_at)),
        }
    }

    fn forget_finished(&mut self, state: &State) {
        let unfinished = |id| state.container(id).filter(|container| !container.state.exists());
        self.restores.retain(|id, _| unfinished(*id).is_some());
        self.attempts.retain(|&(id, generation), _| {
            unfinished(id)
                .into_iter()
                .chain(state.obsolete_copies_of(id))
                .any(|it| it.generation == generation)
        });
    }
}
