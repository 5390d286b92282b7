//! Tests of image updates, from the lookup to the end of the release.

use shoal_agent::image::LookupError;
use shoal_model::labels::{IMAGE_UPDATE, IMAGE_UPDATE_SCHEDULE};
use shoal_state::store::Write;

use super::*;
use crate::image_updates::{due_lookups, followed_digest};
use crate::release_admission::rollback;

const DAY: Duration = Duration::from_secs(86_400);
const OLD: Digest = Digest([1; 32]);
const NEW: Digest = Digest([2; 32]);
const NEWER: Digest = Digest([3; 32]);

impl Entry {
    fn resolved(self, digest: Digest) -> Self {
        self.task(|task| task.container.resolved_image = Some(ResolvedImage::Registry(digest)))
    }
}

fn following(key: &str, image: &str) -> Entry {
    app(key, image).resolved(OLD).label(IMAGE_UPDATE.key, "apply")
}

impl World {
    fn start_updates(&mut self) {
        let plan = crate::image_updates::decide(&self.cluster.state, self.cluster.now, &mut self.rng);
        self.commit_steps(plan.steps);
    }

    /// Makes the lookups that are due after `time`, and returns their number.
    fn look_up(&mut self, time: Duration, found: &Result<Digest, LookupError>) -> usize {
        self.start_updates();
        self.pass(time);

        for count in 0..100 {
            let (state, now) = (self.state.clone(), self.now);
            let Some(lookup) = due_lookups(&state, now).pop() else { return count };
            self.commit_steps(lookup.record(&state, found, now));
        }
        panic!("the lookups never ended");
    }

    fn publish(&mut self, digest: Digest) -> ReleasePhase {
        self.look_up(DAY, &Ok(digest));
        self.start_updates();
        self.settle()
    }

    fn digest(&self, key: &str) -> Digest {
        followed_digest(&self.service(key).spec.task.container).unwrap()
    }

    fn reports_problem(&self, kind: ProblemKind, text: &str) -> bool {
        self.problems().iter().any(|problem| problem.kind == kind && problem.cause.contains(text))
    }
}

#[test]
fn services_with_one_tag_share_a_lookup_and_a_release() {
    let mut world = World::running(&[following("a", "app"), following("b", "docker.io/library/app:latest")]);
    assert_eq!(world.look_up(SECOND, &Ok(NEW)), 0);
    assert_eq!(world.look_up(DAY, &Ok(OLD)), 1);

    assert_eq!(world.publish(NEW), ReleasePhase::Succeeded);
    world.publish(NEW);

    assert_eq!((world.latest().number, world.digest("a"), world.digest("b")), (2, NEW, NEW));
}

#[test]
fn update_runs_only_its_own_migrations_and_keeps_drift() {
    let mut world = World::running(&[
        following("web", "app").pre_start("step").needs("migrate", Condition::Completed),
        job("migrate", "app").resolved(OLD),
        job("seed", "seed"),
        app("worker", "app").resolved(OLD).pre_start("other"),
    ]);
    for id in ["web", "worker"].map(|key| world.service(key).id) {
        world.change_task(id, |task| task.container.user = "manual".into());
    }
    world.run_for(60 * SECOND);
    world.started.clear();

    assert_eq!(world.publish(NEW), ReleasePhase::Succeeded);

    assert_eq!(world.started, ["app", "step", "app"]);
    assert_eq!(["migrate", "web", "worker"].map(|key| world.digest(key)), [NEW, NEW, OLD]);
    assert!(["web", "worker"].iter().all(|key| world.service(key).spec.task.container.user == "manual"));
}

#[test]
fn broken_digest_is_rolled_back_and_not_tried_again() {
    let mut world = World::running(&[following("web", "app")]);
    assert_eq!(world.publish(BROKEN), ReleasePhase::RolledBack);

    world.publish(BROKEN);
    assert_eq!((world.latest().number, world.digest("web")), (2, OLD));
    assert!(world.reports_problem(ProblemKind::ImageUpdateAvailable, "skipped"));

    assert_eq!((world.publish(NEW), world.digest("web")), (ReleasePhase::Succeeded, NEW));
}

#[test]
fn rollback_of_a_users_deployment_is_not_undone() {
    let mut world = World::running(&[following("web", "app")]);
    world.deploy(&[following("web", "app").resolved(NEW)]);
    let back = rollback(&world.cluster.state, STACK, None, None, Author::Cluster, &mut world.rng).unwrap();
    world.write(ReleaseWrite::Submit(back.release).into());
    world.settle();

    world.publish(NEW);

    assert_eq!((world.latest().number, world.digest("web")), (3, OLD));
}

#[test]
fn pending_update_yields_to_a_deployment() {
    let mut world = World::running(&[following("web", "app")]);
    world.look_up(DAY, &Ok(NEW));
    let raced = crate::image_updates::decide(&world.cluster.state, world.cluster.now, &mut world.rng);

    world.submit(&[following("web", "app").resolved(NEWER)]);
    let step = raced.steps[0].clone();
    assert!(world.try_commit(step.expects, step.writes).is_err());

    world.start_updates();
    world.settle();
    world.start_updates();
    assert_eq!((world.latest().number, world.digest("web")), (2, NEWER));
}

#[test]
fn notify_reports_a_digest_until_the_image_changes() {
    let web = following("web", "app").label(IMAGE_UPDATE.key, "notify");
    let mut world = World::running(std::slice::from_ref(&web));

    world.publish(NEW);
    assert_eq!(world.digest("web"), OLD);
    assert!(world.reports_problem(ProblemKind::ImageUpdateAvailable, &NEW.to_string()));

    world.deploy(&[web.resolved(NEWER)]);
    assert!(!world.reports_problem(ProblemKind::ImageUpdateAvailable, ""));
}

#[test]
fn failed_lookup_is_reported_and_retried_three_times() {
    let mut world = World::running(&[following("web", "app")]);
    let denied = Err(LookupError::Rejected("token expired".into()));

    world.look_up(DAY, &denied);
    assert!(world.reports_problem(ProblemKind::ImageUpdateFailed, "token expired"));
    assert_eq!((0..20).map(|_| world.look_up(300 * SECOND, &denied)).sum::<usize>(), 3);

    world.publish(OLD);
    assert!(!world.reports_problem(ProblemKind::ImageUpdateFailed, ""));
}

#[test]
fn tag_is_looked_up_at_most_once_in_each_minute() {
    let mut world =
        World::running(&[following("web", "app").label(IMAGE_UPDATE_SCHEDULE.key, "* * * * * *")]);

    assert_eq!((0..12).map(|_| world.look_up(10 * SECOND, &Ok(OLD))).sum::<usize>(), 2);
}

#[test]
fn image_without_a_registrys_tag_is_not_looked_up() {
    for image in ["local".to_owned(), format!("app@{OLD}")] {
        let mut world = World::running(&[app("web", &image).label(IMAGE_UPDATE.key, "apply")]);

        assert_eq!(world.look_up(DAY, &Ok(NEW)), 0);
        assert!(world.reports_problem(ProblemKind::ImageUpdateFailed, "registry's tag"));
    }
}

#[test]
fn digest_in_a_name_is_replaced_unless_a_release_has_it() {
    let pinned = |key: &str| app(key, &format!("app:1@{OLD}")).label(IMAGE_UPDATE.key, "apply");
    let mut world = World::running(&[pinned("web")]);
    let Entry(plain) = pinned("plain");
    world.write(Write::ServiceCreate(Box::new(Service::new(plain.id, plain.spec))));

    world.publish(NEW);

    assert_eq!((world.digest("web"), world.digest("plain")), (OLD, NEW));
    assert!(world.reports_problem(ProblemKind::ImageUpdateFailed, "pins the digest"));
}
