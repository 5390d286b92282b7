mod flood;
mod maintenance;

use std::time::Duration;

use proptest::collection::vec;
use proptest::prelude::*;
use shoal_agent::metrics_cache::MetricsCache;
use shoal_agent::problems::ProblemReport;
use shoal_model::problems::{self as model, Problem, ProblemKind, Severity};
use shoal_model::{
    AuditRecord, NodeId, ObjectId, RollbackCause, Service, ServiceId, ServiceMode, ServiceSpec, TaskId,
    UpdateFailure, UpdateState, UpdateStatus,
};
use shoal_state::notifications::{NotificationWrite, Outbox, OutboxChange};
use shoal_state::store::{Command, Write};
use shoal_state::testkit::{cluster_record, create_node, node};

use super::shares::OPEN_MAX;
use super::*;
use crate::problems::{problems, undecided_keys};

const WEB: ServiceId = ServiceId::from_u128(1);
const NODE: NodeId = NodeId::from_u128(1);

#[derive(Default)]
struct World {
    state: State,
    notifier: Notifier,
    now: Timestamp,
    has_problem: bool,
    /// The severity of the problem, if it is not critical.
    severity: Option<Severity>,
    cache: MetricsCache,
    /// Further problems.
    others: Vec<Problem>,
}

impl World {
    /// Creates a cluster with the service `web`, which has no replicas.
    fn new() -> Self {
        let mut world = Self::default();
        let spec = ServiceSpec {
            name: "web".into(),
            labels: Default::default(),
            mode: ServiceMode::Replicated { replicas: 0 },
            task: Arc::default(),
            update: None,
            rollback: None,
            endpoint: Default::default(),
        };
        world.write(Write::ServiceCreate(Box::new(Service::new(WEB, spec))));
        world
    }

    fn write(&mut self, write: impl Into<Write>) {
        let command = Command { at: self.now, writes: vec![write.into()], ..Command::default() };
        self.state.apply(self.state.applied() + 1, 1, command).unwrap();
    }

    fn add(&mut self, name: &str, gets_all: bool) {
        self.write(NotificationWrite::AddTarget(Target { name: name.into(), gets_all, ..Target::default() }));
    }

    fn pass(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.now = self.now.plus(Duration::from_secs(1));
            self.cache.forget(self.now);

            let mut found = problems(&self.state, Some(NODE), &self.cache, None, self.now);
            let problem = Problem::new(ProblemKind::StateBudget, model::Subject::Cluster, "is broken");
            found.extend(
                self.has_problem.then(|| problem.with_severity(self.severity.unwrap_or(Severity::Critical))),
            );
            found.extend(self.others.iter().cloned());

            let observation =
                Observation { problems: found, undecided_keys: undecided_keys(&self.state, &self.cache) };
            for write in self.notifier.decide(&self.state, || observation, self.now) {
                // A proposal whose result is unknown may be repeated.
                self.write(write.clone());
                self.write(write);
            }
        }
    }

    fn outbox(&self, name: &str) -> &Outbox {
        &self.state.notifications().outboxes[name]
    }

    fn batch(&self, name: &str) -> Batch {
        let target = &self.state.notifications().targets[name];
        Batch::next(&self.state, target, self.outbox(name), NODE, &self.notifier)
    }

    fn send(&mut self, name: &str) -> Batch {
        let batch = self.batch(name);
        self.write(self.outbox(name).write(name, OutboxChange::Delivered(batch.last)));
        batch
    }

    fn deliver(&mut self, name: &str) -> Vec<Level> {
        self.send(name).message.items.iter().map(|item| item.notice.level).collect()
    }

    fn set_update(&mut self, state: UpdateState) {
        let completed_at = state.is_completed().then_some(self.now);
        self.write(Write::ServiceUpdate(
            WEB,
            Some(UpdateStatus { completed_at, ..UpdateStatus::new(state, self.now) }),
        ));
    }

    fn roll_back(&mut self, task: u128) {
        let failure = UpdateFailure::TaskFailed(TaskId::from_u128(task));
        self.set_update(UpdateState::RollbackCompleted(RollbackCause::Failure(failure)));
    }
}

#[test]
fn short_problem_is_ignored_and_flapping_one_is_announced_twice() {
    let mut world = World::new();
    world.add("ops", false);
    let mut cycle = |present, absent| {
        for (has_problem, seconds) in [(true, present), (false, absent)] {
            world.has_problem = has_problem;
            world.pass(seconds);
        }
        world.deliver("ops")
    };
    assert_eq!([cycle(7, 60), cycle(9, 60)], [vec![], vec![Level::Critical, Level::Resolved]]);
    assert_eq!(
        [cycle(9, 60), cycle(9, 60), cycle(9, 301)],
        [vec![Level::Critical], vec![], vec![Level::Resolved]]
    );
}

#[test]
fn warning_that_becomes_critical_is_not_resolved() {
    let mut world = World::new();
    world.add("ops", true);
    let mut levels = Vec::new();
    for severity in [Severity::Warning, Severity::Critical] {
        (world.severity, world.has_problem) = (Some(severity), true);
        world.pass(60);
        levels.extend(world.deliver("ops"));
    }
    assert_eq!(levels, [Level::Warning, Level::Critical]);
}

#[test]
fn reported_problem_is_resolved_only_by_a_report_without_it() {
    let mut world = World::new();
    world.write(create_node(node(1)));
    world.add("ops", false);
    let report = |world: &mut World, problems| {
        world.cache.take_problems(NODE, ProblemReport::new(problems), world.now);
        world.pass(20);
    };

    report(&mut world, vec![Problem::local(ProblemKind::BackupFailed, "the last backup failed")]);
    let text = world.send("ops").message.text();
    assert!(text.starts_with("Critical: node h1: the last backup failed\n  Remedy: Make"), "{text}");

    world.pass(60);
    assert_eq!(world.deliver("ops"), [], "an expired report should resolve nothing");

    world.notifier = Notifier::default();
    world.pass(60);
    assert_eq!(world.deliver("ops"), [], "a new leader without a report should resolve nothing");

    report(&mut world, Vec::new());
    assert_eq!(world.deliver("ops"), [Level::Resolved]);
}

#[test]
fn notice_that_version_0_3_has_stored_is_neither_repeated_nor_resolved() {
    let mut world = World::new();
    world.add("ops", false);
    let stored = notice("state-budget-critical".into(), Level::Critical, Subject::Cluster, "", world.now);
    let change = OutboxChange::Enqueue { after: 0, scanned: 0, notices: vec![stored] };
    world.write(world.outbox("ops").write("ops", change));
    world.deliver("ops");

    world.has_problem = true;
    world.pass(60);
    assert_eq!(world.deliver("ops"), []);
}

#[test]
fn each_failed_deployment_is_announced_and_only_a_successful_one_resolves_it() {
    let mut world = World::new();
    world.roll_back(1);
    world.pass(1);
    world.add("ops", false);
    world.pass(60);
    assert_eq!(world.deliver("ops"), [], "a rollback from before the target should not be sent");
    for task in [2, 3] {
        world.roll_back(task);
        world.pass(1);
        assert_eq!(world.deliver("ops"), [Level::Critical]);
        world.set_update(UpdateState::Updating);
        world.pass(60);
    }
    world.set_update(UpdateState::Completed);
    world.pass(16);
    assert_eq!(world.deliver("ops"), [Level::Resolved]);
}

#[test]
fn only_new_automatic_actions_are_sent_and_an_overflow_is_counted() {
    let mut world = World::new();
    let act = |world: &mut World| {
        world.write(Write::audit(ObjectId::Service(WEB), AuditRecord::by_cluster("scaled")));
        world.pass(2);
    };
    act(&mut world);
    world.add("all", true);
    world.add("ops", false);
    act(&mut world);
    assert_eq!((world.deliver("all"), world.deliver("ops")), (vec![Level::Info], vec![]));
    (0..205).for_each(|_| act(&mut world));
    let text = world.batch("all").message.text();
    assert!(text.starts_with("Info: service web: scaled\n") && text.contains("\n5 earlier events"), "{text}");
}

#[test]
fn flood_of_warnings_and_actions_hides_no_critical_problem() {
    let mut world = World::new();
    world.add("ops", true);
    let enqueue = |world: &mut World, level| {
        let outbox = &world.state.notifications().outboxes["ops"];
        let event = |number: usize| notice(number.to_string(), level, Subject::Cluster, "", world.now);
        let notices = (0..OPEN_MAX).map(event).collect();
        let change = OutboxChange::Enqueue { after: outbox.last, scanned: outbox.scanned, notices };
        world.write(NotificationWrite::Outbox("ops".into(), outbox.id, change));
    };
    enqueue(&mut world, Level::Warning);
    world.has_problem = true;
    world.pass(10);
    enqueue(&mut world, Level::Info);
    let queue = &world.state.notifications().outboxes["ops"].queue;
    assert!(queue.values().any(|notice| notice.level == Level::Critical));
}

#[test]
fn failing_target_is_reported_to_the_others() {
    let mut world = World::new();
    world.add("chat", false);
    world.add("mail", false);
    let id = world.state.notifications().outboxes["chat"].id;
    world.write(NotificationWrite::Outbox("chat".into(), id, OutboxChange::Failed("refused".into())));
    world.pass(9);
    assert_eq!(
        world.batch("mail").message.title(),
        "[shoal] Critical: the cluster fails to notify chat: refused"
    );
}

#[test]
fn retries_back_off_and_a_busy_target_gets_fewer_messages() {
    let info = Arc::new(notice(String::new(), Level::Info, Subject::Cluster, "", Timestamp(0)));
    let outbox = Outbox { queue: [(1, info)].into(), ..Outbox::default() };
    let attempts = |result| {
        let mut pace = Pace::default();
        let mut attempt =
            |now| pace.is_due(&Target::default(), &outbox, now).then(|| pace.record(result, now));
        (0..3_600).filter_map(|second| attempt(Timestamp(second * 1_000))).count()
    };
    assert_eq!(
        (attempts(Attempt::Failed), attempts(Attempt::Delivered { has_infrastructure: true })),
        (35, 39)
    );
}

#[test]
fn short_recovery_does_not_resolve_a_warning_that_has_become_critical() {
    let mut world = World::new();
    world.add("ops", true);
    let mut phase = |severity: Option<Severity>, seconds| {
        (world.severity, world.has_problem) = (severity, severity.is_some());
        world.pass(seconds);
        world.deliver("ops")
    };

    assert_eq!(phase(Some(Severity::Warning), 20), [Level::Warning]);
    assert_eq!(phase(Some(Severity::Critical), 20), [Level::Critical]);
    assert_eq!(phase(None, 2), []);
    assert_eq!(phase(Some(Severity::Critical), 20), []);
    assert_eq!(phase(None, 16), [Level::Resolved, Level::Resolved]);
}

#[test]
fn direct_message_has_the_kind_and_the_remedy_of_its_problem() {
    let lost = notice("quorum".into(), Level::Critical, Subject::Cluster, "no quorum", Timestamp(0));
    let ended = resolution(&lost, Timestamp(1));
    let kind = Some(ProblemKind::NoLeader);
    let message = Message::direct(&State::default(), &Target::default(), NODE, kind, &[lost, ended]);

    let found = Vec::from_iter(message.items.iter().map(|item| (item.kind, item.remedy())));
    assert_eq!(found, [(kind, Some(ProblemKind::NoLeader.declaration().remedy)), (kind, None)]);
}

#[test]
fn advice_is_in_neither_the_title_nor_the_resolution() {
    let mut world = World::new();
    world.add("ops", false);
    let cause = "is full. Delete something";
    world.others =
        vec![Problem::new(ProblemKind::StateBudget, model::Subject::Cluster, cause).critical_if(true)];
    world.pass(10);

    let message = world.send("ops").message;
    assert_eq!(message.title(), "[shoal] Critical: the cluster is full");
    assert!(message.text().contains(cause));

    world.others.clear();
    world.pass(20);
    assert!(world.send("ops").message.text().starts_with("Resolved: the cluster is full\n"));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn outages_are_announced_and_resolved_once_across_leader_changes(
        phases in vec((1..40u64, any::<bool>(), any::<bool>()), 1..20),
    ) {
        let (mut world, mut levels) = (World::new(), Vec::new());
        world.add("ops", false);
        for (seconds, has_problem, elects) in phases {
            world.has_problem = has_problem;
            if elects {
                world.notifier = Notifier::default();
            }
            world.pass(seconds);
            levels.extend(world.deliver("ops"));
            prop_assert!(!has_problem || seconds < 9 || levels.last() == Some(&Level::Critical));
        }
        world.has_problem = false;
        world.pass(301);
        levels.extend(world.deliver("ops"));
        prop_assert!(levels.chunks(2).all(|pair| pair == [Level::Critical, Level::Resolved]), "{levels:?}");
    }
}

#[test]
fn cluster_is_named_after_its_datacenter_or_else_as_at_its_creation() {
    let name = |labels: &[(&str, &str)]| {
        let mut world = World::new();
        world.write(Write::Cluster(cluster_record(labels)));
        Message::new(&world.state, String::new(), Vec::new()).cluster
    };

    assert_eq!(name(&[("cluster-name", "Prod")]), "Prod");
    assert_eq!(name(&[("cluster-name", "Prod"), ("shoal.datacenter", "east")]), "east");
}
