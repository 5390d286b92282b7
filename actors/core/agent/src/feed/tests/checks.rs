use std::time::Duration;

use shoal_state::discovery::Mutation;

use super::*;
use crate::feed::checks::WRITES_MAX;

/// A runner on node 1, whose probes return `result` and whose writes go to a real catalog.
struct Agent {
    cluster: Cluster,
    runner: CheckRunner,
    now: Duration,
    result: CheckStatus,
    has_quorum: bool,
    probes: usize,
    writes: usize,
}

fn status(health: Health, output: &str) -> CheckStatus {
    CheckStatus { health, output: output.into() }
}

impl Agent {
    fn new(kind: CheckKind, deregister_after: Option<Duration>) -> Self {
        let mut node = Self {
            cluster: Cluster::with_consul_api(),
            runner: CheckRunner::default(),
            now: Duration::ZERO,
            result: status(Health::Passing, "ok"),
            has_quorum: true,
            probes: 0,
            writes: 0,
        };
        let checks = vec![CheckSpec { kind, deregister_after, ..CheckSpec::default() }];
        node.client(&Mutation::AgentRegister(registration(Some(definition("web", "web", "")), checks)));
        node
    }

    fn client(&mut self, mutation: &Mutation) {
        self.cluster.allow(&operator(1), mutation);
        self.feed();
    }

    fn feed(&mut self) {
        self.runner.set_checks(view_of(&self.cluster, &Imports::new()).checks(node_id(1)), self.now);
    }

    fn pass(&mut self) {
        self.client(&update("service:web", Health::Passing));
        self.runner.refresh("service:web", Some(status(Health::Passing, "")), self.now);
    }

    fn perform(&mut self, action: CheckAction) {
        match action {
            CheckAction::Probe(id, _) => {
                self.probes += 1;
                self.runner.probed(&id, self.result.clone(), self.now);
            }
            CheckAction::Write(id, mutation) => {
                self.writes += 1;
                if self.has_quorum {
                    self.cluster.allow(&runner(1), &mutation);
                }
                self.runner.written(&id, self.has_quorum, self.now);
                self.feed();
            }
        }
    }

    /// Lets time pass, and returns the health of the instance.
    fn wait(&mut self, seconds: u64) -> Option<Health> {
        let end = self.now + Duration::from_secs(seconds);
        while let Some(at) = self.runner.next_poll_at().filter(|at| *at <= end) {
            self.now = self.now.max(at);
            self.runner.poll(self.now).into_iter().for_each(|action| self.perform(action));
        }
        self.now = end;
        self.cluster.health("web").pop()
    }
}

fn probe() -> CheckKind {
    http("http://127.0.0.1/")
}

#[test]
fn only_changed_probe_results_are_written() {
    let mut node = Agent::new(probe(), None);
    assert_eq!((node.wait(50), node.probes, node.writes), (Some(Health::Passing), 11, 1));
    node.result = status(Health::Critical, "refused");
    assert_eq!((node.wait(5), node.writes), (Some(Health::Critical), 2));
    node.result = status(Health::Critical, "timeout");
    assert_eq!((node.wait(59), node.writes), (Some(Health::Critical), 2));
    assert_eq!((node.wait(100), node.writes), (Some(Health::Critical), 3));
}

#[test]
fn failed_write_is_retried_with_backoff() {
    let mut node = Agent::new(probe(), None);
    node.has_quorum = false;
    assert_eq!((node.wait(20), node.writes), (Some(Health::Critical), 7));
    node.has_quorum = true;
    assert_eq!(node.wait(4), Some(Health::Passing));
}

#[test]
fn ttl_expires_only_without_refreshes() {
    let mut node = Agent::new(ttl(), None);
    for _ in 0..5 {
        node.pass();
        assert_eq!((node.wait(29), node.writes), (Some(Health::Passing), 0));
    }
    assert_eq!((node.wait(1), node.writes), (Some(Health::Critical), 1));
    assert_eq!(node.runner.next_poll_at(), None);
}

#[test]
fn short_ttl_expires_without_delay() {
    let ttl = Duration::from_millis(100);
    let mut node = Agent::new(CheckKind::Ttl(ttl), None);
    node.pass();
    node.now += ttl;
    assert_eq!(node.wait(0), Some(Health::Critical));
}

#[test]
fn refresh_is_restored_after_an_expiry_has_overtaken_it() {
    let mut node = Agent::new(ttl(), None);
    node.pass();
    node.now += Duration::from_secs(30);
    let expiry = node.runner.poll(node.now).remove(0);
    node.pass();
    node.perform(expiry);
    assert_eq!([node.wait(0), node.wait(1)], [Some(Health::Critical), Some(Health::Passing)]);
}

#[test]
fn update_is_kept_if_the_feed_shows_it_before_the_refresh() {
    for (seconds, before) in [(1, Health::Passing), (31, Health::Critical)] {
        let mut node = Agent::new(ttl(), None);
        node.pass();
        assert_eq!(node.wait(seconds), Some(before));
        node.client(&update("service:web", Health::Warning));
        assert_eq!([node.wait(1), node.wait(30)], [Some(Health::Warning), Some(Health::Critical)]);
    }
}

#[test]
fn ttl_does_not_expire_while_the_client_retries_without_quorum() {
    let mut node = Agent::new(ttl(), None);
    node.pass();
    for _ in 0..5 {
        assert_eq!(node.wait(20), Some(Health::Passing));
        node.runner.refresh("service:web", None, node.now);
    }
    assert_eq!(node.wait(30), Some(Health::Critical));
}

#[test]
fn instance_is_removed_after_being_critical_without_interruption() {
    let mut node = Agent::new(probe(), Some(Duration::from_secs(60)));
    for (health, seconds) in [(Health::Critical, 50), (Health::Warning, 5), (Health::Critical, 64)] {
        node.result = status(health, "");
        assert_eq!(node.wait(seconds), Some(health));
    }
    assert_eq!(node.wait(1), None);
}

#[test]
fn result_of_a_replaced_definition_is_ignored() {
    let mut node = Agent::new(probe(), None);
    let outdated = node.runner.poll(node.now).remove(0);
    node.client(&agent("web", "web", "", vec![http("http://127.0.0.1/new")]));
    node.perform(outdated);
    assert!(matches!(node.runner.poll(node.now)[..], [CheckAction::Probe(..)]));
}

#[test]
fn concurrent_writes_are_limited() {
    let mut node = Agent::new(ttl(), None);
    node.client(&agent("db", "db", "", vec![ttl(); 2 * WRITES_MAX]));
    node.now += Duration::from_secs(30);
    let first = node.runner.poll(node.now);
    assert_eq!((first.len(), node.runner.next_poll_at()), (WRITES_MAX, None));
    first.into_iter().for_each(|action| node.perform(action));
    node.wait(0);
    assert_eq!(node.writes, 2 * WRITES_MAX + 1);
}

#[test]
fn pause_extends_a_ttl_by_its_length() {
    let mut node = Agent::new(ttl(), None);
    node.runner.record_pauses(|_| Duration::from_secs(100));
    node.pass();

    node.runner.record_pauses(|_| Duration::from_secs(120));
    assert_eq!(node.wait(49), Some(Health::Passing));
    assert_eq!(node.wait(1), Some(Health::Critical));
}

#[test]
fn probes_that_time_out_in_pauses_fail_only_if_the_task_mostly_runs() {
    // The default of the catalog.
    let timeout = Duration::from_secs(10);
    for (pause, expected) in [(timeout, Health::Passing), (timeout / 10, Health::Critical)] {
        let mut node = Agent::new(probe(), None);
        node.runner.record_pauses(|_| Duration::ZERO);
        node.wait(1);

        node.result = status(Health::Critical, "timeout");
        for count in 1..=3 {
            node.now = node.runner.next_poll_at().unwrap();
            let action = node.runner.poll(node.now).remove(0);
            node.now += timeout;
            node.runner.record_pauses(|_| pause * count);
            node.perform(action);
        }
        assert_eq!(node.wait(0), Some(expected));
        assert_eq!(node.wait(5), Some(Health::Critical));
    }
}
