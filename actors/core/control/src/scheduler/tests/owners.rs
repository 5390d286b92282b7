//! Tests for the nodes that previews avoid, and for those that are dedicated to a tenant.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use rand::SeedableRng as _;
use rand_chacha::ChaCha8Rng;
use shoal_agent::metrics_cache::MetricsCache;
use shoal_model::labels::{PLACEMENT_STRATEGY, STACK_LABEL};
use shoal_model::problems::{Problem, ProblemKind, Severity, Subject};
use shoal_model::{
    Availability, ClusterContainerSpec, EngineNetwork, Node, Preference, Role, Service, ServiceId,
    ServiceMode, ServiceSpec, TaskState,
};
use shoal_state::sources::{Source, SourceWrite};
use shoal_state::store::Write;
use shoal_state::tenancy::{PreviewSettings, Tenant};
use shoal_state::testkit::{self, Cluster, deref_to_cluster, node_id};

use super::cluster::{NOW, container, node};
use crate::orchestrator::{Orchestrator, is_uneven};
use crate::problems::problems;
use crate::scheduler::{Exposure, Scheduler};

const PREVIEW: &str = "shop-preview-a";

struct World {
    cluster: Cluster<Orchestrator>,
}

deref_to_cluster!(World, Orchestrator);

impl World {
    /// Returns a cluster with previews of `shop`, in which only node 1 is a manager.
    fn new(nodes: u128) -> Self {
        let mut cluster = Cluster::at(NOW);
        for number in 1..=nodes {
            let role = if number == 1 { Role::Manager } else { Role::Worker };
            cluster.write(Write::NodeCreate(Box::new(Node { role, ..node(number) })));
        }

        let settings = PreviewSettings {
            parent: "shop".into(),
            domain: "preview.example.com".into(),
            count_max: 5,
            lifetime: Duration::from_secs(3_600),
        };
        cluster.write(Write::Tenant(Box::new(Tenant::for_previews(settings))));
        Self { cluster: cluster.observed_by(Orchestrator::new) }
    }

    fn build_on(&mut self, number: u128, is_previews: bool) {
        let build_node = Some(node_id(number));
        let source = Source { stack: "shop".into(), is_previews, build_node, ..Source::default() };
        self.write(SourceWrite::Put(Box::new(source)).into());
    }

    fn dedicate(&mut self, number: u128) {
        self.label(node_id(number), "pool", "Previews");
        self.settle();

        let mut tenant = self.state.tenants().of_previews("shop").unwrap().clone();
        tenant.grants.insert("node:pool=previews".parse().unwrap());
        self.write(Write::Tenant(Box::new(tenant)));
        self.settle();
    }

    /// Runs a service with four replicas.
    fn run(&mut self, stack: &str, change: impl FnOnce(&mut ServiceSpec)) -> ServiceId {
        let id = self.next_id();
        let mut service = testkit::service(id, &format!("{stack}_s{id}"));
        service.spec.labels.insert(STACK_LABEL.into(), stack.into());
        service.spec.mode = ServiceMode::Replicated { replicas: 4 };
        Arc::make_mut(&mut service.spec.task).engine_network = Some(EngineNetwork::None);
        change(&mut service.spec);

        self.write(Write::ServiceCreate(Box::new(service)));
        self.settle();
        ServiceId::from_u128(id)
    }

    fn settle(&mut self) {
        for _ in 0..3 {
            let mut rng = ChaCha8Rng::seed_from_u64(self.state.applied());
            let plan = self.cluster.observer.decide(&self.cluster.state, NOW, &mut rng);
            self.commit_steps(plan.steps);

            let plan = Scheduler::new(&self.state).decide(&self.state, NOW);
            self.commit_steps(plan.steps);

            let assigned = self.state.tasks().filter(|task| task.status.state == TaskState::Assigned);
            for id in assigned.map(|task| task.id).collect::<Vec<_>>() {
                self.report(id, TaskState::Running);
            }
        }
    }

    fn service(&self, id: ServiceId) -> &Service {
        self.state.service(id).unwrap()
    }

    fn nodes_of(&self, id: ServiceId) -> Vec<u128> {
        let live = self.state.tasks_of_service(id).filter(|task| task.is_live());
        BTreeSet::from_iter(live.filter_map(|task| Some(task.node_id?.as_u128()))).into_iter().collect()
    }

    fn nodes_for(&mut self, stack: &str, change: impl FnOnce(&mut ServiceSpec)) -> Vec<u128> {
        let id = self.run(stack, change);
        self.nodes_of(id)
    }

    fn problem(&self) -> Option<Problem> {
        let all = problems(&self.state, Some(node_id(1)), &MetricsCache::default(), None, NOW);
        all.into_iter().find(|it| it.kind == ProblemKind::PreviewsOnManager)
    }
}

fn require(constraint: &str) -> impl FnOnce(&mut ServiceSpec) {
    move |spec| Arc::make_mut(&mut spec.task).placement.constraints.push(constraint.parse().unwrap())
}

fn global(spec: &mut ServiceSpec) {
    spec.mode = ServiceMode::Global;
}

#[test]
fn previews_use_the_least_exposed_node_that_is_eligible() {
    let mut world = World::new(4);
    world.build_on(2, false);
    world.build_on(3, true);
    assert_eq!(world.nodes_for("shop", |_| ()), [1, 2, 3, 4]);

    for best in [4, 3, 2, 1] {
        assert_eq!(world.nodes_for(PREVIEW, |_| ()), [best]);
        world.availability(node_id(best), Availability::Pause);
    }
}

#[test]
fn jobs_strategies_and_imports_of_previews_avoid_managers() {
    let mut world = World::new(2);

    let job = ServiceMode::ReplicatedJob { completions: 2, concurrent: 2 };
    assert_eq!(world.nodes_for(PREVIEW, |spec| spec.mode = job), [2]);

    for strategy in ["spread", "binpack", "random"] {
        let label =
            |spec: &mut ServiceSpec| _ = spec.labels.insert(PLACEMENT_STRATEGY.key.into(), strategy.into());
        assert_eq!(world.nodes_for(PREVIEW, label), [2], "{strategy}");
    }

    let chosen =
        |volume| Scheduler::new(&world.state).node_for_data(&world.state, &[volume], Vec::new(), NOW);
    assert_eq!([chosen("shop_data"), chosen("shop-preview-a_data")], [Some(node_id(1)), Some(node_id(2))]);
}

#[test]
fn constraints_and_spread_preferences_of_previews_keep_their_meaning() {
    let mut world = World::new(2);
    world.label(node_id(1), "zone", "a");
    let by_zone = |spec: &mut ServiceSpec| {
        Arc::make_mut(&mut spec.task).placement.preferences =
            vec![Preference { spread: "node.labels.zone".into() }];
    };

    assert_eq!(world.nodes_for(PREVIEW, require("node.role==manager")), [1]);
    assert_eq!(world.nodes_for(PREVIEW, by_zone), [1, 2]);
}

#[test]
fn preview_that_keeps_failing_stays_off_managers() {
    let mut world = World::new(2);
    let id = world.run(PREVIEW, |spec| spec.mode = ServiceMode::Replicated { replicas: 10 });
    for task in world.state.tasks_of_service(id).map(|task| task.id).collect::<Vec<_>>() {
        world.report(task, TaskState::Failed);
    }

    let verdicts = Scheduler::new(&world.state).explain(&world.state, world.service(id), NOW);

    let ranks = verdicts.iter().map(|it| (it.exposure, it.score.as_ref().map(|it| (it.rank, it.is_failing))));
    assert_eq!(Vec::from_iter(ranks), [(Some(Exposure::Manager), Some((2, false))), (None, Some((1, true)))]);
}

#[test]
fn previews_are_spread_only_to_nodes_that_are_no_more_exposed() {
    let mut world = World::new(2);
    let id = world.run(PREVIEW, |_| ());
    let would_move =
        |world: &World| is_uneven(&world.state, &mut Scheduler::new(&world.state), world.service(id), NOW);
    assert!(!would_move(&world));

    world.add_node(3);
    assert!(would_move(&world));

    world.write(Write::ServiceSpreading(id, true));
    (0..4).for_each(|_| world.settle());
    assert_eq!(world.nodes_of(id), [2, 3]);
    assert!(!world.service(id).is_spreading);
}

#[test]
fn manager_with_previews_is_a_notice_until_the_cluster_has_a_worker() {
    let mut world = World::new(1);
    world.run("shop", |_| ());
    assert_eq!(world.problem(), None);

    let id = world.run(PREVIEW, |_| ());
    let problem = world.problem().unwrap();
    assert_eq!(problem.severity, Severity::Notice);
    assert!(matches!(problem.subject, Subject::Node { id, .. } if id == node_id(1)));
    assert_eq!(problem.cause, "is a manager, and runs the code of these previews: shop-preview-a");

    world.add_node(2);
    assert_eq!(world.problem().unwrap().severity, Severity::Warning);

    world.dedicate(2);
    world.write(Write::ServiceRemove(id));
    assert_eq!(world.nodes_for(PREVIEW, global), [2]);
    assert_eq!(world.problem(), None);
}

#[test]
fn dedicated_node_is_a_problem_while_it_is_a_manager_or_has_the_tasks_of_others() {
    let causes = |world: &World| {
        let all = problems(&world.state, Some(node_id(1)), &MetricsCache::default(), None, NOW);
        Vec::from_iter(
            all.into_iter().filter(|it| it.kind == ProblemKind::DedicatedNodeShared).map(|it| it.cause),
        )
    };
    let mut world = World::new(2);
    let production = world.run("shop", |_| ());

    world.dedicate(2);
    world.run(PREVIEW, |_| ());
    let name = &world.service(production).spec.name;
    assert_eq!(
        causes(&world),
        [format!("is dedicated to a tenant, but has tasks or volumes of these services: {name}")]
    );

    world.write(Write::ServiceRemove(production));
    world.settle();
    assert!(causes(&world).is_empty());

    world.dedicate(1);
    assert_eq!(causes(&world), ["is dedicated to a tenant, but is a manager"]);
}

#[test]
fn tenant_cannot_leave_its_dedicated_nodes() {
    let mut world = World::new(3);
    let everywhere = world.run(PREVIEW, global);

    world.dedicate(3);

    assert_eq!(world.nodes_of(everywhere), [3]);
    assert_eq!(world.nodes_for(PREVIEW, |_| ()), [3]);
    for constraint in ["node.role==manager", &format!("node.id=={}", node_id(2))] {
        assert!(world.nodes_for(PREVIEW, require(constraint)).is_empty(), "{constraint}");
    }
}

#[test]
fn other_owners_use_a_dedicated_node_only_if_an_administrator_names_it() {
    let mut world = World::new(2);
    world.write(Write::Tenant(Box::new(Tenant {
        name: "blog".into(),
        stacks: ["blog".into()].into(),
        ..Tenant::default()
    })));
    world.run("shop", require("node.role==manager"));
    world.dedicate(2);

    for stack in ["shop", "blog"] {
        assert_eq!(world.nodes_for(stack, |_| ()), [1]);
        assert_eq!(world.nodes_for(stack, global), [1]);
    }
    let pending = container(1, ClusterContainerSpec::default());
    assert_eq!(Scheduler::new(&world.state).choose_node(&world.state, &pending).ok(), Some(node_id(1)));

    for constraint in ["node.labels.pool==previews", &format!("node.id=={}", node_id(2))] {
        assert_eq!(world.nodes_for("shop", require(constraint)), [2], "{constraint}");
        assert!(world.nodes_for("blog", require(constraint)).is_empty(), "{constraint}");
    }
}
