//! Tests of one-off jobs and migrations.

use shoal_agent::image::Refresh;
use shoal_model::labels::STACK_LABEL;
use shoal_model::one_off::{Overrides, Purpose, derive};
use shoal_model::release::{Condition, Release, ReleasePhase, ReleaseService};
use shoal_model::{Author, Content, ContentId, ContentKind, ContentSpec, Grant, ReleaseId, Secret};
use shoal_state::protection::Group;
use shoal_state::releases::{Progress, ReleaseWrite};
use shoal_state::testkit;

use super::with_scheduler::*;
use super::*;
use crate::admission::{Facts, ImageFact, ServiceRequest, Target, Update, admit};
use crate::orchestrator::{JobOutcome, job_outcome, task_counts};

const PARENT: ServiceId = ServiceId::from_u128(800);

fn parent(replicas: u64, task: TaskSpec) -> ServiceSpec {
    ServiceSpec {
        mode: ServiceMode::Replicated { replicas },
        task: Arc::new(task),
        labels: [(STACK_LABEL.into(), "shop".into())].into(),
        ..testkit::service(1, "shop_web").spec
    }
}

fn add(world: &mut World, service: Service) {
    world.write(Write::ServiceCreate(Box::new(service)));
    world.wait(seconds(2));
}

fn add_job(world: &mut World, parent: &ServiceSpec, purpose: Purpose) -> Arc<Task> {
    add(world, derive(S, parent, purpose, &Overrides::default()));
    world.live_in(1)
}

fn with_job(purpose: Purpose, task: TaskSpec) -> (World, Arc<Task>) {
    let (mut world, parent) = (World::scheduled(3), parent(1, task));
    add(&mut world, Service::new(PARENT, parent.clone()));
    let task = add_job(&mut world, &parent, purpose);
    (world, task)
}

fn with_migration() -> (World, Arc<Task>) {
    let mut world = World::scheduled(3);
    let mut web = ReleaseService::new("web", PARENT, parent(1, spec("a")));
    web.needs.insert("migrate".into(), Condition::Completed);
    let mode = ServiceMode::ReplicatedJob { completions: 1, concurrent: 1 };
    let job = ServiceSpec { name: "shop_migrate".into(), mode, ..web.spec.clone() };

    let (id, services) = (ReleaseId::from_u128(1), vec![web, ReleaseService::new("migrate", S, job.clone())]);
    world.write(ReleaseWrite::Submit(Release::new(id, "shop", Author::Cluster, services)).into());
    let progress = Progress::of(world.state.releases().get(id).unwrap());
    world.write(ReleaseWrite::Progress(Progress { phase: Some(ReleasePhase::Running), ..progress }).into());

    add(&mut world, Service::new(S, job));
    let task = world.live_in(1);
    (world, task)
}

fn outcome(world: &World) -> JobOutcome {
    job_outcome(&world.state, world.state.service(S).unwrap())
}

fn assert_failed_once(world: &World, text: &str) {
    let outcome = outcome(world);
    assert!(matches!(&outcome, JobOutcome::Failed { reason, .. } if reason.contains(text)), "{outcome:?}");
    assert_eq!(world.tasks().len(), 1);
}

#[test]
fn lost_node_fails_the_job_without_a_second_copy() {
    let step = |task| with_job(Purpose::PreStart, task);
    for (mut world, task) in [step(spec("a")), step(with_volume("data")), with_migration()] {
        world.node_state(task.node_id.unwrap(), NodeState::Down);
        world.wait(seconds(30));
        assert_failed_once(&world, "is down");

        world.elect();
        world.node_state(task.node_id.unwrap(), NodeState::Ready);
        world.settle();
        assert_failed_once(&world, "is down");
    }
}

#[test]
fn preempted_migration_is_not_replaced() {
    let (mut world, task) = with_migration();
    world.write(Write::TaskDesired(task.id, TaskState::Shutdown));
    world.settle();
    assert_failed_once(&world, "it was stopped");
}

#[test]
fn migration_finishes_on_a_drained_node() {
    let (mut world, task) = with_migration();
    world.availability(task.node_id.unwrap(), Availability::Drain);
    world.wait(seconds(60));
    assert_eq!((world.live_in(1).id, outcome(&world)), (task.id, JobOutcome::Unfinished));
}

#[test]
fn migration_runs_again_for_a_new_image_but_not_for_a_new_secret() {
    let (mut world, task) = with_migration();
    world.report(task.id, TaskState::Complete);

    let (kind, content, name) = (ContentKind::Secret, ContentId::from_u128(1), "key".to_owned());
    let spec = ContentSpec {
        kind,
        name: name.clone(),
        labels: BTreeMap::new(),
        is_template: false,
        data: Secret(vec![1]),
    };
    world.write(Write::ContentCreate(Box::new(Content { meta: Meta::default(), id: content, spec })));
    let grant = Grant { kind, content, name, target: "key".into(), uid: 0, gid: 0, mode: 0o444 };

    for (image, expected) in [("a", JobOutcome::Succeeded), ("b", JobOutcome::Unfinished)] {
        let job = world.state.service(S).unwrap();
        let mut update = Update { refresh: Refresh::OnChange, ..job.spec.clone().into() };
        let container = &mut Arc::make_mut(&mut update.spec.task).container;
        (container.image, container.grants) = (image.into(), vec![grant.clone()]);

        let facts = Facts { now: world.now, is_fresh: true, image: ImageFact::Skipped };
        let request = ServiceRequest::Update { target: Target::of(job), update };
        let admitted = admit(&world.state, None, request, &facts).unwrap();
        world.write_all(admitted.writes);
        world.settle();
        assert_eq!(outcome(&world), expected);
    }
}

#[test]
fn step_fails_at_its_deadline() {
    let (mut world, _) = with_job(Purpose::PreStart, spec("a"));
    world.settle();
    assert_failed_once(&world, "deadline of 600 s");
}

#[test]
fn attached_command_starts_and_ends_with_its_client() {
    let (mut world, _) = with_job(Purpose::Attached, spec("a"));
    for (starts, expected) in [(false, TaskState::Ready), (true, TaskState::Running)] {
        world.write(Write::RunRenew { job: S, starts });
        world.wait(seconds(50));
        assert_eq!(world.live_in(1).status.state, expected);
    }

    world.wait(seconds(11));
    assert!(world.state.service(S).is_none() && world.tasks().is_empty());
}

#[test]
fn detached_command_is_removed_only_after_it_has_ended() {
    let (mut world, task) = with_job(Purpose::Detached, spec("a"));
    world.settle();
    assert_eq!(outcome(&world), JobOutcome::Unfinished);

    world.report(task.id, TaskState::Failed);
    world.wait(seconds(30));
    assert_failed_once(&world, "");
    world.wait(seconds(31));
    assert!(world.state.service(S).is_none());
}

#[test]
fn job_is_removed_with_its_parent() {
    let (mut world, _) = with_job(Purpose::Detached, spec("a"));
    world.write(Write::ServiceRemove(PARENT));
    assert_eq!(world.state.services().len(), 0);
}

#[test]
fn job_is_a_writer_of_its_parents_volume_and_has_no_pin() {
    for (source, name) in [("data", "data"), ("{{.Service.Name}}-{{.Task.Slot}}", "shop_web-1")] {
        let (world, task) = with_job(Purpose::Detached, with_volume(source));

        assert!(task.volumes.contains_key(name));
        assert_eq!(Group::of(&world.state, name).unwrap().tasks_on(task.node_id.unwrap()).count(), 2);
        assert_eq!(Vec::from_iter(world.state.volume(name).unwrap().pins.keys()), ["shop_web"]);
    }
}

#[test]
fn new_service_finds_the_data_of_its_step() {
    let (mut world, parent) = (World::scheduled(3), parent(2, with_volume("data")));
    let task = add_job(&mut world, &parent, Purpose::PreStart);
    world.report(task.id, TaskState::Complete);

    add(&mut world, Service::new(PARENT, parent));
    assert_eq!(world.placement(PARENT), [task.node_id.unwrap().as_u128(); 2]);
}

#[test]
fn job_does_not_pin_replicas_that_have_their_own_data() {
    let (mut world, parent) = (World::scheduled(3), parent(3, with_volume("data")));
    add(&mut world, Service::new(PARENT, parent.clone()));

    assert_eq!(add_job(&mut world, &parent, Purpose::PreStart).status.state, TaskState::Running);
    assert!(world.state.volume("data").unwrap().pins.is_empty());
}

#[test]
fn job_has_its_own_name_at_any_minimum_version() {
    let world = World::scheduled(1);
    let job = Box::new(derive(S, &parent(1, spec("a")), Purpose::PreStart, &Overrides::default()));
    let facts = Facts { now: world.now, is_fresh: true, image: ImageFact::Skipped };

    let writes = admit(&world.state, None, ServiceRequest::OneOff { job }, &facts).unwrap().writes;
    assert!(matches!(&writes[..], [Write::ServiceCreate(job)] if job.spec.task.job_name.is_some()));
}

#[test]
fn unschedulable_command_fails_with_the_reason() {
    for purpose in [Purpose::Attached, Purpose::Detached] {
        let mut task = spec("a");
        task.placement.constraints.push("node.labels.zone==none".parse().unwrap());
        let (mut world, _) = with_job(purpose, task);
        assert_eq!(outcome(&world), JobOutcome::Unfinished);

        world.wait(seconds(30));
        assert_failed_once(&world, "within 30 s: no suitable node (scheduling constraints");
    }
}

#[test]
fn task_that_completes_while_it_is_stopped_counts_as_completed() {
    let (mut world, task) = with_migration();
    world.write(Write::TaskDesired(task.id, TaskState::Shutdown));
    world.report(task.id, TaskState::Complete);

    assert_eq!(task_counts(&world.state, world.state.service(S).unwrap()).completed, 1);
}
