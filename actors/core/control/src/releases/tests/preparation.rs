//! Releases whose nodes fetch the new images before any task stops.

use shoal_model::{MountKind, NodeId, NodeStatus, UpdateOrder};
use shoal_state::testkit::{data_mount, node_id};

use super::super::{Preparation, preparations, prepared_image};
use super::*;

fn db(image: &str) -> Entry {
    app("db", image).task(|task| {
        task.container.mounts.push(data_mount(MountKind::Volume, "data"));
        task.container.env.push("PASSWORD=a".into());
    })
}

impl World {
    /// Deploys `before`, and submits `after`, which waits for its preparations.
    fn preparing(before: &[Entry], after: &[Entry]) -> Self {
        let mut world = Self { prepared: Some(PreparationResults::new()), ..Self::new() };
        assert_eq!(world.deploy(before), ReleasePhase::Succeeded);
        world.started.clear();

        world.submit(after);
        world.run_for(60 * SECOND);
        world
    }

    fn preparations(&self) -> Vec<Preparation> {
        preparations(&self.state, self.latest())
    }

    fn targets(&self) -> Vec<(String, NodeId)> {
        self.preparations().iter().map(|it| (it.image.container.image.clone(), it.node)).collect()
    }

    fn end_preparations(&mut self, image: &str, result: &Result<(), String>) {
        let ended = self.preparations().into_iter().filter(|it| it.image.container.image == image);
        self.prepared.as_mut().unwrap().extend(ended.map(|it| (it.key(), result.clone())));
    }

    fn node_of(&self, key: &str) -> NodeId {
        let mut tasks = self.state.tasks_of_service(self.service(key).id);
        tasks.find(|task| task.is_live()).and_then(|task| task.node_id).unwrap()
    }
}

#[test]
fn no_step_begins_until_every_changed_service_is_prepared_on_its_node() {
    let stack =
        |version| [db(&format!("db:{version}")), app("web", &format!("web:{version}")), app("same", "same")];
    let mut world = World::preparing(&stack(1), &stack(2));
    assert_eq!(
        world.targets(),
        [("db:2".into(), world.node_of("db")), ("web:2".into(), world.node_of("web"))]
    );

    world.end_preparations("db:2", &Ok(()));
    world.run_for(60 * SECOND);
    assert!(world.latest().status.steps.is_empty());

    world.end_preparations("web:2", &Ok(()));
    assert_eq!(world.settle(), ReleasePhase::Succeeded);
}

#[test]
fn missing_image_of_a_new_service_fails_the_release_before_a_task_stops() {
    let mut world = World::preparing(&[db("db:1")], &[db("db:2"), app("new", "missing").after("db")]);

    world.end_preparations("missing", &Err("no such image".into()));

    assert_eq!(world.settle(), ReleasePhase::Failed);
    assert_eq!(*world.cause(), FailureCause::Preparation("no such image".into()));
    assert_eq!((world.images(), world.started.len()), (vec!["db:1"], 0));
}

#[test]
fn global_services_and_the_images_of_commands_are_prepared() {
    let agent = |image| app("agent", image).mode(ServiceMode::Global);
    let idle = app("idle", "idle").mode(ServiceMode::Replicated { replicas: 0 });
    let world = World::preparing(&[agent("a:1")], &[agent("a:2"), app("web", "web").pre_start("tool"), idle]);

    let images = Vec::from_iter(world.targets().into_iter().map(|(image, _)| image));
    assert_eq!(images, ["a:2", "a:2", "web", "tool"]);
}

#[test]
fn node_that_is_down_does_not_block_the_release() {
    let web = |image| app("web", image).mode(ServiceMode::Replicated { replicas: 2 });
    let mut world = World::preparing(&[web("web:1")], &[web("web:2")]);
    assert_eq!(world.targets().len(), 2);

    let down = NodeStatus::new(NodeState::Down, "", world.now);
    world.write(Write::NodeStatus(node_id(2), down));
    assert_eq!(world.targets(), [("web:2".into(), node_id(1))]);

    world.end_preparations("web:2", &Ok(()));
    assert_eq!(world.settle(), ReleasePhase::Succeeded);
}

#[test]
fn only_the_preparing_node_gets_the_image_and_only_until_the_release_ends() {
    let mut world = World::preparing(&[db("db:1")], &[db("db:2")]);
    let (task, node) = world.preparations()[0].key();
    let other = if node == node_id(1) { node_id(2) } else { node_id(1) };

    let container = prepared_image(&world.state, node, task).unwrap().container.clone();
    assert_eq!((container.mounts.len(), container.env.len()), (1, 0));
    assert_eq!(prepared_image(&world.state, other, task), None);

    world.cancel();
    assert_eq!(world.settle(), ReleasePhase::Canceled);
    assert_eq!(prepared_image(&world.state, node, task), None);
}

#[test]
fn new_task_starts_on_the_node_that_was_prepared() {
    for order in [UpdateOrder::StopFirst, UpdateOrder::StartFirst] {
        let config = UpdateConfig { order, ..UpdateConfig::default() };
        let web = |image| app("web", image).with(|it| it.spec.update = Some(config.clone()));
        let others = app("others", "others").mode(ServiceMode::Replicated { replicas: 4 });
        let mut world = World::preparing(&[web("web:1"), others.clone()], &[web("web:2"), others]);
        let node = world.node_of("web");

        world.add_node(3);
        world.end_preparations("web:2", &Ok(()));
        world.run_for(60 * SECOND);

        assert!(world.images().contains(&"web:2"));
        assert_eq!(world.node_of("web"), node);
    }
}
