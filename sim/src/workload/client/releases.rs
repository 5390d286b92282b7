//! Client operations that submit, roll back and cancel releases, and remove their stacks.

use std::sync::Arc;

use shoal_actors::api::NodeApi as _;
use shoal_actors::node::Node;
use shoal_control::release_admission::{Reason, ReleaseError, admit_release, rollback};
use shoal_model::labels::{IMAGE_UPDATE, STACK_LABEL, stack_of};
use shoal_model::one_off::Overrides;
use shoal_model::release::{Condition, Origin, Release, ReleasePhase, ReleaseService};
use shoal_model::{
    Author, Digest, Mount, MountKind, ReleaseId, ResolvedImage, RestartCondition, Service, ServiceId,
    TaskSpec, Timestamp,
};
use shoal_state::releases::{ReleaseWrite, data_restored};
use shoal_state::store::{Expect, State, Write};

use super::expectation::Outcome;
use super::spec::spec;
use super::{Client, pick};
use crate::engine::containers::{CRASHES, ENDS};
use crate::hooks::clock;
use crate::workload::apps::DATA_PATH;
use crate::workload::operations::{Rollout, Shape};
use crate::workload::releases::{
    AFTER_ENV, Defect, PART_ENV, ReleaseAction, STACK_WITH_DATA, STACKS, UPDATE_AFTER_ENV,
};

/// The number for which [`spec`] adds a published port, and no labels.
const SPEC_NUMBER: u64 = 1;

impl Client {
    pub(super) async fn use_releases(&self, node: &Node, state: &State, number: u64, action: ReleaseAction) {
        let Some(&stack) = pick(&STACKS, number) else { return };

        match action {
            ReleaseAction::Deploy(Some(Defect::OtherVolume)) => self.try_other_volume(state),
            ReleaseAction::Restore => {
                let restored = data_restored(state, &format!("{stack}_db"), Timestamp::default());
                let is_pinned = state.volume(&format!("{stack}_db")).is_some_and(|it| !it.pins.is_empty());

                if let Some(restored) = restored.filter(|_| is_pinned) {
                    self.repeat_release(node, state, stack, vec![restored], |_| ()).await;
                }
            }
            ReleaseAction::UpdateImage => {
                let digest = Digest([number as u8; 32]);
                self.repeat_release(node, state, stack, Vec::new(), |it| update_image(it, digest)).await;
            }
            ReleaseAction::Deploy(defect) => {
                self.submit_release(node, state, self.new_release(state, stack, defect)).await
            }
            ReleaseAction::Rollback => {
                let earlier =
                    rollback(state, stack, None, None, Author::Cluster, &mut *self.rng.borrow_mut());
                if let Ok(earlier) = earlier {
                    self.submit_release(node, state, earlier.release).await;
                }
            }
            ReleaseAction::Cancel => {
                let Some(active) = state.releases().active(stack) else { return };
                let cancel = ReleaseWrite::Cancel { id: active.id, by: Author::Cluster };
                self.propose(
                    node,
                    &format!("cancel the release of {stack}"),
                    Vec::new(),
                    vec![cancel.into()],
                )
                .await;
            }
            ReleaseAction::Remove => {
                for service in services_of(state, stack) {
                    self.remove_service(node, service).await;
                }
            }
        }
    }

    /// Deploys a working release to each stack whose latest one has failed, as its team would.
    pub async fn repair_stacks(&self, node: &Node) {
        let Ok(state) = node.state() else { return };

        for stack in STACKS {
            let phase = state.releases().latest(stack).map(|latest| latest.status.phase);
            if phase.is_some_and(|phase| phase.is_finished() && phase != ReleasePhase::Succeeded) {
                self.submit_release(node, &state, self.new_release(&state, stack, None)).await;
            }
        }
    }

    /// Returns a violation for each stack that ends at an earlier release than it has accepted.
    pub(super) fn lost_releases(&self, state: &State) -> Vec<String> {
        let memory = self.memory.borrow();
        let lost = memory.releases.iter().filter(|(stack, index)| match state.releases().latest(stack) {
            Some(latest) => latest.meta.spec_version < **index,
            None => services_of(state, stack).next().is_some(),
        });

        lost.map(|(stack, index)| format!("stack {stack} has lost the release accepted at index {index}"))
            .collect()
    }

    /// Requires that a release cannot give the database another volume once it has data.
    fn try_other_volume(&self, state: &State) {
        let name = format!("{STACK_WITH_DATA}_db");
        let has_data = state.service_named(&name).is_some() && state.volume_pin(&name, &name).is_some();
        let release = self.new_release(state, STACK_WITH_DATA, Some(Defect::OtherVolume));

        let admitted = admit_release(state, None, &release, clock()(), &mut *self.rng.borrow_mut());
        if has_data && admitted.is_ok() {
            self.memory.borrow_mut().broken.push(format!("a release may start {name} on another volume"));
        }
    }

    /// Submits a changed copy of the stack's latest release after `writes`, if that has succeeded.
    async fn repeat_release(
        &self,
        node: &Node,
        state: &State,
        stack: &str,
        mut writes: Vec<Write>,
        change: impl FnOnce(&mut Release),
    ) {
        let latest = state.releases().latest(stack).filter(|it| it.status.phase == ReleasePhase::Succeeded);
        let Some(latest) = latest.filter(|it| it.origin == Origin::Deploy) else { return };

        let id = ReleaseId::random(&mut *self.rng.borrow_mut());
        let mut release = Release { id, ..Release::clone(latest) };
        change(&mut release);

        let text = format!("release {stack} again: {:?}", release.origin);
        let expects = vec![Expect::LatestRelease { stack: stack.to_owned(), number: latest.number }];
        writes.push(ReleaseWrite::Submit(release).into());
        self.propose(node, &text, expects, writes).await;
    }

    async fn submit_release(&self, node: &Node, state: &State, release: Release) {
        let stack = release.stack.clone();
        let text = format!("release {stack}: {:?}", release.origin);

        let admitted = admit_release(state, None, &release, clock()(), &mut *self.rng.borrow_mut()).map(drop);
        if admitted.as_ref().is_err_and(is_forecast) {
            return;
        }
        if let Err(error) = admitted {
            return self
                .memory
                .borrow_mut()
                .broken
                .push(format!("{text}: a valid release was rejected: {error:?}"));
        }

        let writes = vec![Write::from(ReleaseWrite::Submit(release))];
        if let Outcome::Done(index) = self.propose(node, &text, Vec::new(), writes).await {
            let mut memory = self.memory.borrow_mut();
            let newest = memory.releases.entry(stack).or_default();
            *newest = index.max(*newest);
        }
    }

    fn new_release(&self, state: &State, stack: &str, defect: Option<Defect>) -> Release {
        let mut services = Draft { stack, version: self.next_name().number, defect }.services();

        let rng = &mut *self.rng.borrow_mut();
        for service in &mut services {
            let existing = state.service_named(&service.spec.name);
            service.id = existing.map_or_else(|| ServiceId::random(rng), |it| it.id);
        }
        Release::new(ReleaseId::random(rng), stack, Author::Cluster, services)
    }
}

/// Returns whether a release was refused only because a fault has left its tasks without a node.
fn is_forecast(error: &ReleaseError) -> bool {
    matches!(error, ReleaseError::Services(all) if all.iter().all(|it| matches!(*it.reason, Reason::Forecast(_))))
}

fn update_image(release: &mut Release, digest: Digest) {
    release.origin = Origin::ImageUpdate { digest };

    for service in release.services.iter_mut().filter(|it| it.key == "db").map(Arc::make_mut) {
        service.spec.labels.insert(IMAGE_UPDATE.key.to_owned(), "apply".to_owned());
        task_of(service).container.resolved_image = Some(ResolvedImage::Registry(digest));
    }
}

fn services_of<'a>(state: &'a State, stack: &'a str) -> impl Iterator<Item = &'a Arc<Service>> {
    state.regular_services().filter(move |service| stack_of(&service.spec.labels) == Some(stack))
}

fn task_of(service: &mut ReleaseService) -> &mut TaskSpec {
    Arc::make_mut(&mut service.spec.task)
}

/// The stack file of one release. Its version is unique, so every service changes.
struct Draft<'a> {
    stack: &'a str,
    version: u64,
    defect: Option<Defect>,
}

impl Draft<'_> {
    /// Returns the chain of `db`, `migrate`, the `pre_start` command `seed`, `api` and `web`,
    /// and a `worker` without dependencies.
    fn services(&self) -> Vec<ReleaseService> {
        let mut db = self.service("db", None, 1, Shape::Checked);
        let is_renamed = self.defect == Some(Defect::OtherVolume);
        self.mount(&mut db, if is_renamed { "other" } else { "db" });
        task_of(&mut db).container.image = format!("database:{}", self.version % 2);

        let mut migrate = self.service("migrate", Some("db"), 1, Shape::Job { concurrent: 1, on_all: false });
        migrate.needs.insert("db".into(), Condition::Healthy);
        task_of(&mut migrate).restart.condition = RestartCondition::None;
        task_of(&mut migrate).container.image = self.migration_image(Defect::Job);

        let mut api = self.service("api", Some("seed"), 2, Shape::Checked);
        api.needs.insert("migrate".into(), Condition::Completed);
        api.pre_start.push(Overrides {
            command: vec!["seed".into()],
            image: self.migration_image(Defect::PreStart),
            env: self.env("seed", Some("migrate")),
            ..Overrides::default()
        });

        let mut web = self.service("web", Some("api"), 2, Shape::Plain);
        web.needs.insert("api".into(), Condition::Started);
        if matches!(self.defect, Some(Defect::Crash { .. })) {
            task_of(&mut web).container.image = format!("{CRASHES}1");
        }

        let mut worker = self.service("worker", None, 1, Shape::Plain);
        task_of(&mut worker).container.env.push(format!("{UPDATE_AFTER_ENV}seed.{}", self.version));

        if matches!(self.defect, Some(Defect::Worker { .. })) {
            task_of(&mut worker).container.image = format!("{CRASHES}1");
        }

        self.mount(&mut worker, "uploads");
        worker.is_built = true;

        vec![worker, web, api, migrate, db]
    }

    fn mount(&self, service: &mut ReleaseService, volume: &str) {
        let (source, target) = (format!("{}_{volume}", self.stack), DATA_PATH.to_owned());
        let mount = Mount { kind: MountKind::Volume, source, target, ..Mount::default() };

        task_of(service).container.mounts.extend((self.stack == STACK_WITH_DATA).then_some(mount));
    }

    fn service(&self, key: &str, after: Option<&str>, replicas: u64, shape: Shape) -> ReleaseService {
        let rollout = Rollout::Monitored {
            parallelism: 1,
            start_first: key == "web",
            rolls_back: !matches!(
                self.defect,
                Some(Defect::Crash { rolls_back: false } | Defect::Worker { rolls_back: false })
            ),
            delay_ms: 0,
            max_failure_millionths: 0,
        };

        let mut spec = spec(&format!("{}_{key}", self.stack), SPEC_NUMBER, replicas, shape, rollout);
        spec.labels.insert(STACK_LABEL.to_owned(), self.stack.to_owned());
        Arc::make_mut(&mut spec.task).container.env.extend(self.env(key, after));
        ReleaseService::new(key, ServiceId::default(), spec)
    }

    fn env(&self, part: &str, after: Option<&str>) -> Vec<String> {
        let version = self.version;
        let after = after.map(|after| format!("{AFTER_ENV}{after}.{version}"));
        [format!("{PART_ENV}{part}.{version}")].into_iter().chain(after).collect()
    }

    fn migration_image(&self, fails_with: Defect) -> String {
        format!("{ENDS}{}:1", u8::from(self.defect == Some(fails_with)))
    }
}
