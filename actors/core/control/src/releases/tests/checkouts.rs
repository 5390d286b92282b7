//! Releases of services that share a volume with project files.

use shoal_model::{Checkout, ConflictChoice, Mount, MountKind, Upload, UploadRef, VolumeCopy, VolumeScope};
use shoal_state::testkit::{data_mount, node_id};
use shoal_state::uploads::UploadWrite;

use super::super::preparations;
use super::*;

const VOLUME: &str = "shop_project-site";

fn upload(version: u8) -> UploadRef {
    UploadRef { id: Digest([version; 32]), manifest: Digest([version; 32]) }
}

impl Entry {
    fn files(self, version: u8) -> Self {
        let checkout = Some(Checkout { upload: upload(version), path: "site".into(), is_file: false });
        let mount = Mount { checkout, target: "/site".into(), ..data_mount(MountKind::Volume, VOLUME) };
        self.task(|task| task.container.mounts.push(mount))
    }
}

impl World {
    fn with_files(entries: &[Entry]) -> Self {
        let mut world = Self::project();
        for version in 1..=2 {
            let upload = Upload {
                stack: STACK.into(),
                image: upload(version),
                architecture: String::new(),
                layers: Vec::new(),
                holders: [node_id(1)].into(),
                renewed_at: Timestamp(0),
            };
            world.write(UploadWrite::Add(upload).into());
        }

        let copy = VolumeCopy { scope: VolumeScope::Local, stamp: None, created_by: None };
        world.write(Write::NodeVolumes {
            node: node_id(1),
            added: vec![(VOLUME.into(), copy)],
            removed: Vec::new(),
        });

        assert_eq!(world.deploy(entries), ReleasePhase::Succeeded);
        world
    }

    /// Makes the task of a service fail, and returns whether its successor has outdated files.
    fn restarts_outdated(&mut self, key: &str) -> bool {
        let live = |world: &Self| {
            let mut tasks = world.state.tasks_of_service(world.service(key).id);
            tasks.find(|task| task.is_live()).cloned().unwrap()
        };

        let failed = live(self).id;
        self.report(failed, TaskState::Failed);
        self.run_for(20 * SECOND);
        live(self).has_outdated_files
    }
}

#[test]
fn task_that_restarts_during_a_release_has_outdated_files() {
    let stack = |image, version| {
        [app("web", image).files(version), app("worker", "worker").files(version).after("web")]
    };
    let mut world = World::with_files(&stack("web", 1));
    assert!(!world.restarts_outdated("worker"));

    world.submit(&stack("sick", 2));
    world.run_for(20 * SECOND);

    assert!(world.restarts_outdated("worker"));
}

#[test]
fn failed_release_returns_all_services_to_their_files() {
    let data = |task: &mut TaskSpec| task.container.mounts.push(data_mount(MountKind::Volume, "data"));
    let stack = |image, version| {
        [
            app("db", "db").files(version).task(data),
            app("worker", "worker").files(version).after("db"),
            app("web", image).files(version).after("worker").rolls_back(),
        ]
    };
    let mut world = World::with_files(&stack("web", 1));

    world.deploy(&stack("bad", 2));

    let upload_of = |key| world.service(key).spec.task.container.mounts[0].upload().unwrap();
    assert_eq!(["db", "worker", "web"].map(upload_of), [1, 1, 1].map(upload));
    assert_eq!(["db", "worker", "web"].map(|key| world.restarts_outdated(key)), [false; 3]);
}

#[test]
fn restart_of_an_orphan_does_not_return_the_files_of_the_others() {
    let mut world = World::with_files(&[app("web", "web").files(1), app("old", "old").files(1)]);
    let release = Release { prune: false, ..world.release(&[app("web", "web").files(2)]) };
    world.write(ReleaseWrite::Submit(release).into());
    assert_eq!(world.settle(), ReleasePhase::Succeeded);

    let (id, mut spec) = (world.service("old").id, world.service("old").spec.clone());
    Arc::make_mut(&mut spec.task).force_update += 1;
    world.write(Write::ServiceSpec(id, spec));
    world.run_for(20 * SECOND);

    assert_eq!(["web", "old"].map(|key| world.restarts_outdated(key)), [false, true]);
}

#[test]
fn choice_reaches_the_volume_of_an_unchanged_or_stopped_service() {
    for replicas in [0, 1] {
        let stack = [app("web", "web").files(1).mode(ServiceMode::Replicated { replicas })];
        let mut world = World::with_files(&stack);
        world.prepared = Some(PreparationResults::new());

        let release = Release { on_conflict: Some(ConflictChoice::Keep), ..world.release(&stack) };
        world.write(ReleaseWrite::Submit(release).into());
        world.run_for(20 * SECOND);

        let found = preparations(&world.state, world.latest());
        let choices = found.iter().map(|it| (it.node, it.image.check.as_ref().unwrap().on_conflict));
        assert_eq!(Vec::from_iter(choices), [(node_id(1), Some(ConflictChoice::Keep))]);
    }
}
