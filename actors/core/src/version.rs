//! Version compatibility for rolling upgrades. A feature's data is written only once every node
//! that must read it runs a version that supports it. A binary that is too old for stored data
//! rejects all of it.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::labels::{Entry, FOUNDED, MIN_VERSION, Scope};
use crate::model::{Node, NodeId, Role, ServiceSpec};
use crate::store::{Command, State, Write};

/// A Shoal version as `major.minor`. Patch versions never change stored or wire formats.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ShoalVersion(u16);

impl ShoalVersion {
    /// Any build that predates the first release.
    pub const EARLIEST: Self = Self(0);
    /// The version of this binary.
    pub const CURRENT: Self =
        Self::new(digits(env!("CARGO_PKG_VERSION_MAJOR")), digits(env!("CARGO_PKG_VERSION_MINOR")));

    #[must_use]
    pub const fn new(major: u8, minor: u8) -> Self {
        Self(u16::from_be_bytes([major, minor]))
    }

    /// Formats the version as it appears in labels, such as `0.2`.
    #[must_use]
    pub fn numbers(self) -> String {
        let [major, minor] = self.0.to_be_bytes();
        format!("{major}.{minor}")
    }

    /// Returns the encoding used in handshakes and file headers.
    #[must_use]
    pub const fn number(self) -> u16 {
        self.0
    }

    #[must_use]
    pub const fn from_number(number: u16) -> Self {
        Self(number)
    }
}

/// Returns whether the cluster was created by a version that supports `feature`, in which case no
/// downgrade past that version is expected.
#[must_use]
pub fn is_native(state: &State, feature: Feature) -> bool {
    let founded = state.cluster().and_then(|cluster| FOUNDED.stored(&cluster.spec.labels));
    founded.is_some_and(|version| version >= feature.since())
}

/// Returns whether managers may use `feature` without an explicit request. An upgraded cluster
/// waits until it can no longer be downgraded to a version without the feature.
#[must_use]
pub fn is_enabled(state: &State, feature: Feature) -> bool {
    state.needs() >= feature.since() || is_native(state, feature)
}

impl FromStr for ShoalVersion {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parts =
            text.split_once('.').and_then(|(major, minor)| Some((major.parse().ok()?, minor.parse().ok()?)));
        parts
            .map(|(major, minor)| Self::new(major, minor))
            .ok_or_else(|| format!("invalid version {text:?}: expected a value such as 0.1"))
    }
}

impl fmt::Display for ShoalVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [major, minor] = self.0.to_be_bytes();
        match *self {
            Self::EARLIEST => f.write_str("a build from before the first release"),
            _ => write!(f, "version {major}.{minor}"),
        }
    }
}

const fn digits(text: &str) -> u8 {
    let (mut rest, mut number) = (text.as_bytes(), 0);
    while let [digit, tail @ ..] = rest {
        number = number * 10 + (*digit - b'0');
        rest = tail;
    }
    number
}

/// A feature whose stored data older versions cannot read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Feature {
    Schedules,
    Priorities,
    Canaries,
    Autolock,
    CaRotation,
    NodeConditions,
    Autoscaling,
    Changes,
    Healing,
    Volumes,
    FailurePolicy,
    Leases,
    Images,
    Balancing,
    JobReruns,
    Notation,
    NodeKeys,
    /// A label that version 0.1 supports, with a value in a syntax that it cannot parse, such as
    /// `500ms`.
    UnitSyntax,
    Containers,
    Placement,
    /// The service catalog, the key-value store, tokens and peers.
    Catalog,
    /// An MTU, a driver other than `overlay`, a custom ingress network, or endpoint options.
    NetworkOptions,
    /// Addresses that the user chose for a standalone container.
    StaticAddresses,
    VolumeMoves,
    Backups,
    /// Users, the TLS API and the revocation of tokens, which a worker must not be able to block.
    Users,
}

/// The nodes that must support a feature before it is used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Readers {
    Managers,
    Nodes,
}

impl Feature {
    /// Returns the feature's display name, the version that introduced it, and the nodes that must
    /// run that version.
    const fn row(self) -> (&'static str, ShoalVersion, Readers) {
        match self {
            Self::Schedules => ("scheduled jobs", ShoalVersion::new(0, 1), Readers::Managers),
            Self::Priorities => ("priorities", ShoalVersion::new(0, 1), Readers::Managers),
            Self::Canaries => ("canary and blue-green rollouts", ShoalVersion::new(0, 1), Readers::Managers),
            Self::Autolock => ("autolocked managers", ShoalVersion::new(0, 1), Readers::Managers),
            Self::Autoscaling => ("autoscaled services", ShoalVersion::new(0, 2), Readers::Managers),
            Self::Changes => ("change histories", ShoalVersion::new(0, 2), Readers::Managers),
            Self::Healing => ("self-healing rules", ShoalVersion::new(0, 2), Readers::Managers),
            Self::Volumes => ("volume locations", ShoalVersion::new(0, 2), Readers::Managers),
            Self::VolumeMoves => ("volume moves", ShoalVersion::new(0, 2), Readers::Nodes),
            Self::FailurePolicy => ("failure policies", ShoalVersion::new(0, 2), Readers::Managers),
            Self::JobReruns => ("reruns of unchanged jobs", ShoalVersion::new(0, 2), Readers::Managers),
            Self::NodeKeys => ("node keys", ShoalVersion::new(0, 2), Readers::Managers),
            Self::Leases => ("at-most-one services", ShoalVersion::new(0, 2), Readers::Nodes),
            Self::Images => ("resolved images", ShoalVersion::new(0, 2), Readers::Managers),
            Self::Balancing => ("load balancing options", ShoalVersion::new(0, 2), Readers::Nodes),
            Self::Notation => {
                ("specs that preserve their original notation", ShoalVersion::new(0, 2), Readers::Managers)
            }
            Self::UnitSyntax => {
                ("label values such as 1.5m, 500ms or 1GiB", ShoalVersion::new(0, 2), Readers::Nodes)
            }
            Self::Containers => ("cluster containers", ShoalVersion::new(0, 2), Readers::Nodes),
            Self::Placement => {
                ("placement strategies and affinities", ShoalVersion::new(0, 2), Readers::Managers)
            }
            Self::Catalog => ("the catalog and the key-value store", ShoalVersion::new(0, 2), Readers::Nodes),
            Self::NetworkOptions => ("network drivers and options", ShoalVersion::new(0, 2), Readers::Nodes),
            Self::StaticAddresses => ("static addresses", ShoalVersion::new(0, 2), Readers::Managers),
            Self::NodeConditions => ("node conditions", ShoalVersion::new(0, 2), Readers::Nodes),
            Self::Backups => ("backups", ShoalVersion::new(0, 2), Readers::Nodes),
            Self::Users => ("users and remote access", ShoalVersion::new(0, 2), Readers::Managers),
            Self::CaRotation => ("CA rotations", ShoalVersion::new(0, 1), Readers::Nodes),
        }
    }

    /// Returns the newest version-gated feature that a service uses.
    #[must_use]
    pub fn of_service(spec: &ServiceSpec) -> Option<Self> {
        let image = spec.task.container.options.image.map(|_| Self::Images);
        let notation = (!spec.task.notation().is_empty()).then_some(Self::Notation);
        let container = Entry::features(Scope::Container, &spec.task.container.labels);
        let has_endpoint_options = !spec.task.container.options.endpoint_options.is_empty();
        let container = container.chain(has_endpoint_options.then_some(Self::NetworkOptions));
        Self::newest(
            [notation, image, Self::from_labels(&spec.labels)].into_iter().flatten().chain(container),
        )
    }

    /// Returns the newest feature that a service's labels require.
    #[must_use]
    pub fn from_labels(labels: &BTreeMap<String, String>) -> Option<Self> {
        Self::newest(Entry::features(Scope::Service, labels))
    }

    /// Returns the newest feature that node or cluster labels require. These labels are
    /// version-gated because an older leader would ignore them.
    #[must_use]
    pub fn of_node_or_cluster_labels(labels: &BTreeMap<String, String>) -> Option<Self> {
        Self::newest(Entry::features(Scope::Node, labels).chain(Entry::features(Scope::Cluster, labels)))
    }

    /// Returns the most recently introduced feature. On a tie, prefers one that workers must
    /// support too.
    fn newest(features: impl Iterator<Item = Self>) -> Option<Self> {
        features.max_by_key(|feature| (feature.since(), feature.row().2 == Readers::Nodes))
    }

    /// Returns the version that introduced the feature.
    #[must_use]
    pub const fn since(self) -> ShoalVersion {
        self.row().1
    }
}

/// Error returned when a node's version is too old for an operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{what} to run {needs} or later: node {node} runs {runs}, upgrade it first")]
pub struct TooOld {
    /// Start of the error message, such as "priorities need all managers".
    what: String,
    needs: ShoalVersion,
    /// The node's name.
    node: String,
    runs: ShoalVersion,
}

/// Checks that every node that must read `command` supports it. Nodes of unknown version are
/// skipped: if one reconnects with an old version, it is sent nothing it cannot read.
///
/// # Errors
/// Returns an error naming the first node that is too old.
pub fn check(
    state: &State,
    command: &Command,
    node_version: impl Fn(NodeId) -> Option<ShoalVersion>,
) -> Result<(), TooOld> {
    for write in &command.writes {
        if let Some(feature) = write.feature().filter(|feature| !is_in_use(state, write, *feature)) {
            let (name, needs, readers) = feature.row();
            is_supported_by_all(state, &format!("{name} need"), needs, readers, &node_version)?;
        }
        if let Write::Cluster(cluster) = write
            && let Some(needs) = MIN_VERSION.stored(&cluster.spec.labels)
            && needs > state.needs()
        {
            let what = format!("the label {MIN_VERSION} needs");
            is_supported_by_all(state, &what, needs, Readers::Nodes, &node_version)?;
        }
        if let Write::NodeSpec(id, spec) = write
            && spec.role == Role::Manager
            && let Some(node) = state.node(*id).filter(|node| node.spec.role != Role::Manager)
        {
            can_manage(state, node.name(), node_version(*id).unwrap_or(ShoalVersion::CURRENT))?;
        }
    }
    Ok(())
}

/// Returns whether `write` changes objects that already use a feature requiring all nodes. Such
/// writes skip the version check. Otherwise a worker could block them by reporting an old version.
fn is_in_use(state: &State, write: &Write, feature: Feature) -> bool {
    if let Write::VolumeMove(write) = write {
        return !matches!(**write, crate::model::MoveWrite::Start(_));
    }
    if feature == Feature::Backups {
        return state.backup_key().is_some();
    }
    if feature == Feature::Containers {
        return state.containers().len() + state.obsolete_containers().len() + state.cluster_volumes().len()
            > 0;
    }
    if feature == Feature::Catalog && state.discovery_index() > 1 {
        return true;
    }
    let Write::ServiceSpec(id, _) = write else { return false };
    let mut specs = state.service(*id).into_iter().flat_map(|it| it.specs());
    feature.row().2 == Readers::Nodes && specs.any(|spec| Feature::of_service(spec) == Some(feature))
}

fn is_supported_by_all(
    state: &State,
    what: &str,
    needs: ShoalVersion,
    readers: Readers,
    node_version: impl Fn(NodeId) -> Option<ShoalVersion>,
) -> Result<(), TooOld> {
    let manages = |node: &Node| node.spec.role == Role::Manager || node.manager.is_some();
    let all = if readers == Readers::Nodes { "nodes" } else { "managers" };
    for node in state.nodes().filter(|node| readers == Readers::Nodes || manages(node)) {
        if let Some(runs) = node_version(node.id).filter(|runs| *runs < needs) {
            let what = format!("{what} all {all}");
            return Err(TooOld { what, needs, node: name_of(node.name()), runs });
        }
    }
    Ok(())
}

/// Checks that a node running version `runs` can read the state, which it needs to join or manage
/// the cluster.
///
/// # Errors
/// Returns an error if the version is too old.
pub fn can_manage(state: &State, name: &str, runs: ShoalVersion) -> Result<(), TooOld> {
    let needs = state.needs();
    if runs >= needs {
        return Ok(());
    }
    Err(TooOld { what: "this cluster needs its nodes".into(), needs, node: name_of(name), runs })
}

fn name_of(name: &str) -> String {
    if name.is_empty() { "(unnamed)".into() } else { name.into() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::labels::{MIN_VERSION, PRIORITY, SCALE};
    use crate::model::{Cluster, ClusterId, ClusterSpec, JoinTokens, ManagerStatus, Meta, NodeSpec, RootCa};

    fn state(roles: &[Role]) -> State {
        let mut state = State::default();
        for (id, role) in (1u128..).zip(roles) {
            let spec = NodeSpec { name: Some(format!("h{id}")), role: *role, ..NodeSpec::default() };
            let manager = (*role == Role::Manager).then(ManagerStatus::default);
            let node = Node { id: NodeId::from_u128(id), spec, manager, ..Node::default() };
            let writes = vec![Write::NodeCreate(Box::new(node))];
            state.apply(1, 1, Command { writes, ..Command::default() }).unwrap();
        }
        state
    }

    #[test]
    fn version_is_ordered_and_formatted_as_major_minor() {
        assert!(
            ShoalVersion::EARLIEST < ShoalVersion::new(0, 1)
                && ShoalVersion::new(0, 10) < ShoalVersion::new(1, 0)
        );
        assert_eq!(ShoalVersion::from_number(ShoalVersion::new(1, 2).number()).to_string(), "version 1.2");
        assert_eq!(digits("254"), 254);
        let [major, minor] = ShoalVersion::CURRENT.number().to_be_bytes();
        assert!(env!("CARGO_PKG_VERSION").starts_with(&format!("{major}.{minor}.")));
    }

    #[test]
    fn feature_is_rejected_until_all_nodes_that_use_it_are_upgraded() {
        let state = state(&[Role::Manager, Role::Manager, Role::Worker]);
        let old = |old: u128| {
            move |node| {
                Some(if node == NodeId::from_u128(old) {
                    ShoalVersion::EARLIEST
                } else {
                    ShoalVersion::new(0, 1)
                })
            }
        };
        let known = |feature: Feature, old: &dyn Fn(NodeId) -> Option<ShoalVersion>| {
            let (name, needs, readers) = feature.row();
            is_supported_by_all(&state, &format!("{name} need"), needs, readers, old)
        };
        let rejected = known(Feature::Schedules, &old(2)).unwrap_err().to_string();
        assert_eq!(
            rejected,
            "scheduled jobs need all managers to run version 0.1 or later: node h2 runs a build \
             from before the first release, upgrade it first"
        );
        assert_eq!(known(Feature::Schedules, &old(3)), Ok(()), "an old worker must not block the feature");
        assert!(known(Feature::CaRotation, &old(3)).is_err());
        assert_eq!(known(Feature::CaRotation, &|_| None), Ok(()));
    }

    #[test]
    fn minimum_version_label_requires_upgraded_nodes_and_cannot_be_lowered() {
        let mut state = state(&[Role::Manager, Role::Worker]);
        let labelled = |text: &str| {
            let spec = ClusterSpec {
                labels: [(MIN_VERSION.key.into(), text.into())].into(),
                ..ClusterSpec::default()
            };
            let cluster = Cluster {
                meta: Meta::default(),
                id: ClusterId::from_u128(1),
                spec,
                root_ca: RootCa::default(),
                tokens: JoinTokens::default(),
            };
            Command { writes: vec![Write::Cluster(Box::new(cluster))], ..Command::default() }
        };
        let old = |node| (node == NodeId::from_u128(2)).then_some(ShoalVersion::EARLIEST);
        let rejected = check(&state, &labelled("0.1"), old).unwrap_err().to_string();
        assert!(
            rejected.starts_with("the label shoal.release needs all nodes to run version 0.1"),
            "{rejected}"
        );
        assert!(
            check(&state, &labelled("9.0"), |_| Some(ShoalVersion::CURRENT)).is_err(),
            "expected a label that requires a future version to be rejected"
        );
        state.apply(9, 1, labelled("0.1")).unwrap();
        state.apply(10, 1, labelled("0.0")).unwrap();
        assert_eq!(state.needs(), ShoalVersion::new(0, 1));
        assert!("1".parse::<ShoalVersion>().is_err() && "1.x".parse::<ShoalVersion>().is_err());
    }

    #[test]
    fn node_older_than_cluster_minimum_version_cannot_be_promoted() {
        let state = state(&[Role::Manager, Role::Worker]);
        let promotion = |state: &State| {
            let id = NodeId::from_u128(2);
            let spec = NodeSpec { role: Role::Manager, ..state.node(id).unwrap().spec.clone() };
            Command { writes: vec![Write::NodeSpec(id, spec)], ..Command::default() }
        };
        let earliest = |_| Some(ShoalVersion::EARLIEST);
        assert_eq!(check(&state, &promotion(&state), earliest), Ok(()));
        let state = state.needing(ShoalVersion::new(0, 1));
        let rejected = check(&state, &promotion(&state), earliest).unwrap_err().to_string();
        assert!(rejected.starts_with("this cluster needs its nodes to run version 0.1 or later: node h2"));
        assert_eq!(check(&state, &promotion(&state), |_| Some(ShoalVersion::new(0, 1))), Ok(()));
    }

    #[test]
    fn labels_require_the_newest_feature_that_they_use() {
        let labels = [PRIORITY.key, SCALE.key].map(|label| (label.to_owned(), String::new()));
        assert_eq!(Feature::from_labels(&labels.into()), Some(Feature::Autoscaling));
    }
}
