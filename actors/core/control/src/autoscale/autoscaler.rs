//! Runs the autoscaler on the leader for all services that enable it.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_agent::metrics::Sample;
use shoal_agent::metrics_cache::{MetricsCache, with_traffic};
use shoal_model::labels::{SCALE, ScaleOptions, is_published};
use shoal_model::{
    AuditRecord, ObjectId, Role, ScaleStatus, Service, ServiceId, ServiceMode, ServiceSpec, TaskId, Timestamp,
};
use shoal_state::plan::{Action, Step};
use shoal_state::store::{Expect, State, Write};

use super::{Decision, Scaler, ServiceLoad, TaskLoad};

/// Holds the recent load history of each autoscaled service. A new leader starts without history.
#[derive(Debug, Default)]
pub struct Autoscaler {
    scalers: BTreeMap<ServiceId, Scaler>,
}

/// Converts a decision into writes. Returns `None` if the replica count is unchanged.
fn scale(service: &Service, decision: &Decision, now: Timestamp) -> Option<Action> {
    let to = decision.replicas?;
    let status = ScaleStatus { at: now, from: decision.from, to, why: decision.reason.to_string() };
    let object = ObjectId::Service(service.id);
    let audit_entry = AuditRecord::by_cluster(format!("Replicas {decision}"));
    let audit_entry = Write::audit(object, audit_entry);
    let expects = vec![Expect::SpecVersion(object, service.meta.spec_version)];
    let writes = vec![Write::Scale(service.id, status), audit_entry];
    Some(Action { step: Step { expects, writes }, log_message: format!("{}: {decision}", service.spec.name) })
}

/// Outcome of a client connecting to a published port of a service that has no running tasks.
#[derive(Debug, Clone, PartialEq)]
pub enum WakeOutcome {
    /// The service is not scaled up, and the client does not wait for a task.
    Rejected,
    /// The service already has replicas. The client may wait up to this duration for one to start.
    Held(Duration),
    /// Like `Held`, but the action that scales the service up from zero must be committed first.
    ScalingUp(Duration, Box<Action>),
}

/// Returns whether a service is scaled to zero until there is demand for it.
#[must_use]
pub fn is_asleep(spec: &ServiceSpec) -> bool {
    matches!(spec.mode, ServiceMode::Replicated { replicas: 0 })
        && spec.settings().scale().is_some_and(|options| options.min == 0)
}

impl Autoscaler {
    fn scaler(&mut self, state: &State, service: &Service) -> &mut Scaler {
        self.scalers
            .entry(service.id)
            .or_insert_with(|| Scaler::from_status(state.scale(service.id).map(|newest| &**newest)))
    }

    /// Handles a client waiting at a published port of `service` with no task to serve it.
    pub fn wake(&mut self, state: &State, service: ServiceId, now: Timestamp) -> WakeOutcome {
        let Some(service) = state.service(service) else { return WakeOutcome::Rejected };
        let options = match service.spec.settings().scale() {
            // Any node can send this request, so accept it only where a real client could trigger
            // it: for services that scale to zero and publish a port.
            Some(options) if options.min == 0 && is_published(&service.spec) => options,
            _ => return WakeOutcome::Rejected,
        };
        let scaler = self.scaler(state, service);
        if !matches!(service.spec.mode, ServiceMode::Replicated { replicas: 0 }) {
            scaler.record_waiting_client(now);
            return WakeOutcome::Held(options.hold);
        }
        let load = ServiceLoad {
            service,
            tasks: &[],
            external: None,
            waiting: true,
            has_pending_tasks: false,
            manually_scaled_at: state.manually_scaled_at(service.id),
        };
        let decision = scaler.decide(&options, &load, now);
        match scale(service, &decision, now) {
            Some(action) => WakeOutcome::ScalingUp(options.hold, Box::new(action)),
            None => WakeOutcome::Rejected,
        }
    }

    /// Evaluates every autoscaled service against the latest metrics.
    ///
    /// `external` holds the available external metric values. Call this again only after the
    /// returned actions are committed or rejected.
    pub fn decide(
        &mut self,
        state: &State,
        cache: &MetricsCache,
        external: &BTreeMap<ServiceId, f64>,
        now: Timestamp,
    ) -> Vec<Action> {
        let scaled = |service: &&std::sync::Arc<Service>| service.spec.labels.contains_key(SCALE.key);
        if !state.services().any(|service| scaled(&service)) {
            self.scalers.clear();
            return Vec::new();
        }
        let measured = Measured::of(state, cache);
        self.scalers.retain(|id, _| state.service(*id).is_some());
        let mut actions = Vec::new();
        for service in state.services().filter(scaled) {
            let Some(options) = service.spec.settings().scale() else { continue };
            let tasks = measured.tasks(state, service);
            let load = measured.load(state, service, &tasks, external);
            let decision = self.scaler(state, service).decide(&options, &load, now);
            actions.extend(scale(service, &decision, now));
        }
        actions
    }
}

/// Returns the scaling decision for each autoscaled service, based only on the latest metrics. The
/// leader also considers recent history, so it may act later.
///
/// `services` may have uncommitted specs, as in a dry run. An uncommitted change to the replica
/// count does not count as manual scaling.
pub fn preview<'a>(
    state: &State,
    cache: &MetricsCache,
    external: &BTreeMap<ServiceId, f64>,
    services: impl Iterator<Item = &'a Service>,
    now: Timestamp,
) -> Vec<(&'a Service, Decision)> {
    let options = |service: &'a Service| Some((service, service.spec.settings().scale()?));
    let mut scaled = services.filter_map(options).peekable();
    if scaled.peek().is_none() {
        return Vec::new();
    }
    let measured = Measured::of(state, cache);
    let decide = |(service, options): (&'a Service, ScaleOptions)| {
        let tasks = measured.tasks(state, service);
        (service, Scaler::preview(&options, &measured.load(state, service, &tasks, external), now))
    };
    scaled.map(decide).collect()
}

/// Returns the URL of each service that is scaled by an external metric.
pub fn urls(state: &State) -> impl Iterator<Item = (ServiceId, String)> {
    state.services().filter_map(|service| {
        let options = service.spec.settings().scale()?;
        Some((service.id, options.external?.url))
    })
}

/// The latest sample of every task, collected once for all services.
struct Measured(BTreeMap<TaskId, (Timestamp, Sample)>);

impl Measured {
    fn of(state: &State, cache: &MetricsCache) -> Self {
        Self(cache.tasks(state).map(|(task, at, sample)| (task.id, (at, with_traffic(sample)))).collect())
    }

    fn load<'a>(
        &self,
        state: &State,
        service: &'a Service,
        tasks: &'a [TaskLoad],
        external: &BTreeMap<ServiceId, f64>,
    ) -> ServiceLoad<'a> {
        ServiceLoad {
            service,
            tasks,
            external: external.get(&service.id).copied(),
            waiting: false,
            has_pending_tasks: state.tasks_of_service(service.id).filter(|task| task.is_live()).count()
                > tasks.len(),
            manually_scaled_at: state.manually_scaled_at(service.id),
        }
    }

    /// Returns the load of each task that is running and meant to keep running.
    fn tasks(&self, state: &State, service: &Service) -> Vec<TaskLoad> {
        let is_manager = |id| state.node(id).is_some_and(|node| node.role == Role::Manager);
        let live = state.tasks_of_service(service.id).filter(|task| task.is_live());
        live.filter(|task| task.is_running_healthy() && state.is_running(task))
            .map(|task| TaskLoad {
                running_since: task.meta.updated_at,
                newest: self.0.get(&task.id).copied(),
                worker: task.node_id.filter(|id| !is_manager(*id)),
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use shoal_agent::metrics::REPORT_INTERVAL;
    use shoal_agent::metrics_cache::NodeMetrics;
    use shoal_model::labels::SCALE;
    use shoal_model::{
        Author, Metric, Node, NodeId, PortConfig, ServiceMode, ServiceSpec, Slot, Task, TaskSpec, TaskState,
        TaskStatus,
    };
    use shoal_state::testkit::{Cluster, create_node, deref_to_cluster, service};

    use super::*;

    const WEB: ServiceId = ServiceId::from_u128(9);
    const NODE: NodeId = NodeId::from_u128(1);
    const OTHER: NodeId = NodeId::from_u128(2);
    const STEP: Duration = Duration::from_secs(15);

    /// Runs the autoscaler for a service whose tasks share the load evenly.
    struct Scaling {
        cluster: Cluster,
        autoscaler: Autoscaler,
        log_message: Vec<String>,
        cache: MetricsCache,
        /// Nodes that tasks are placed on, round-robin.
        nodes: Vec<NodeId>,
    }

    deref_to_cluster!(Scaling, ());

    impl Scaling {
        fn new(labels: &[(&str, &str)], replicas: u64) -> Self {
            let mut web = service(WEB.as_u128(), "web");
            web.spec.labels =
                labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
            web.spec.mode = ServiceMode::Replicated { replicas };
            web.spec.endpoint.ports.push(PortConfig::default());
            let mut cluster = Cluster::at(Timestamp(1_000_000));
            cluster.write_all(vec![
                create_node(Node { id: NODE, ..Node::default() }),
                create_node(Node { id: OTHER, ..Node::default() }),
                Write::ServiceCreate(Box::new(web)),
            ]);
            let (autoscaler, cache) = (Autoscaler::default(), MetricsCache::default());
            Self { cluster, autoscaler, log_message: Vec::new(), cache, nodes: vec![NODE] }
        }

        fn wake(&mut self, service: ServiceId) -> WakeOutcome {
            self.autoscaler.wake(&self.cluster.state, service, self.cluster.now)
        }

        /// Advances the clock by one step and applies `change` to the service as a user's update.
        fn update(&mut self, change: impl FnOnce(&mut ServiceSpec)) {
            let mut spec = self.state.service(WEB).unwrap().spec.clone();
            change(&mut spec);
            self.pass(STEP);
            let audit_entry =
                AuditRecord::new(Author::Client { name: "eva".into(), node: "h1".into() }, "changed");
            self.write_all(vec![
                Write::ServiceSpec(WEB, spec),
                Write::audit(ObjectId::Service(WEB), audit_entry),
            ]);
        }

        fn replicas(&self) -> u64 {
            match self.state.service(WEB).unwrap().spec.mode {
                ServiceMode::Replicated { replicas } => replicas,
                _ => 0,
            }
        }

        /// Creates or removes running tasks to match the replica count.
        fn run_tasks(&mut self) {
            let wanted = self.replicas() as u128;
            let writes = (1..=30u128).filter_map(|number| {
                let id = TaskId::from_u128(number);
                match (self.state.task(id).is_some(), number <= wanted) {
                    (true, false) => Some(Write::TaskRemove(id)),
                    (false, true) => {
                        let slot = Slot::Replica(number as u64);
                        let task = Task::new(id, WEB, "web", slot, Arc::new(TaskSpec::default()));
                        let status = TaskStatus { state: TaskState::Running, ..TaskStatus::default() };
                        let node_id = Some(self.nodes[number as usize % self.nodes.len()]);
                        Some(Write::TaskCreate(Task { node_id, status, ..task }.into()))
                    }
                    _ => None,
                }
            });
            let writes: Vec<Write> = writes.collect();
            self.write_all(writes);
        }

        /// Serves `clients` requests per second for `steps` steps.
        fn serve(&mut self, clients: f32, steps: usize) {
            for _ in 0..steps {
                self.run_tasks();
                self.pass(STEP);
                let share = clients / self.replicas().max(1) as f32;
                self.report_metrics(NODE, requests(share).with(Metric::Connections, 1.0));
                self.decide();
            }
        }

        /// Makes `node` report `sample` for every task in the cluster and as its own traffic.
        fn report_metrics(&mut self, node: NodeId, sample: Sample) {
            let tasks = self.state.tasks().map(|task| (task.id, sample)).collect();
            let report =
                NodeMetrics { tasks, traffic: vec![("web".into(), sample)], ..NodeMetrics::default() };
            assert!(self.cache.take(node, report, self.cluster.now));
        }

        fn decide(&mut self) {
            self.cache.forget(self.cluster.now);
            for action in
                self.autoscaler.decide(&self.cluster.state, &self.cache, &BTreeMap::new(), self.cluster.now)
            {
                self.log_message.push(action.log_message);
                self.write_all(action.step.writes);
            }
        }

        /// Runs `intervals` reporting intervals, in each of which only the nodes in `reports` send
        /// their sample.
        fn run(&mut self, intervals: usize, reports: &[(NodeId, Sample)]) {
            for _ in 0..intervals {
                self.run_tasks();
                self.pass(REPORT_INTERVAL);
                reports.iter().for_each(|(node, sample)| self.report_metrics(*node, *sample));
                self.decide();
            }
        }
    }

    fn requests(rate: f32) -> Sample {
        Sample::default().with(Metric::Requests, rate)
    }

    const SCALE_TO_ZERO: [(&str, &str); 2] = [("shoal.scale", "0..9"), ("shoal.scale.requests", "100")];

    #[test]
    fn metrics_from_worker_without_a_task_do_not_affect_scaling() {
        for lie in [vec![(OTHER, requests(1e6))], vec![(OTHER, requests(0.0))], Vec::new()] {
            let mut scaling = Scaling::new(&SCALE_TO_ZERO, 1);
            scaling.run(40, &[&[(NODE, requests(50.0))], &lie[..]].concat());
            assert_eq!(scaling.log_message, [""; 0]);
            scaling.run(80, &[&[(NODE, requests(0.0))], &lie[..]].concat());
            assert_eq!(scaling.log_message, ["web: 1 -> 0: idle for 90 s"]);
        }
    }

    #[test]
    fn inflated_metrics_from_one_of_two_workers_cause_no_scale_up() {
        let lie = Sample::from_values([1e9; Metric::ALL.len()]);
        let honest = requests(10.0).with(Metric::Latency, 0.1);
        let labels =
            [("shoal.scale", "2..9"), ("shoal.scale.requests", "100"), ("shoal.scale.latency", "250ms")];
        let mut scaling = Scaling::new(&labels, 2);
        scaling.nodes = vec![NODE, OTHER];
        scaling.run(200, &[(NODE, honest), (OTHER, lie)]);
        assert_eq!(scaling.log_message, [""; 0]);
        scaling.run(1, &[(NODE, requests(200.0)), (OTHER, requests(400.0))]);
        assert_eq!(scaling.replicas(), 6, "expected a scale-up for the combined load of both nodes");
    }

    #[test]
    fn missing_metrics_delay_scale_to_zero_without_resetting_idle_timer() {
        let (mut scaling, idle) = (Scaling::new(&SCALE_TO_ZERO, 1), [(NODE, requests(0.0))]);
        scaling.run(28, &idle);
        scaling.run(10, &[]);
        assert_eq!(scaling.replicas(), 1, "expected no scale-down to zero while metrics are missing");
        scaling.run(4, &idle);
        assert_eq!(scaling.replicas(), 0);
    }

    #[test]
    fn traffic_between_autoscaler_evaluations_prevents_scale_to_zero() {
        let (mut scaling, idle) = (Scaling::new(&SCALE_TO_ZERO, 1), [(NODE, requests(0.0))]);
        // Evaluations happen in intervals 1, 5, 9 and so on.
        for _ in 0..10 {
            scaling.run(19, &idle);
            scaling.run(1, &[(NODE, requests(0.3))]);
        }
        assert_eq!(scaling.log_message, [""; 0]);
    }

    #[test]
    fn wake_request_is_rejected_for_service_without_published_ports() {
        let labels = [("shoal.scale", "0..9"), ("shoal.scale.url", "http://q"), ("shoal.scale.value", "10")];
        let mut scaling = Scaling::new(&labels, 0);
        scaling.update(|spec| spec.endpoint.ports.clear());
        assert_eq!(scaling.wake(WEB), WakeOutcome::Rejected);
    }

    #[test]
    fn service_scales_up_within_two_samples_and_down_after_load_drops() {
        let mut scaling = Scaling::new(&[("shoal.scale", "2..10"), ("shoal.scale.requests", "100")], 2);
        scaling.serve(200.0, 40);
        assert_eq!((scaling.replicas(), scaling.log_message.len()), (2, 0), "{:?}", scaling.log_message);
        scaling.serve(800.0, 2);
        assert_eq!(scaling.replicas(), 8, "{:?}", scaling.log_message);
        scaling.serve(200.0, 60);
        assert_eq!(scaling.replicas(), 2, "{:?}", scaling.log_message);
        assert!(scaling.log_message[0].starts_with("web: 2 -> "), "{:?}", scaling.log_message);
    }

    #[test]
    fn first_client_scales_service_up_from_zero() {
        let labels = [("shoal.scale", "0..3"), ("shoal.scale.requests", "100"), ("shoal.scale.hold", "20s")];
        let mut scaling = Scaling::new(&labels, 0);
        let hold = Duration::from_secs(20);
        let WakeOutcome::ScalingUp(held, action) = scaling.wake(WEB) else { panic!("expected a scale-up") };
        assert_eq!((held, action.log_message.as_str()), (hold, "web: 0 -> 1: a client is waiting"));
        scaling.write_all(action.step.writes);
        assert_eq!(
            (scaling.replicas(), scaling.wake(WEB)),
            (1, WakeOutcome::Held(hold)),
            "expected no second scale-up while a task is starting"
        );
        // An open connection prevents scaling to zero even without requests.
        scaling.serve(0.0, 20);
        scaling.write_all(vec![Write::TaskRemove(TaskId::from_u128(1))]);
        assert_eq!(scaling.replicas(), 1, "expected the service to keep one replica");
        // After a manual scale to zero, a client still scales the service up.
        scaling.update(|spec| spec.mode = ServiceMode::Replicated { replicas: 0 });
        assert!(matches!(scaling.wake(WEB), WakeOutcome::ScalingUp(..)));
    }

    #[test]
    fn failing_service_scales_back_to_zero_after_clients_leave() {
        let mut scaling = Scaling::new(&[("shoal.scale", "0..3"), ("shoal.scale.requests", "100")], 0);
        let WakeOutcome::ScalingUp(_, action) = scaling.wake(WEB) else { panic!("expected a scale-up") };
        scaling.write_all(action.step.writes);
        let mut replicas = Vec::new();
        for step in 0..12 {
            scaling.pass(STEP);
            let (state, now) = (scaling.state.clone(), scaling.now);
            if step < 4 {
                assert!(matches!(scaling.wake(WEB), WakeOutcome::Held(_)));
            }
            for action in scaling.autoscaler.decide(&state, &MetricsCache::default(), &BTreeMap::new(), now) {
                scaling.write_all(action.step.writes);
            }
            replicas.push(scaling.replicas());
        }
        // The last client waits at 60 s, and the service scales to zero 90 s later.
        assert_eq!(replicas, [1, 1, 1, 1, 1, 1, 1, 1, 1, 0, 0, 0]);
    }

    #[test]
    fn manual_scaling_still_pauses_autoscaler_after_leader_change() {
        let mut scaling = Scaling::new(&[("shoal.scale", "2..10"), ("shoal.scale.requests", "100")], 2);
        scaling.update(|spec| spec.mode = ServiceMode::Replicated { replicas: 3 });
        scaling.autoscaler = Autoscaler::default();
        scaling.serve(2000.0, 15);
        assert_eq!(scaling.replicas(), 3, "{:?}", scaling.log_message);
        scaling.serve(2000.0, 10);
        assert!(scaling.replicas() > 3);
    }

    #[test]
    fn wake_request_is_rejected_for_service_that_cannot_scale_to_zero() {
        for labels in [&[][..], &[("shoal.scale", "1..3"), ("shoal.scale.requests", "100")]] {
            let mut scaling = Scaling::new(labels, 0);
            assert_eq!(scaling.wake(WEB), WakeOutcome::Rejected);
            assert_eq!(scaling.wake(ServiceId::from_u128(1)), WakeOutcome::Rejected);
        }
    }

    #[test]
    fn services_without_scale_label_are_not_scaled() {
        let mut scaling = Scaling::new(&[], 3);
        scaling.serve(1e6, 20);
        assert_eq!((scaling.replicas(), scaling.log_message.len()), (3, 0));
    }

    #[test]
    fn autoscaling_also_updates_replica_count_of_rollback_spec() {
        let mut scaling = Scaling::new(&[("shoal.scale", "2..10"), ("shoal.scale.requests", "100")], 2);
        let former = scaling.state.service(WEB).unwrap().spec.clone();
        let mut next = former.clone();
        Arc::make_mut(&mut next.task).container.image = "b".into();
        scaling.write_all(vec![Write::ServiceSpec(WEB, next)]);
        scaling.serve(800.0, 4);
        let web = scaling.state.service(WEB).unwrap();
        let previous = web.previous_spec.as_ref().unwrap();
        assert_eq!(
            (&previous.task, &previous.mode),
            (&former.task, &ServiceMode::Replicated { replicas: 8 })
        );
    }

    #[test]
    fn autoscaler_acts_immediately_after_scale_label_is_added() {
        let mut scaling = Scaling::new(&[("shoal.scale.requests", "100")], 2);
        scaling.update(|spec| drop(spec.labels.insert(SCALE.key.into(), "2..10".into())));
        scaling.serve(800.0, 2);
        assert_eq!(scaling.replicas(), 8, "{:?}", scaling.log_message);
    }

    #[test]
    fn scaling_preview_shows_next_replica_count_and_reason() {
        let labels = [("shoal.scale", "1..9"), ("shoal.scale.url", "http://q"), ("shoal.scale.value", "10")];
        let mut scaling = Scaling::new(&labels, 4);
        scaling.run_tasks();
        let preview_of = |scaling: &Scaling, value| {
            let services = scaling.state.services().map(|service| &**service);
            preview(&scaling.state, &MetricsCache::default(), &[(WEB, value)].into(), services, scaling.now)
                [0]
            .1
            .to_string()
        };
        assert_eq!(preview_of(&scaling, 60.0), "4 -> 6: value is at 150% of target");
        assert_eq!(preview_of(&scaling, 15.0), "4 -> 2: if the load stays this low for several minutes");
        scaling.update(|spec| spec.mode = ServiceMode::Replicated { replicas: 3 });
        assert_eq!(preview_of(&scaling, 60.0), "stays at 3: scaled manually less than 5 min ago");
    }
}
