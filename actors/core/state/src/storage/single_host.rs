//! Keeps the services of a stack together that were written for a single host.
//!
//! | Services | Run on one node |
//! |---|---|
//! | Those that share data or a network namespace | Always |
//! | All, if one of them finds the others through the engine's socket | Unless their placement says otherwise |
//! | Those with data of their own | If they fit, so that the stack depends on only one node |
//!
//! Pins do this only once the data exists. If `db` and `web` each have a volume, and `backup` mounts
//! both, the first two must already choose the same node, before their release creates the third.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use shoal_model::labels::{
    PLACEMENT_AFFINITY, PLACEMENT_CONSTRAINT, PLACEMENT_STRATEGY, Storage, VOLUME_DISPOSABLE,
    VOLUME_SINGLE_HOST, has_one_writer, is_disposable, is_engine_socket, is_system_path, paths_overlap,
    stack_of,
};
use shoal_model::version::ShoalVersion;
use shoal_model::{
    EngineNetwork, Mount, MountKind, NodeId, Resources, Service, ServiceId, ServiceMode, ServiceSpec, Slot,
    VolumeScope, is_same_path,
};

use super::implicit::storage_of_slot;
use crate::store::State;

const SINCE: ShoalVersion = ShoalVersion::new(0, 4);
const RUNTIME_DIRECTORIES: [&str; 3] = ["/dev/shm", "/run", "/var/run"];

type Nodes = BTreeSet<NodeId>;

/// Returns whether [`VOLUME_SINGLE_HOST`] applies to a service.
#[must_use]
pub fn is_single_host(state: &State, spec: &ServiceSpec) -> bool {
    state.needs() >= SINCE && !spec.mode.is_global() && VOLUME_SINGLE_HOST.stored_or_default(&spec.labels)
}

/// Returns the node that has the data of a local volume.
pub(super) fn node_of(state: &State, name: &str) -> Option<NodeId> {
    let volume = state.volume(name)?;
    let pinned = volume.pins.values().find(|pin| !pin.is_provisional).map(|pin| pin.node);
    let only_copy =
        volume.copies.iter().find(|(_, copy)| volume.copies.len() == 1 && copy.scope == VolumeScope::Local);
    pinned.or_else(|| only_copy.map(|(node, _)| *node))
}

fn has_socket(spec: &ServiceSpec) -> bool {
    spec.task.container.mounts.iter().any(|it| it.kind == MountKind::Bind && is_engine_socket(&it.source))
}

/// Returns whether a service of the same Compose project mounts the engine's socket.
pub(crate) fn has_socket_in_stack(state: &State, service: &Service) -> bool {
    specs_of_stack(state, service).values().any(|spec| has_socket(spec))
}

/// Returns whether a mount is for a directory in which services keep their sockets or shared memory.
fn is_runtime_directory(mount: &Mount) -> bool {
    let is_within = |parent: &&str| Path::new(&mount.source).starts_with(parent);
    let is_whole = ["/run", "/var/run"].iter().any(|it| is_same_path(it, &mount.source));

    mount.kind == MountKind::Bind
        && RUNTIME_DIRECTORIES.iter().any(is_within)
        && !is_whole
        && !is_engine_socket(&mount.source)
}

/// Returns whether a service has rules for its nodes other than constraints. They win over defaults.
fn places_itself(spec: &ServiceSpec) -> bool {
    let (placement, labels) = (&spec.task.placement, &spec.labels);
    placement.max_replicas > 0
        || !placement.preferences.is_empty()
        || PLACEMENT_AFFINITY.is_set(labels)
        || PLACEMENT_CONSTRAINT.is_set(labels)
        || PLACEMENT_STRATEGY.is_set(labels)
}

/// A service, and the data that it could share.
#[derive(Clone)]
struct Member<'a> {
    spec: &'a ServiceSpec,
    volumes: BTreeSet<String>,
    binds: Vec<&'a Mount>,
}

impl<'a> Member<'a> {
    fn new(spec: &'a ServiceSpec) -> Self {
        let volumes = Storage::of_slot(ServiceId::default(), spec, Slot::Replica(1)).volumes;
        let is_data = |mount: &&Mount| {
            mount.kind == MountKind::Bind
                && !mount.source.contains("{{")
                && !is_disposable(mount, &spec.labels)
                && !is_system_path(&mount.source)
        };

        Self {
            spec,
            volumes: volumes.into_iter().filter(|it| !it.is_per_slot).map(|it| it.name).collect(),
            binds: spec.task.container.mounts.iter().filter(is_data).collect(),
        }
    }

    fn shares_with(&self, other: &Self) -> bool {
        let is_shared = |own: &&Mount| {
            other
                .binds
                .iter()
                .any(|it| !(own.read_only && it.read_only) && paths_overlap(&own.source, &it.source))
        };
        !self.volumes.is_disjoint(&other.volumes)
            || self.binds.iter().any(is_shared)
            || self.joins(other)
            || other.joins(self)
            || self.spec.name != other.spec.name && self.meets_on_host(other)
    }

    /// Returns whether both can reach each other only through their host: its loopback interface, or a
    /// directory with sockets.
    fn meets_on_host(&self, other: &Self) -> bool {
        let uses_host_network = |it: &Self| it.spec.task.engine_network == Some(EngineNetwork::Host);
        let directories =
            |it: &Self| it.spec.task.container.mounts.iter().filter(|it| is_runtime_directory(it));
        let is_shared = |own: &Mount| {
            directories(other)
                .any(|it| !(own.read_only && it.read_only) && paths_overlap(&own.source, &it.source))
        };

        // Each of them would otherwise be meant for particular nodes.
        let is_free = |it: &Self| it.spec.task.placement.constraints.is_empty() && !places_itself(it.spec);
        is_free(self)
            && is_free(other)
            && (uses_host_network(self) && uses_host_network(other) || directories(self).any(is_shared))
    }

    /// Returns whether its tasks use the network namespace of `other`.
    fn joins(&self, other: &Self) -> bool {
        self.spec.task.network_owner.as_ref() == Some(&other.spec.name)
    }

    /// Returns whether its spec has data that all of its tasks need.
    fn has_data(&self) -> bool {
        let is_anonymous = |mount: &Mount| {
            mount.kind == MountKind::Volume
                && mount.source.is_empty()
                && !is_disposable(mount, &self.spec.labels)
        };

        !self.volumes.is_empty()
            || self.binds.iter().any(|bind| !bind.read_only)
            || has_one_writer(&self.spec.mode) && self.spec.task.container.mounts.iter().any(is_anonymous)
    }

    /// The image of a database or a cache usually declares a volume, which is unknown until a node
    /// has pulled it. The task is pinned by then.
    fn may_have_data(&self) -> bool {
        self.has_data()
            || self.spec.mode == ServiceMode::Replicated { replicas: 1 }
                && self.spec.task.container.uploaded_image.is_empty()
                && !VOLUME_DISPOSABLE.is_set(&self.spec.labels)
    }
}

/// Services that run on one node.
pub(super) struct Companions<'a> {
    members: Vec<Member<'a>>,
    /// The nodes to choose from, if some members' constraints may keep them apart.
    candidates: Option<Nodes>,
}

impl<'a> Companions<'a> {
    /// Returns a service, followed by those that share data with it, directly or through others.
    /// Returns `None` if the service's tasks share no data with any other task.
    pub(super) fn of(state: &'a State, service: &'a Service) -> Option<Self> {
        let (Self { members, .. }, _) = Self::partition(state, service)?;
        let own = members.first()?;

        let is_shared_by_replicas = !has_one_writer(&own.spec.mode) && own.shares_with(own);
        (members.len() > 1 || is_shared_by_replicas).then_some(Self { members, candidates: None })
    }

    /// Returns the whole stack, if one of its services sees only the containers of its own node.
    pub(super) fn of_socket(state: &'a State, service: &'a Service) -> Option<Self> {
        stack_of(&service.spec.labels)?;
        let mut specs = specs_of_stack(state, service);
        specs.retain(|_, spec| !places_itself(spec));
        if !specs.contains_key(service.workload_name()) || !specs.values().any(|spec| has_socket(spec)) {
            return None;
        }

        let mut members: Vec<_> = specs.into_values().map(Member::new).collect();
        members.sort_by_key(|member| !has_socket(member.spec));
        Some(Self { candidates: Some(suitable_nodes(state, &members)), members })
    }

    /// Returns the services that share data with `service`, and the rest of its stack.
    fn partition(state: &'a State, service: &'a Service) -> Option<(Self, Vec<Member<'a>>)> {
        let mut specs = specs_of_stack(state, service);
        let mut members = vec![Member::new(specs.remove(service.workload_name())?)];

        let mut others: Vec<_> = specs.into_values().map(Member::new).collect();
        let mut next = 0;
        while let Some(member) = members.get(next) {
            let (joined, rest): (Vec<_>, Vec<_>) = others.into_iter().partition(|it| it.shares_with(member));
            members.extend(joined);
            others = rest;
            next += 1;
        }
        Some((Self { members, candidates: None }, others))
    }

    /// Returns the node that has their data or their tasks, or else those that suit all of them.
    pub(super) fn nodes(&self, state: &State) -> Nodes {
        if let Some(node) = self.node(state) {
            return Nodes::from([node]);
        }

        self.candidates.clone().unwrap_or_else(|| {
            let constraints = || self.members.iter().flat_map(|it| &it.spec.task.placement.constraints);
            state.nodes().filter(|node| constraints().all(|it| it.matches(node))).map(|it| it.id).collect()
        })
    }

    /// Returns the volume or the path that explains [`Self::nodes`], or else the service.
    pub(super) fn cause(&self, state: &State) -> Cause {
        let volumes = self.members.iter().flat_map(|member| &member.volumes);
        let paths = self.members.iter().flat_map(|member| &member.binds).map(|bind| &bind.source);
        let shared = volumes.chain(paths).next().filter(|_| self.candidates.is_none());
        if let Some(volume) = self.located(state).map(|(volume, _)| volume).or_else(|| shared.cloned()) {
            return Cause::Volume(volume);
        }

        let mut specs = self.members.iter().map(|member| member.spec);
        let with_socket = specs.clone().find(|spec| has_socket(spec)).map(|spec| spec.name.clone());
        let owner = specs.clone().find_map(|it| it.task.network_owner.clone());
        let other = specs.nth(1).map(|it| it.name.clone());
        Cause::Service(with_socket.or(owner).or(other).unwrap_or_default())
    }

    fn node(&self, state: &State) -> Option<NodeId> {
        self.located(state).map(|(_, node)| node).or_else(|| self.node_of_tasks(state))
    }

    fn is_candidate(&self, node: NodeId) -> bool {
        self.candidates.as_ref().is_none_or(|nodes| nodes.contains(&node))
    }

    /// Returns one of their volumes that has data, with its node.
    fn located(&self, state: &State) -> Option<(String, NodeId)> {
        let named = self.members.iter().flat_map(|member| member.volumes.iter().cloned());
        let services = self.members.iter().map(|it| Service::new(ServiceId::default(), it.spec.clone()));
        let implicit =
            services.flat_map(|service| storage_of_slot(state, &service, Slot::Replica(1)).volumes);

        named
            .chain(implicit.map(|mount| mount.name))
            .filter_map(|volume| node_of(state, &volume).map(|node| (volume, node)))
            .find(|(_, node)| self.is_candidate(*node))
    }

    /// Without a pin, their data is new or on shared storage, so they can leave a failed node.
    fn node_of_tasks(&self, state: &State) -> Option<NodeId> {
        let names: BTreeSet<_> = self.members.iter().map(|member| member.spec.name.as_str()).collect();
        let services = state.services().filter(|service| names.contains(service.workload_name()));

        services
            .flat_map(|service| state.tasks_of_service(service.id))
            .filter(|task| task.is_live() || task.may_have_run())
            .filter(|task| {
                task.node_id
                    .filter(|id| self.is_candidate(*id))
                    .and_then(|id| state.node(id))
                    .is_some_and(|it| it.is_schedulable() || it.in_maintenance())
            })
            .max_by_key(|task| (task.is_live(), task.meta.created_at, task.id))?
            .node_id
    }

    /// Returns the CPU and memory that their tasks will reserve, other than those that have a node.
    fn unplaced_reservations(&self, state: &State) -> Resources {
        let mut total = Resources::default();
        for Member { spec, .. } in &self.members {
            let tasks =
                state.service_named(&spec.name).into_iter().flat_map(|it| state.tasks_of_service(it.id));
            let placed = tasks.filter(|task| task.occupies_node()).count() as u64;
            // A job has usually ended before the others start.
            let count = spec.mode.slots().filter(|_| !spec.mode.is_job()).unwrap_or(0).saturating_sub(placed);

            let Resources { nano_cpus, memory_bytes, .. } = spec.task.resources.reservations;
            total.nano_cpus = total.nano_cpus.saturating_add(nano_cpus.saturating_mul(count));
            total.memory_bytes = total.memory_bytes.saturating_add(memory_bytes.saturating_mul(count));
        }
        total
    }
}

/// What restricts a task to some nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Cause {
    /// The name of a volume, or the path of a directory.
    Volume(String),
    /// The name of a service that has to run on the same node.
    Service(String),
}

/// The nodes that a service's new data prefers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Home {
    pub nodes: Nodes,
    /// The CPU and memory that a node needs for the service and for those that will follow it.
    pub reservations: Resources,
}

/// Returns where a service's new data joins the rest of its stack's data. Returns `None` for a
/// service that may run anywhere.
#[must_use]
pub fn home(state: &State, service: &Service) -> Option<Home> {
    stack_of(&service.spec.labels)?;
    let (own, mut others) = Companions::partition(state, service)?;
    if own.members.iter().any(|it| places_itself(it.spec)) {
        return None;
    }
    if let Some(all) = Companions::of_socket(state, service) {
        return Some(Home { nodes: all.nodes(state), reservations: all.unplaced_reservations(state) });
    }

    others.retain(|member| member.may_have_data() && !places_itself(member.spec));
    let all = Companions { members: [own.members.clone(), others].concat(), candidates: None };
    let with_data = all.members.iter().filter(|member| member.has_data()).cloned();
    let with_data = Companions { members: with_data.collect(), candidates: None };
    if with_data.members.is_empty() || !own.members.iter().any(Member::may_have_data) {
        return None;
    }

    Some(match with_data.node(state).or_else(|| all.node(state)) {
        Some(node) => Home { nodes: Nodes::from([node]), reservations: own.unplaced_reservations(state) },
        None => Home {
            nodes: suitable_nodes(state, &all.members),
            reservations: all.unplaced_reservations(state),
        },
    })
}

/// Why a service without data of its own runs on the node of other services' data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bond {
    /// It shares a network namespace, directly or through others, and cannot work elsewhere.
    Network,
    /// A service of its stack finds it through the engine's socket.
    Socket,
}

/// Returns the bond of a service, unless it has none or writes to a directory of its node.
#[must_use]
pub fn bond(state: &State, service: &Service) -> Option<Bond> {
    // Most stacks have neither, and are not examined further.
    let has_owner = |spec: &ServiceSpec| spec.task.network_owner.is_some();
    if !specs_of_stack(state, service).values().any(|spec| has_socket(spec) || has_owner(spec)) {
        return None;
    }
    if Member::new(&service.spec).binds.iter().any(|bind| !bind.read_only) {
        return None;
    }

    if Companions::of(state, service).is_some_and(|all| all.members.iter().any(|it| has_owner(it.spec))) {
        return Some(Bond::Network);
    }
    Companions::of_socket(state, service).map(|_| Bond::Socket)
}

/// Returns the nodes that satisfy the constraints of the first member, and of as many others as
/// possible.
fn suitable_nodes(state: &State, members: &[Member<'_>]) -> Nodes {
    let mut nodes: Vec<_> = state.nodes().collect();
    for Member { spec, .. } in members {
        let mut suitable = nodes.clone();
        suitable.retain(|node| spec.task.placement.constraints.iter().all(|it| it.matches(node)));
        if !suitable.is_empty() {
            nodes = suitable;
        }
    }
    nodes.into_iter().map(|node| node.id).collect()
}

/// Returns the single-host services that the stack of `service` has after its current release, by
/// name. Returns none unless it is one of them.
fn specs_of_stack<'a>(state: &'a State, service: &'a Service) -> BTreeMap<&'a str, &'a ServiceSpec> {
    // A one-off job has the data of its parent.
    if service.one_off.is_none() && !is_single_host(state, &service.spec) {
        return BTreeMap::new();
    }

    let stack = stack_of(&service.spec.labels);
    let existing = state.regular_services().map(|it| &it.spec).filter(|it| stack_of(&it.labels) == stack);
    let releases = stack.into_iter().flat_map(|stack| state.releases().of_stack(stack));
    let coming = releases.filter(|it| !it.status.phase.is_finished()).flat_map(|it| &it.services);

    let specs = existing.chain(coming.map(|service| &service.spec));
    specs.filter(|spec| is_single_host(state, spec)).map(|spec| (spec.name.as_str(), spec)).collect()
}
