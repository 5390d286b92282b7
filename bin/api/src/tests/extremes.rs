//! Feeds extreme values of the API's numbers, durations, strings and lists to the state machine,
//! orchestrator and scheduler. Each value must be rejected or cheap to process, and the cluster
//! must keep working.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;
use std::time::Duration;

use proptest::prelude::*;
use rand::SeedableRng;
use rand::rngs::StdRng;
use serde_json::{Value, json};
use shoal_control::orchestrator::Orchestrator;
use shoal_control::scheduler::Scheduler;
use shoal_model::*;
use shoal_state::plan::Plan;
use shoal_state::store::{Command, State, Write};

use super::allocator::peak_bytes;
use crate::convert::network::network_spec;
use crate::convert::{node_spec, service_spec, swarm_spec};
use crate::http::body::BODY_BYTES_MAX;
use crate::http::decode::decode;
use crate::http::error::HttpError;

/// CPU time limit for one decision or log entry, as a multiple of the time for [`baseline_time`]. A
/// relative limit is independent of the machine and the optimization level.
const BASELINE_MULTIPLE_MAX: u32 = 12;
/// Memory limit for one operation. A list of short items takes many times its text size once parsed
/// as JSON.
const BYTES_MAX: isize = 16 * BODY_BYTES_MAX.cast_signed();
/// Number of reconciliation rounds to run. Further rounds would have the same cost.
const ROUNDS: usize = 5;

/// Returns this thread's CPU time, which excludes other load on the machine.
fn thread_cpu_time() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec.unsigned_abs(), u32::try_from(time.tv_nsec).unwrap())
}

/// Baseline workload: serializes, parses and sorts 20,000 strings. Returns the CPU time it took.
fn baseline_time() -> Duration {
    let started = thread_cpu_time();
    let texts: Vec<String> = (0..20_000u32).map(|number| number.reverse_bits().to_string()).collect();
    let read: Vec<String> = serde_json::from_slice(&serde_json::to_vec(&texts).unwrap()).unwrap();
    let sorted: BTreeSet<&String> = read.iter().collect();
    assert_eq!(sorted.len(), texts.len());
    thread_cpu_time() - started
}

/// Runs `work` and asserts that it stays within the CPU and memory limits. Retries slow runs with
/// growing delays, because other load on the machine can distort a measurement.
fn assert_cheap<T>(what: &str, of: &Value, work: impl Fn() -> T) -> T {
    static FIRST_BASELINE: LazyLock<Duration> = LazyLock::new(baseline_time);

    let mut least = f64::MAX;
    for attempt in 0..12 {
        std::thread::sleep(Duration::from_millis(attempt * attempt * 5));
        let (mut done, started) = (None, thread_cpu_time());
        let bytes = peak_bytes(|| done = Some(work()));
        let took = thread_cpu_time() - started;
        assert!(bytes <= BYTES_MAX, "{what} allocated {bytes} bytes for {}", shortened(of));

        let baseline = if attempt == 0 { *FIRST_BASELINE } else { baseline_time() };
        least = least.min(took.div_duration_f64(baseline));
        if least <= f64::from(BASELINE_MULTIPLE_MAX) {
            return done.unwrap();
        }
    }
    panic!("{what} took {least:.1} times as long as the baseline for {}", shortened(of));
}

fn shortened(value: &Value) -> String {
    value.to_string().chars().take(600).collect()
}

/// The cluster state and the leader's logic, without network, disk or real clock.
#[derive(Clone)]
struct Cluster {
    state: State,
    orchestrator: Orchestrator,
    scheduler: Scheduler,
    seed: u64,
    now: Timestamp,
}

impl Cluster {
    fn new() -> Self {
        let mut cluster = Self {
            state: State::default(),
            orchestrator: Orchestrator::default(),
            scheduler: Scheduler::default(),
            seed: 1,
            now: Timestamp(1_800_000_000_000),
        };
        for number in 1..=3 {
            let resources =
                Resources { nano_cpus: 2_000_000_000, memory_bytes: 8 << 30, ..Resources::default() };
            let node = Node {
                id: NodeId::from_u128(number),
                description: Some(NodeDescription { resources, ..NodeDescription::default() }),
                status: NodeStatus { state: NodeState::Ready, ..NodeStatus::default() },
                ..Node::default()
            };
            cluster.apply(&Value::Null, vec![Write::NodeCreate(Box::new(node))]);
        }
        let network = Network {
            id: NetworkId::from_u128(5),
            spec: NetworkSpec { name: "back".into(), ..NetworkSpec::default() },
            ..Network::default()
        };
        cluster.apply(&Value::Null, vec![Write::NetworkCreate(Box::new(network))]);
        for (number, kind) in [(6, ContentKind::Secret), (7, ContentKind::Config)] {
            let (name, data) = ("key".to_owned(), Secret(b"k".to_vec()));
            let spec = ContentSpec { kind, name, labels: BTreeMap::new(), is_template: false, data };
            let content = Content { meta: Meta::default(), id: ContentId::from_u128(number), spec };
            cluster.apply(&Value::Null, vec![Write::ContentCreate(Box::new(content))]);
        }
        cluster
    }

    fn commit(&mut self, of: &Value, command: &Command) {
        let index = self.state.applied() + 1;
        let (next, applied) = assert_cheap("applying a log entry", of, || {
            let mut next = self.state.clone();
            let applied = next.apply(index, 1, command.clone());
            (next, applied)
        });
        self.state = next;
        for event in applied.map(|applied| applied.events).unwrap_or_default() {
            self.orchestrator.observe(&self.state, &event);
            self.scheduler.observe(&self.state, &event);
        }
    }

    fn apply(&mut self, of: &Value, writes: Vec<Write>) {
        self.commit(of, &Command { at: self.now, writes, ..Command::default() });
    }

    fn follow(&mut self, of: &Value, plan: Plan) {
        for step in plan.steps {
            let bytes = step.writes.iter().map(|write| write.bytes_max().unwrap_or(1 << 19)).sum::<usize>();
            assert!(bytes <= 1 << 20, "oversized step ({bytes} bytes) for {}", shortened(of));
            self.commit(
                of,
                &Command { at: self.now, expects: step.expects, writes: step.writes, ..Command::default() },
            );
        }
    }

    /// Runs the orchestrator and scheduler, and simulates nodes that start and stop their tasks.
    fn live(&mut self, of: &Value) {
        for _ in 0..ROUNDS {
            self.now = self.now.plus(Duration::from_millis(100));
            let (orchestrator, plan) = assert_cheap("the orchestrator", of, || {
                let mut orchestrator = self.orchestrator.clone();
                let plan = orchestrator.decide(&self.state, self.now, &mut StdRng::seed_from_u64(self.seed));
                (orchestrator, plan)
            });
            self.orchestrator = orchestrator;
            self.seed = self.state.applied();
            self.follow(of, plan);
            let (scheduler, plan) = assert_cheap("the scheduler", of, || {
                let mut scheduler = self.scheduler.clone();
                let plan = scheduler.decide(&self.state, self.now);
                (scheduler, plan)
            });
            self.scheduler = scheduler;
            self.follow(of, plan);
            let moves = self.state.tasks().filter(|task| task.occupies_node()).filter_map(|task| {
                let state =
                    if task.desired > TaskState::Running { TaskState::Shutdown } else { TaskState::Running };
                let status = TaskStatus { state, at: self.now, ..TaskStatus::default() };
                (task.status.state < state).then_some(Write::TaskStatus(task.id, status))
            });
            let moves: Vec<Write> = moves.collect();
            moves.chunks(256).for_each(|moves| self.apply(of, moves.to_vec()));
        }
    }

    /// Asserts that the cluster can still run an ordinary service.
    fn assert_healthy(&mut self, of: &Value) {
        let gone: Vec<Write> =
            self.state.services().map(|service| Write::ServiceRemove(service.id)).collect();
        self.apply(of, gone);
        let plain = json!({"Name": "plain", "TaskTemplate": {"ContainerSpec": {"Image": "a"}}});
        let spec = service(&plain, &self.state).unwrap();
        let id = ServiceId::from_u128(77);
        self.apply(of, vec![Write::ServiceCreate(Box::new(Service::new(id, spec)))]);
        self.live(of);
        let runs = self.state.tasks_of_service(id).any(|task| task.status.state == TaskState::Running);
        assert!(runs, "an ordinary service failed to run after {}", shortened(of));
    }
}

fn service(json: &Value, state: &State) -> Result<ServiceSpec, HttpError> {
    service_spec(decode(&serde_json::to_vec(json).unwrap(), "Spec")?, state)
}

/// Returns a service spec that sets every numeric, duration, string and list field.
fn full_service() -> Value {
    let granted = |id: u128, kind: &str| {
        let file = json!({"Name": "key", "UID": "0", "GID": "0", "Mode": 292});
        json!([{format!("{kind}ID"): ContentId::from_u128(id).to_string(), format!("{kind}Name"): "key", "File": file}])
    };
    json!({
        "Name": "web", "Labels": {"a": "b"},
        "TaskTemplate": {
            "ContainerSpec": {
                "Image": "web:1", "Labels": {"c": "d"}, "Command": ["run"], "Args": ["it"], "Hostname": "h", "Env": ["A=b"],
                "Dir": "/", "User": "1", "Groups": ["2"], "StopSignal": "SIGINT", "StopGracePeriod": 1_000_000_000,
                "Mounts": [{"Type": "tmpfs", "Target": "/t", "TmpfsOptions": {"SizeBytes": 1 << 20, "Mode": 511}}],
                "Hosts": ["10.0.0.1 a"],
                "DNSConfig": {"Nameservers": ["10.0.0.2"], "Search": ["s"], "Options": ["o"]},
                "Healthcheck": {"Test": ["CMD", "true"], "Interval": 1_000_000_000, "Timeout": 1_000_000_000,
                    "StartPeriod": 1_000_000_000, "Retries": 3},
                "Sysctls": {"net.x": "1"}, "CapabilityAdd": ["A"], "CapabilityDrop": ["B"],
                "Ulimits": [{"Name": "nofile", "Soft": 5, "Hard": 9}],
                "Secrets": granted(6, "Secret"), "Configs": granted(7, "Config"), "OomScoreAdj": 5,
                "Privileges": {"SELinuxContext": {"User": "u", "Role": "r", "Type": "t", "Level": "l"}},
            },
            "Resources": {
                "Limits": {"NanoCPUs": 1_000_000_000, "MemoryBytes": 1 << 30, "Pids": 9},
                "Reservations": {"NanoCPUs": 1_000_000, "MemoryBytes": 4 << 20,
                    "GenericResources": [{"DiscreteResourceSpec": {"Kind": "gpu", "Value": 0}}]},
            },
            "RestartPolicy": {"Condition": "any", "Delay": 5_000_000_000u64, "MaxAttempts": 3, "Window": 0},
            "Placement": {"Constraints": ["node.labels.a!=b"], "Preferences": [{"Spread": {"SpreadDescriptor": "node.labels.z"}}],
                "MaxReplicas": 0, "Platforms": [{"OS": "", "Architecture": ""}]},
            "LogDriver": {"Name": "json-file", "Options": {"max-size": "1m"}},
            "Networks": [{"Target": "back", "Aliases": ["www"]}],
            "ForceUpdate": 1,
        },
        "Mode": {"Replicated": {"Replicas": 2}},
        "UpdateConfig": {"Parallelism": 1, "Delay": 0, "Monitor": 5_000_000_000u64, "MaxFailureRatio": 0.5},
        "RollbackConfig": {"Parallelism": 1, "Delay": 0, "Monitor": 5_000_000_000u64, "MaxFailureRatio": 0.5},
        "EndpointSpec": {"Mode": "vip", "Ports": [{"Name": "p", "Protocol": "tcp", "TargetPort": 80, "PublishedPort": 8080}]},
    })
}

/// Returns the JSON pointers of all numbers, strings, lists and string maps in `value`.
fn leaves(value: &Value) -> Vec<String> {
    fn visit(value: &Value, path: &str, found: &mut Vec<String>) {
        match value {
            Value::Object(fields) => {
                if fields.values().all(Value::is_string) {
                    found.push(path.to_owned());
                }
                fields.iter().for_each(|(name, value)| visit(value, &format!("{path}/{name}"), found));
            }
            Value::Array(items) => {
                found.push(path.to_owned());
                items.iter().enumerate().for_each(|(at, item)| visit(item, &format!("{path}/{at}"), found));
            }
            Value::Number(_) | Value::String(_) => found.push(path.to_owned()),
            _ => {}
        }
    }
    let mut found = Vec::new();
    visit(value, "", &mut found);
    found
}

const EXTREMES: usize = 9;

/// Returns `whole` with the value at `path` replaced by the extreme with index `which`.
fn extreme(whole: &Value, path: &str, which: usize) -> Value {
    let mut whole = whole.clone();
    let Some(slot) = whole.pointer_mut(path) else { return whole };
    let count = [0, 2, 127, 128, 1_024, 1_025, 4_096, 4_097, 40_000][which];
    let numbered = |item: &Value, at: usize| match item {
        Value::String(text) => Value::String(match text.split_once(['=', ' ', '!']) {
            Some((name, rest)) if text.contains('=') => {
                format!("{name}{at}{}{rest}", &text[name.len()..=name.len()])
            }
            Some(_) => format!("{text}{at}"),
            None => format!("{text}{at}"),
        }),
        other => {
            let mut other = other.clone();
            for (field, value) in other.as_object_mut().into_iter().flatten() {
                match (field.as_str(), value) {
                    ("Name" | "Target", value @ Value::String(_)) => {
                        *value = Value::String(format!("{}{at}", value.as_str().unwrap()));
                    }
                    ("PublishedPort", value) => *value = json!(1 + at % 65_000),
                    _ => {}
                }
            }
            other
        }
    };
    *slot = match &*slot {
        Value::Number(number) if number.is_f64() => {
            json!([0.0, 1.0, -1.0, 1.000_001, 1e308, -1e308, 1e-300, 0.999_999_9, -0.0][which])
        }
        Value::Number(_) => {
            json!([0, 1, -1, i64::MAX, i64::MIN, u32::MAX.into(), 10_000, 10_001, 100_000_000_000][which])
        }
        Value::String(text) => {
            Value::String(text.repeat([0, 2, 63, 64, 253, 4_097, 65_536, 390_000, 1 << 21][which]))
        }
        Value::Array(items) => {
            // Cap the list at twice the body limit, since the item may already be huge.
            let most = 2 * BODY_BYTES_MAX / items[0].to_string().len() + 1;
            (0..count.min(most)).map(|at| numbered(&items[0], at)).collect()
        }
        _ => Value::Object((0..count).map(|at| (format!("k{at}"), json!("v"))).collect()),
    };
    whole
}

/// Returns the body of a request with `value`, unless it exceeds the limit.
fn body(value: &Value) -> Option<Vec<u8>> {
    /// Returns a lower bound of the size, because encoding megabytes is slow without optimization.
    fn text_bytes(value: &Value) -> usize {
        match value {
            Value::Object(fields) => fields.iter().map(|(name, it)| name.len() + text_bytes(it)).sum(),
            Value::Array(items) => items.iter().map(text_bytes).sum(),
            _ => value.as_str().map_or(0, str::len),
        }
    }

    if text_bytes(value) > BODY_BYTES_MAX {
        return None;
    }
    Some(serde_json::to_vec(value).unwrap()).filter(|bytes| bytes.len() <= BODY_BYTES_MAX)
}

/// Submits a service spec and, if it is accepted, checks that the cluster handles it. Returns
/// whether it was accepted.
fn submit_service(cluster: &Cluster, json: &Value) -> bool {
    let Some(bytes) = body(json) else { return false };
    let Ok(spec) =
        assert_cheap("reading", &Value::Null, || service_spec(decode(&bytes, "Spec")?, &cluster.state))
    else {
        return false;
    };
    let mut cluster = cluster.clone();
    let service = Service::new(ServiceId::from_u128(1), spec);
    cluster.apply(json, vec![Write::ServiceCreate(Box::new(service))]);
    cluster.live(json);
    cluster.assert_healthy(json);
    true
}

#[test]
fn extreme_service_values_are_rejected_or_cheap() {
    let (cluster, whole) = (Cluster::new(), full_service());
    assert!(submit_service(&cluster, &whole), "{:?}", service(&whole, &cluster.state));
    let (mut taken, mut rejected) = (0, 0);
    for path in leaves(&whole) {
        for which in 0..EXTREMES {
            eprintln!("{path} {which}");
            let is_taken = submit_service(&cluster, &extreme(&whole, &path, which));
            (taken, rejected) = (taken + usize::from(is_taken), rejected + usize::from(!is_taken));
        }
    }
    assert!(taken > 100 && rejected > 100, "{taken} taken, {rejected} refused");
}

#[test]
fn replica_limit_error_states_allowed_range() {
    let mut json = full_service();
    json["Mode"]["Replicated"]["Replicas"] = json!(100_000_000_000u64);
    let error = service(&json, &Cluster::new().state).unwrap_err().message;
    assert_eq!(error, "Spec.Mode.Replicated.Replicas: 100000000000 is too large: expected 0 to 10000");
}

#[test]
fn invalid_container_values_are_rejected_by_field() {
    let cluster = Cluster::new();
    let cases = [
        ("Hostname", json!("h".repeat(300)), "Hostname"),
        ("StopSignal", json!("SIGFOO"), "StopSignal"),
        ("StopSignal", json!("RTMIN+16"), "StopSignal"),
        ("Env", json!(["A=1", format!("B={}", "x".repeat(65_536))]), "Env.1"),
        ("Ulimits", json!([{"Name": "nofiles", "Soft": 1, "Hard": 1}]), "Ulimits.0"),
        ("Ulimits", json!([{"Name": "nofile", "Soft": 5, "Hard": -7}]), "Ulimits.0"),
        ("DNSConfig", json!({"Search": ["x".repeat(300)]}), "DNSConfig.Search.0"),
        ("Healthcheck", json!({"Test": vec!["CMD"; 4_097]}), "Healthcheck.Test"),
        ("Healthcheck", json!({"Test": ["CMD"]}), "Healthcheck.Test"),
        (
            "Mounts",
            json!([{"Type": "tmpfs", "Target": "/t", "TmpfsOptions": {"SizeBytes": -1}}]),
            "Mounts.0.TmpfsOptions.SizeBytes",
        ),
    ];
    for (field, value, named) in cases {
        let mut json = full_service();
        json["TaskTemplate"]["ContainerSpec"][field] = value;
        let error = service(&json, &cluster.state).unwrap_err().message;
        assert!(error.starts_with(&format!("Spec.TaskTemplate.ContainerSpec.{named}: ")), "{error}");
    }
    for signal in ["", "15", "term", "SIGTERM", "SIGRTMIN+3", "RTMAX-2"] {
        let mut json = full_service();
        json["TaskTemplate"]["ContainerSpec"]["StopSignal"] = json!(signal);
        service(&json, &cluster.state).unwrap();
    }
}

#[test]
fn restart_attempt_and_host_port_limits_depend_on_replicas() {
    let cluster = Cluster::new();
    let mut json = full_service();
    json["Mode"] = json!({"Replicated": {"Replicas": 10_000}});
    json["TaskTemplate"]["RestartPolicy"] = json!({"MaxAttempts": 11, "Window": 60_000_000_000u64});
    let error = service(&json, &cluster.state).unwrap_err().message;
    assert!(
        error.starts_with("Spec.TaskTemplate.RestartPolicy.MaxAttempts: too many attempts (11)"),
        "{error}"
    );
    json["TaskTemplate"]["RestartPolicy"]["MaxAttempts"] = json!(10);
    service(&json, &cluster.state).unwrap();
    let ports =
        |count: u64| (1..=count).map(|port| json!({"TargetPort": port, "PublishMode": "host"})).collect();
    json["EndpointSpec"]["Ports"] = ports(6);
    let error = service(&json, &cluster.state).unwrap_err().message;
    assert_eq!(error, "Spec.EndpointSpec.Ports: too many entries (6) for 10000 tasks: the maximum is 5");
    json["EndpointSpec"]["Ports"] = ports(5);
    assert!(submit_service(&cluster, &json));
    (json["Mode"]["Replicated"]["Replicas"], json["EndpointSpec"]["Ports"]) = (json!(48), ports(1_024));
    assert!(submit_service(&cluster, &json));
}

#[test]
fn extreme_swarm_node_network_values_are_rejected_or_cheap() {
    let cluster_spec = json!({
        "Labels": {"a": "b"}, "Orchestration": {"TaskHistoryRetentionLimit": 5}, "Dispatcher": {"HeartbeatPeriod": 5_000_000_000u64},
        "Raft": {"SnapshotInterval": 10_000, "KeepOldSnapshots": 0, "LogEntriesForSlowFollowers": 500},
        "CAConfig": {"NodeCertExpiry": 7_776_000_000_000_000u64},
    });
    let node = json!({"Name": "n", "Labels": {"a": "b"}, "Role": "worker", "Availability": "active"});
    let network = json!({"Name": "n", "Driver": "overlay", "Labels": {"a": "b"}, "Options": {"c": "d"},
        "IPAM": {"Config": [{"Subnet": "10.9.0.0/16", "Gateway": "10.9.0.1"}]}});
    let running = Cluster::new();
    for (whole, kind) in [(cluster_spec, "cluster"), (node, "node"), (network, "network")] {
        let read = |bytes: &[u8]| -> Result<Write, HttpError> {
            Ok(match kind {
                "cluster" => {
                    let spec = swarm_spec(decode(bytes, "Spec")?, &ClusterSpec::default())?;
                    let (root_ca, tokens) = (
                        RootCa { cert_der: vec![], key_der: Secret(vec![]) },
                        JoinTokens { worker: String::new(), manager: String::new() },
                    );
                    let id = ClusterId::from_u128(1);
                    Write::Cluster(Box::new(shoal_model::Cluster {
                        meta: Meta::default(),
                        id,
                        spec,
                        root_ca,
                        tokens,
                    }))
                }
                "node" => Write::NodeSpec(NodeId::from_u128(1), node_spec(decode(bytes, "Spec")?)?),
                _ => {
                    let (id, spec) = (NetworkId::from_u128(6), network_spec(decode(bytes, "")?)?);
                    Write::NetworkCreate(Box::new(Network { id, spec, ..Network::default() }))
                }
            })
        };
        read(&body(&whole).unwrap()).unwrap();
        for (path, which) in
            leaves(&whole).iter().flat_map(|path| (0..EXTREMES).map(move |which| (path, which)))
        {
            let json = extreme(&whole, path, which);
            let Some(bytes) = body(&json) else { continue };
            if let Ok(write) = assert_cheap("reading", &Value::Null, || read(&bytes)) {
                let mut cluster = running.clone();
                cluster.apply(&json, vec![write]);
                cluster.assert_healthy(&json);
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    #[test]
    fn combined_extreme_values_are_rejected_or_cheap(
        positions in prop::collection::vec((any::<prop::sample::Index>(), 0..EXTREMES), 2..5)
    ) {
        let whole = full_service();
        let leaves = leaves(&whole);
        // Use each path only once. Compounding extremes would exhaust the test's own memory.
        let positions: BTreeMap<usize, usize> = positions.iter().map(|(at, which)| (at.index(leaves.len()), *which)).collect();
        let json = positions.into_iter().fold(whole, |json, (at, which)| extreme(&json, &leaves[at], which));
        submit_service(&Cluster::new(), &json);
    }
}
