//! Node requirements of a task group or a cluster container, extracted from its spec once.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use ipnet::IpNet;
use shoal_model::constraint::{Attribute, Constraint};
use shoal_model::labels::bind_addresses_overlap;
use shoal_model::strategy::Strategy;
use shoal_model::{ClusterContainer, NodeId, Platform, PortConfig, PortMode, Protocol, ServiceId, TaskSpec};
use shoal_state::storage::{Cause, Requirement, VolumeConflict};
use shoal_state::store::State;

use super::bits::Bits;
use super::exposure::Exposure;
use super::filter::Filter;

/// A port published in host mode.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct HostPort {
    pub(super) protocol: Protocol,
    pub(super) number: u16,
    /// Address ranges to bind. An empty list means all addresses.
    pub(super) at: Vec<IpNet>,
}

impl HostPort {
    /// Returns whether the two ports conflict on the same node.
    pub(super) fn clashes(&self, other: &Self) -> bool {
        (self.protocol, self.number) == (other.protocol, other.number)
            && bind_addresses_overlap(&self.at, &other.at)
    }

    /// Returns the smallest value with the same protocol and number, for use as a range bound.
    pub(super) fn range_start(&self) -> Self {
        Self { at: Vec::new(), ..self.clone() }
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.number, format!("{:?}", self.protocol).to_lowercase())
    }
}

/// The nodes to which a volume restricts a task.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct VolumeNodes {
    pub(super) nodes: BTreeSet<NodeId>,
    /// The volume's name, if the nodes are those of one.
    pub(super) name: Option<String>,
    /// Rejection message for the nodes that do not pass.
    pub(super) rejection: String,
}

impl VolumeNodes {
    pub(super) fn of(found: &Result<Requirement, VolumeConflict>) -> Option<Self> {
        Some(match found {
            Err(conflict) => Self { rejection: conflict.to_string(), ..Self::default() },
            Ok(found) => {
                let (nodes, cause) = found.nodes.clone().zip(found.cause.clone())?;
                let (rejection, name) = match cause {
                    Cause::Volume(name) => (format!("does not have the data of volume {name}"), Some(name)),
                    Cause::Service(name) => (format!("is not the node of {name}"), None),
                };
                Self { nodes, name, rejection }
            }
        })
    }

    pub(super) fn only_node(&self) -> Option<NodeId> {
        self.nodes.first().copied().filter(|_| self.nodes.len() == 1)
    }
}

/// A requirement that has been evaluated for all nodes before the filters run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Rule {
    /// The filter that applies the rule.
    pub(super) filter: Filter,
    /// The nodes that pass.
    pub(super) nodes: Bits,
    /// Soft rules apply only if an eligible node passes all of them.
    pub(super) is_soft: bool,
    /// The text that identifies this rule in the rejection summary, such as an expression. May be
    /// empty.
    pub(super) subject: String,
    /// Rejection message for all other nodes.
    pub(super) rejection: String,
}

impl Rule {
    pub(super) fn new(filter: Filter, nodes: Bits, subject: String, rejection: String) -> Self {
        Self { filter, nodes, is_soft: false, subject, rejection }
    }
}

/// Node requirements of a cluster container, or of each task in a group (same service and
/// revision).
#[derive(Debug, Clone, PartialEq)]
pub struct Demand {
    pub(super) service: ServiceId,
    pub(super) version: u64,
    pub(super) nano_cpus: u64,
    pub(super) memory_bytes: u64,
    pub(super) generic: Vec<(String, u64)>,
    pub(super) constraints: Vec<Constraint>,
    pub(super) platforms: Vec<Platform>,
    pub(super) ports: Vec<HostPort>,
    pub(super) max_replicas: u64,
    pub(super) spread: Vec<Attribute>,
    /// The nodes allowed by the task's volumes. Set for one task at a time, because volumes can
    /// differ between replicas.
    pub(super) volume: Option<VolumeNodes>,
    /// Number of tasks that are being replaced, by node index. They count toward `max_replicas` but
    /// not toward spreading.
    pub(super) replaced: BTreeMap<u32, u32>,
    pub(super) rules: Vec<Rule>,
    /// The nodes that rank behind all others.
    pub(super) avoided: BTreeMap<NodeId, Exposure>,
    /// How nodes are ranked. With `None`, the node with the fewest tasks is preferred.
    pub(super) strategy: Option<Strategy>,
    /// The fraction by which reservations may exceed a node's CPU and memory.
    pub(super) overcommit: f64,
    /// The ID from which the random strategy derives its order.
    pub(super) seed: u128,
    /// Whether drained and paused nodes are eligible.
    pub(super) ignores_availability: bool,
    /// Whether the task cannot run on another node, so that a full disk must not keep it down.
    pub(super) is_tied: bool,
    /// Whether a node in maintenance is eligible, because no other node is.
    pub(super) is_last_resort: bool,
}

impl Demand {
    /// Creates the requirements for a task of `service` at revision `version`.
    #[must_use]
    pub fn new(service: ServiceId, version: u64, spec: &TaskSpec, ports: &[PortConfig]) -> Self {
        let reserved = &spec.resources.reservations;
        let placement = &spec.placement;
        Self {
            service,
            version,
            nano_cpus: reserved.nano_cpus,
            memory_bytes: reserved.memory_bytes,
            generic: reserved
                .generic
                .iter()
                .filter(|(_, count)| **count > 0)
                .map(|(kind, count)| (kind.clone(), *count))
                .collect(),
            constraints: placement.constraints.clone(),
            platforms: placement.platforms.clone(),
            ports: taken_ports(ports),
            max_replicas: placement.max_replicas,
            spread: placement.preferences.iter().filter_map(shoal_model::Preference::attribute).collect(),
            volume: None,
            replaced: BTreeMap::new(),
            rules: Vec::new(),
            avoided: BTreeMap::new(),
            strategy: None,
            overcommit: 0.0,
            seed: 0,
            ignores_availability: false,
            is_tied: false,
            is_last_resort: false,
        }
    }

    /// Returns the hard rules of one filter.
    pub(super) fn rules_of(&self, filter: Filter) -> impl Iterator<Item = &Rule> {
        self.rules.iter().filter(move |rule| rule.filter == filter && !rule.is_soft)
    }

    /// Returns whether one of `ports` conflicts with the demand's host ports on the same node.
    pub(super) fn clashes_with(&self, ports: &[PortConfig]) -> bool {
        taken_ports(ports).iter().any(|taken| self.ports.iter().any(|port| port.clashes(taken)))
    }

    /// Returns the containers and obsolete copies on a node that hold a conflicting host port.
    pub(super) fn clashing_containers<'a>(
        &self,
        state: &'a State,
        node: NodeId,
    ) -> Vec<&'a ClusterContainer> {
        if self.ports.is_empty() {
            return Vec::new();
        }
        let obsolete = state.obsolete_containers().filter(|copy| copy.node == Some(node));
        let all = state.containers_of_node(node).chain(obsolete);
        all.map(AsRef::as_ref).filter(|it: &&ClusterContainer| self.clashes_with(&it.ports)).collect()
    }

    /// Returns whether the node at index `slot` has reached `max_replicas`. `tasks` is the number
    /// of the service's tasks on it, excluding those being replaced, which are added here.
    pub(super) fn is_at_max_replicas(&self, slot: u32, tasks: u32) -> bool {
        self.max_replicas > 0
            && u64::from(tasks) + u64::from(self.replaced.get(&slot).copied().unwrap_or(0))
                >= self.max_replicas
    }
}

/// Returns the fixed host-mode ports, sorted. Ports that the engine assigns are excluded.
pub(super) fn taken_ports(ports: &[PortConfig]) -> Vec<HostPort> {
    let mut taken: Vec<HostPort> = ports
        .iter()
        .filter(|port| port.mode == PortMode::Host && port.published_port != 0)
        .map(|port| HostPort { protocol: port.protocol, number: port.published_port, at: port.at.clone() })
        .collect();
    taken.sort_unstable();
    taken.dedup();
    taken
}
