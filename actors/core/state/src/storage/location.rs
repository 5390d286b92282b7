//! Determines which nodes have a task's volumes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use shoal_faults::{Bug, is_injected};
use shoal_model::labels::{STACK_LABEL, Storage, VolumeMount, has_one_writer};
use shoal_model::{
    Node, NodeId, OneOff, PinCause, PinChange, Purpose, Service, Slot, Task, TaskState, Volume, VolumeClaim,
    VolumePin, VolumeScope,
};

use super::claims::{DataFault, data_fault, mounts};
use super::implicit::{described, implicit_volumes, storage_of};
use super::remedy::unavailable_remedy;
use super::single_host::{Cause, Companions, is_single_host, node_of};
use crate::store::State;

type Nodes = BTreeSet<NodeId>;

/// Maximum number of node names in a message.
const NAMES_MAX: usize = 5;
/// Two services of a stack count as deployed together if they were created within this time.
const DEPLOYMENT_MAX: Duration = Duration::from_secs(300);

/// The placement requirements that follow from a task's volumes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Requirement {
    /// The nodes on which the task may start. `None` allows every node.
    pub nodes: Option<Nodes>,
    /// What restricts `nodes`.
    pub cause: Option<Cause>,
    /// The volumes that must be pinned to the chosen node, and whether each of them is new.
    pub pins: Vec<(String, bool)>,
}

/// The reason why a task cannot be placed by its volumes.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum VolumeConflict {
    #[error(
        "volume {volume} exists on several nodes ({nodes}): choose the one with the data by running \
         `shoal volume pin {volume} NODE`"
    )]
    Ambiguous { volume: String, nodes: String },
    #[error("volumes {first} and {second} are on different nodes: run `shoal volume move {second} {node}`")]
    Split {
        first: String,
        second: String,
        /// The name of a node that has `first`.
        node: String,
    },
    #[error(
        "volume {volume} may be on a node that has not recovered from the restore ({nodes}): see `shoal \
         cluster backup status`. To start with an empty volume, run `shoal volume pin {volume} NODE --allow-empty`"
    )]
    Unlisted { volume: String, nodes: String },
    #[error("{0}")]
    Data(DataFault),
    #[error("volume {volume} is being moved to another node: see `shoal volume moves`")]
    Moving { volume: String },
    #[error("the data of volume {volume} is being replaced: see `shoal volume ls`")]
    TakingOver { volume: String },
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Location {
    /// No node has the volume's data yet. It may be created on these nodes, or on any node if
    /// `None`.
    New(Option<Nodes>),
    Node(NodeId),
    /// The volume is backed by shared storage, and is defined on these nodes.
    Shared(Nodes),
    Ambiguous(Nodes),
}

/// Finds the nodes on which `task` may start.
///
/// # Errors
/// Returns a conflict if the location of the task's data is unknown or split across nodes, or if
/// its node no longer has it.
pub fn requirement(state: &State, service: &Service, task: &Task) -> Result<Requirement, VolumeConflict> {
    let mut requirement = Requirement::default();
    for mount in pinning_mounts(state, service, task) {
        let volume = mount.name.clone();
        let nodes = match locate(state, service, task, &mount) {
            Location::Ambiguous(nodes) => {
                return Err(VolumeConflict::Ambiguous { volume, nodes: node_names(state, &nodes) });
            }
            Location::Shared(nodes) => Some(nodes),
            Location::Node(_) if state.protection().takeover(&volume).is_some() => {
                return Err(VolumeConflict::TakingOver { volume });
            }
            Location::Node(node) if state.is_volume_held(&volume, node) => {
                return Err(VolumeConflict::Moving { volume });
            }
            Location::Node(node) => {
                if let Some(fault) = data_fault(state, &volume, node) {
                    return Err(VolumeConflict::Data(fault));
                }
                requirement.pins.push((mount.name, false));
                Some(Nodes::from([node]))
            }
            Location::New(nodes) => {
                let unlisted: Nodes = state.unlisted_nodes().collect();
                if !unlisted.is_empty() {
                    return Err(VolumeConflict::Unlisted { volume, nodes: node_names(state, &unlisted) });
                }
                requirement.pins.push((mount.name, true));
                nodes
            }
        };
        let Some(mut nodes) = nodes else { continue };
        if let (Some(known), Some(Cause::Volume(first))) = (&requirement.nodes, &requirement.cause) {
            nodes.retain(|node| known.contains(node));
            if nodes.is_empty() {
                let node = node_names(state, &known.iter().copied().take(1).collect());
                return Err(VolumeConflict::Split { first: first.clone(), second: volume, node });
            }
        }
        if requirement.nodes.as_ref() != Some(&nodes) {
            (requirement.nodes, requirement.cause) = (Some(nodes), Some(Cause::Volume(volume)));
        }
    }

    if requirement.pins.iter().all(|(_, is_new)| *is_new) {
        let groups = [Companions::of(state, service), Companions::of_socket(state, service)];
        groups.iter().flatten().for_each(|it| join_companions(state, service, it, &mut requirement));
    }
    Ok(requirement)
}

/// Keeps a task that has no data yet with its companions, unless its constraints or what it already
/// requires rule that out.
fn join_companions(
    state: &State,
    service: &Service,
    companions: &Companions<'_>,
    requirement: &mut Requirement,
) {
    let mut nodes = companions.nodes(state);
    nodes.retain(|id| {
        state.node(*id).is_none_or(|node| satisfies(node, service))
            && requirement.nodes.as_ref().is_none_or(|allowed| allowed.contains(id))
    });
    if !nodes.is_empty() {
        requirement.nodes = Some(nodes);
        requirement.cause = Some(companions.cause(state));
    }
}

/// Returns the volume of another service whose node a task without data has to run on, and that node.
#[must_use]
pub fn followed_volume(state: &State, service: &Service, task: &Task) -> Option<(String, NodeId)> {
    let Requirement { nodes, cause, pins } = requirement(state, service, task).ok()?;
    let Cause::Volume(volume) = cause? else { return None };

    let node = node_of(state, &volume)?;
    (pins.is_empty() && nodes == Some(Nodes::from([node]))).then_some((volume, node))
}

/// Returns the names of the volumes that pin an assigned task to its node.
#[must_use]
pub fn pinned_volumes(state: &State, service: &Service, task: &Task) -> Vec<String> {
    let exists_on_other_node = |name: &String| {
        let copies = state.volume(name).into_iter().flat_map(|volume| &volume.copies);
        let shared: Vec<_> = copies.filter(|(_, copy)| copy.scope == VolumeScope::Shared).collect();
        shared.len() > 1 && shared.iter().any(|(node, _)| Some(**node) == task.node_id)
    };
    let names = pinning_mounts(state, service, task).into_iter().map(|mount| mount.name);
    names.filter(|name| !exists_on_other_node(name)).collect()
}

/// Sets [`Task::volumes`] and [`Task::implicit_volumes`] of an assigned task.
pub(crate) fn set_claims(state: &State, task: &mut Task) {
    task.volumes = claims(state, task);
    let service = state.service(task.service_id).filter(|_| !task.volumes.is_empty());
    task.implicit_volumes = service.map(|it| implicit_volumes(state, it, task)).unwrap_or_default();
}

fn claims(state: &State, task: &Task) -> BTreeMap<String, VolumeClaim> {
    let (Some(service), Some(node)) = (state.service(task.service_id), task.node_id) else {
        return BTreeMap::new();
    };
    let claim = |name: String| {
        let volume = state.volume(&name)?;
        let is_shared = volume.copies.get(&node).is_some_and(|copy| copy.scope == VolumeScope::Shared);
        (!is_shared).then(|| (name, volume.claim_on(node)))
    };
    pinning_mounts(state, service, task).into_iter().filter_map(|mount| claim(mount.name)).collect()
}

/// Builds a change that pins a service's volume to `node`, provided the current pin is unchanged.
pub fn pin_change(state: &State, service: &str, volume: &str, node: NodeId) -> PinChange {
    PinChange {
        volume: volume.to_owned(),
        service: service.to_owned(),
        from: state.volume_pin(volume, service).map(|pin| pin.node),
        to: Some(node),
        cause: PinCause::Placement,
    }
}

/// Returns the message for a task that waits for the node of its volume. `problem` completes the
/// phrase "node X, which ...", for example "is down".
pub fn unavailable_message(state: &State, volume: &str, node: NodeId, problem: &str) -> String {
    if state.awaited_nodes().any(|(awaited, _)| awaited == node) {
        let name = node_names(state, &[node].into());
        return format!(
            "volume {volume} is on node {name}, which has not recovered from the restore: see `shoal \
             cluster backup status`"
        );
    }
    let mut pins = state.volume(volume).into_iter().flat_map(|volume| volume.pins.values());
    let name = match state.node(node) {
        Some(node) => node.name().to_owned(),
        None => {
            pins.find(|pin| pin.node == node).map_or_else(|| node.to_string(), |pin| pin.hostname.clone())
        }
    };
    let remedy = unavailable_remedy(state, volume, node);
    format!("volume {} is on node {name}, which {problem}. {remedy}", described(state, volume))
}

/// Returns the node whose copy of a volume is exported, or `None` for the copy on `own`. Pinned copies
/// come first, because the others can be outdated.
///
/// # Errors
/// Returns the candidates if there are several, and `own` is not among them.
pub fn export_source(state: &State, volume: &str, own: Option<NodeId>) -> Result<Option<NodeId>, Nodes> {
    let Some(volume) = state.volume(volume) else { return Ok(None) };
    let mut nodes: Nodes = volume.pins.values().map(|pin| pin.node).collect();
    if nodes.is_empty() {
        nodes.extend(volume.copies.keys());
    }
    if own.is_some_and(|own| nodes.contains(&own)) {
        return Ok(None);
    }
    if nodes.len() > 1 { Err(nodes) } else { Ok(nodes.pop_first()) }
}

pub fn node_names(state: &State, nodes: &Nodes) -> String {
    let name = |id: &NodeId| state.node(*id).map_or_else(|| id.to_string(), |node| node.name().to_owned());
    let mut names: Vec<String> = nodes.iter().map(name).collect();
    names.sort();
    if names.len() > NAMES_MAX {
        names.truncate(NAMES_MAX);
        names.push(format!("and {} more", nodes.len() - NAMES_MAX));
    }
    names.join(", ")
}

pub(super) fn pinning_mounts(state: &State, service: &Service, task: &Task) -> Vec<VolumeMount> {
    if service.spec.mode.is_global() || is_injected(Bug::VolumeLocationIgnored) {
        return Vec::new();
    }
    let mut mounts = storage_of(state, service, task).volumes;
    if let Some(one_off) = &service.one_off {
        mounts.retain(|mount| pins_one_off(state, one_off, mount));
        return mounts;
    }

    let has_one_copy = has_one_writer(&service.spec.mode) || is_single_host(state, &service.spec);
    mounts.retain(|mount| {
        has_one_copy
            || mount.is_per_slot
            || original_slot(state, service, mount) == Some(task.slot)
            || follows_owner(state, service, mount)
    });
    mounts
}

/// Returns whether a volume pins a one-off job. It does not if each node of the parent has its own
/// data, because the pin would then move the parent's tasks.
fn pins_one_off(state: &State, one_off: &OneOff, mount: &VolumeMount) -> bool {
    let volume = state.volume(&mount.name);
    let copies = volume.map_or(0, |it| it.copies.len());

    mount.is_per_slot
        || state.volume_pin(&mount.name, &one_off.parent).is_some()
        || copies <= 1 && volume.is_some_and(|it| !it.pins.is_empty())
        || copies == 0 && one_off.purpose == Purpose::PreStart
        || state.service_named(&one_off.parent).is_some_and(|parent| has_one_writer(&parent.spec.mode))
}

/// Returns the slot that keeps using the pinned volume after its service was scaled up.
fn original_slot(state: &State, service: &Service, mount: &VolumeMount) -> Option<Slot> {
    let pin = state.volume_pin(&mount.name, &service.spec.name)?;
    let is_own = |task: &&Arc<Task>| task.service_id == service.id && task.desired < TaskState::Remove;
    let tasks = state.tasks_of_node(pin.node).filter(is_own);
    let holder = tasks.min_by_key(|task| (task.desired > TaskState::Running, task.slot));
    Some(holder.map_or(Slot::Replica(1), |task| task.slot))
}

/// Returns whether all replicas must run next to a single-replica service that shares the volume,
/// even if that service is currently removed. Replicas that already have their own copies on
/// several nodes keep them.
fn follows_owner(state: &State, service: &Service, mount: &VolumeMount) -> bool {
    let is_owner = |other: &&Service| match &other.one_off {
        // The replicas must find the data that a step has prepared.
        Some(job) => job.purpose == Purpose::PreStart && pins_one_off(state, job, mount),
        None => has_one_writer(&other.spec.mode),
    };
    let owner = sharers(state, service, mount).find(is_owner);
    let mut pins = state.volume(&mount.name).into_iter().flat_map(|volume| &volume.pins);
    let home = match owner {
        Some(owner) => state.volume_pin(&mount.name, owner.workload_name()).map(|pin| pin.node),
        None => match pins.find(|(name, _)| state.service_named(name).is_none()) {
            Some((_, pin)) => Some(pin.node),
            None => return false,
        },
    };
    let copies = state.volume(&mount.name).into_iter().flat_map(|volume| &volume.copies);
    let created = copies.filter(|(_, copy)| copy.created_by.as_ref() == Some(&service.spec.name));
    let running =
        state.tasks_of_service(service.id).filter(|task| task.is_live()).filter_map(|it| it.node_id);
    let mut nodes = created.map(|(node, _)| *node).chain(running).peekable();
    let Some(home) = home.or_else(|| nodes.peek().copied()) else { return true };
    nodes.all(|node| node == home)
}

/// Returns the other replicated services that use the same data as `service`.
fn sharers<'a>(
    state: &'a State,
    service: &'a Service,
    mount: &'a VolumeMount,
) -> impl Iterator<Item = &'a Service> {
    let others = state.services().map(Arc::as_ref);
    others
        .filter(move |other| other.id != service.id && !other.spec.mode.is_global())
        .filter(move |other| mount_of(other, &mount.name).is_some())
        .filter(move |other| !is_separate(state, service, mount, other))
}

fn mount_of(service: &Service, name: &str) -> Option<VolumeMount> {
    let mounts = &service.spec.task.container.mounts;
    if !mounts.iter().any(|mount| mount.source == name || mount.source.contains("{{")) {
        return None;
    }
    let storage = Storage::of_slot(service.id, &service.spec, Slot::Replica(1));
    storage.volumes.into_iter().find(|mount| mount.name == name)
}

/// Returns whether two services have separate data under one volume name. Stack files often reuse a
/// name for writers that are constrained to different nodes, such as database cluster members.
fn is_separate(state: &State, service: &Service, mount: &VolumeMount, other: &Service) -> bool {
    let is_constrained = |service: &Service| !service.spec.task.placement.constraints.is_empty();
    is_constrained(service)
        && is_constrained(other)
        && mount.is_writable
        && mount_of(other, &mount.name).is_some_and(|theirs| theirs.is_writable)
        && !state.nodes().any(|node| satisfies(node, service) && satisfies(node, other))
}

fn satisfies(node: &Node, service: &Service) -> bool {
    service.spec.task.placement.constraints.iter().all(|constraint| constraint.matches(node))
}

/// Locates a volume from the first available source: the service's pin, its earlier tasks, other
/// services' pins, and finally the nodes' reports.
fn locate(state: &State, service: &Service, task: &Task, mount: &VolumeMount) -> Location {
    let unknown = Volume::default();
    let volume = state.volume(&mount.name).unwrap_or(&unknown);
    let is_valid = |pin: &VolumePin| {
        let has_become_shared =
            volume.copies.get(&pin.node).is_some_and(|it| it.scope == VolumeScope::Shared);
        !has_become_shared && !is_abandoned(state, &mount.name, pin)
    };
    if let Some(pin) = volume.pins.get(service.workload_name()).filter(|pin| is_valid(pin)) {
        return Location::Node(pin.node);
    }
    let copies = |scope| -> Nodes {
        volume.copies.iter().filter(|(_, copy)| copy.scope == scope).map(|(node, _)| *node).collect()
    };
    let (mut local, shared) = (copies(VolumeScope::Local), copies(VolumeScope::Shared));
    // A cluster container's volume is assigned to a node before that node reports the volume, so
    // count that node too.
    let of_container = state.cluster_volume(&mount.name).and_then(|volume| volume.node);
    local.extend(of_container.filter(|node| !shared.contains(node)));
    match previous_node(state, service, task, mount) {
        Some(node) if shared.contains(&node) => return Location::Shared(shared),
        Some(node) => return Location::Node(node),
        None => {}
    }
    let mut pinned = Nodes::new();
    for (name, pin) in volume.pins.iter().filter(|(_, pin)| is_valid(pin)) {
        if state.service_named(name).is_some_and(|other| is_separate(state, service, mount, other)) {
            local.remove(&pin.node);
        } else {
            pinned.insert(pin.node);
        }
    }
    if !pinned.is_empty() {
        return choose(state, service, pinned);
    }
    let is_outdated = |node: &NodeId| {
        volume.found_on(*node).stamp().is_some_and(|it| it.is_sealed || volume.successor_of(it).is_some())
    };
    if !local.iter().all(is_outdated) {
        local.retain(|node| !is_outdated(node));
    }
    // All services that mount a project's path mean the same data, whichever has written it first.
    let is_project_path =
        task.spec.container.mounts.iter().any(|it| it.source == mount.name && it.checkout.is_some());
    let is_global = |name: &str| state.service_named(name).is_some_and(|it| it.spec.mode.is_global());
    let is_foreign = |node: &NodeId| {
        let creator = volume.copies.get(node).and_then(|copy| copy.created_by.as_ref());
        creator.is_some_and(|creator| {
            creator != service.workload_name() && (!is_project_path || is_global(creator))
        })
    };
    let (foreign, candidates): (Nodes, Nodes) = local.into_iter().partition(is_foreign);
    match (candidates.is_empty(), shared.is_empty()) {
        (false, _) => choose(state, service, &candidates | &shared),
        (true, false) => Location::Shared(shared),
        (true, true) if foreign.is_empty() => {
            let writers = is_project_path.then(|| unconverted_writers(state, service, &mount.name));
            Location::New(writers.filter(|it| !it.is_empty()).or_else(|| common_nodes(state, service, mount)))
        }
        (true, true) if is_deployed_with_creators(state, service, volume) => Location::New(Some(foreign)),
        (true, true) => choose(state, service, foreign),
    }
}

/// Returns the nodes on which a stack's tasks write to copies of project files that are about to become
/// the volume `name`. Such a copy can have changed since its node's last report.
fn unconverted_writers(state: &State, service: &Service, name: &str) -> Nodes {
    let stack = service.spec.labels.get(STACK_LABEL);
    let writes = |task: &&Arc<Task>| {
        let mut mounts = task.spec.container.mounts.iter();
        task.may_have_run() && mounts.any(|it| it.source == name && it.has_unconverted_files())
    };

    let services = state.regular_services().filter(|it| it.spec.labels.get(STACK_LABEL) == stack);
    let latest = services.filter_map(|it| {
        state.tasks_of_service(it.id).filter(writes).max_by_key(|task| (task.is_live(), task.meta.created_at))
    });
    let nodes = latest.filter_map(|task| state.node(task.node_id?));
    nodes.filter(|node| satisfies(node, service)).map(|node| node.id).collect()
}

/// Returns whether all copies of the volume were created by services that were deployed in the same
/// stack and at about the same time as `service`. Such copies hold no older data.
fn is_deployed_with_creators(state: &State, service: &Service, volume: &Volume) -> bool {
    let stack = service.spec.labels.get(STACK_LABEL);
    let is_sibling = |creator: &Arc<Service>| {
        let age = service.meta.created_at.since(creator.meta.created_at);
        stack.is_some() && creator.spec.labels.get(STACK_LABEL) == stack && age <= DEPLOYMENT_MAX
    };
    let mut creators = volume.copies.values().filter_map(|copy| copy.created_by.as_deref());
    creators.all(|name| state.service_named(name).is_some_and(is_sibling))
}

/// Picks the only candidate, or the only one that satisfies the service's constraints. Otherwise
/// the location is ambiguous.
fn choose(state: &State, service: &Service, candidates: Nodes) -> Location {
    let is_allowed =
        |id: &NodeId| candidates.len() == 1 || state.node(*id).is_none_or(|node| satisfies(node, service));
    let allowed: Vec<NodeId> = candidates.iter().copied().filter(is_allowed).collect();
    let shares_engine = |id: &NodeId| state.shares_engine(*id);

    match allowed[..] {
        [node] => Location::Node(node),
        // They all have the same copy, so the choice is as free as for a new volume.
        [_, _, ..] if allowed.iter().all(shares_engine) => Location::New(Some(allowed.into_iter().collect())),
        _ => Location::Ambiguous(candidates),
    }
}

/// Returns the nodes that satisfy the constraints of every service that shares the volume.
fn common_nodes(state: &State, service: &Service, mount: &VolumeMount) -> Option<Nodes> {
    let others: Vec<&Service> = sharers(state, service, mount).collect();
    if others.iter().all(|other| other.spec.task.placement.constraints.is_empty()) {
        return None;
    }
    let is_suitable =
        |node: &&Arc<Node>| satisfies(node, service) && others.iter().all(|it| satisfies(node, it));
    Some(state.nodes().filter(is_suitable).map(|node| node.id).collect())
        .filter(|nodes: &Nodes| !nodes.is_empty())
}

/// Returns whether the node chosen for a new volume has rejected every task that mounts it. The
/// node then has no data, and the pin can be ignored.
fn is_abandoned(state: &State, name: &str, pin: &VolumePin) -> bool {
    if !pin.is_provisional || !state.has_reported_volumes(pin.node) {
        return false;
    }
    let mut users = state.tasks_of_node(pin.node).filter(|task| mounts(state, task, name)).peekable();
    users.peek().is_some() && users.all(|task| task.status.state == TaskState::Rejected)
}

/// Returns the node of the newest task that may have used the volume. This covers tasks that
/// predate their pin.
fn previous_node(state: &State, service: &Service, task: &Task, mount: &VolumeMount) -> Option<NodeId> {
    // Skip the search for new per-slot volumes. Scanning all tasks for each of many new slots would
    // take quadratic time.
    let is_new = state.volume(&mount.name).is_none();
    let has_history = if mount.is_per_slot { !is_new } else { has_one_writer(&service.spec.mode) };
    if !has_history {
        return None;
    }
    state
        .tasks_of_service(service.id)
        .filter(|other| other.slot == task.slot || !mount.is_per_slot)
        .filter(|other| other.desired < TaskState::Remove && other.may_have_run())
        .filter(|other| mounts(state, other, &mount.name))
        .max_by_key(|other| (other.is_live(), other.meta.created_at, other.id))?
        .node_id
}
