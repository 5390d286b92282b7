//! Which release can read what. A cluster is upgraded node by node: what came with a release is written down only once all who must
//! read it run that release or a later one, and a program that is too old for what is written refuses it whole.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::autoscale::SCALE_LABEL;
use crate::failure_policy::{AT_MOST_ONE_LABEL, DELAY_LABEL, DRAIN_DEADLINE_LABEL};
use crate::heal::HEAL_LABELS;
use crate::model::{Node, NodeId, Role, SCHEDULE_LABEL};
use crate::orchestrator::RELEASE_LABELS;
use crate::scheduler::PRIORITY_LABEL;
use crate::storage::DISPOSABLE_LABEL;
use crate::store::{Command, State, Write};

/// A release, as far as others must know it. The third number of a version changes nothing that is stored or sent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Release(u16);

impl Release {
    /// Whatever was built before the first release.
    pub const EARLIEST: Self = Self(0);
    /// That of this program.
    pub const THIS: Self =
        Self::new(digits(env!("CARGO_PKG_VERSION_MAJOR")), digits(env!("CARGO_PKG_VERSION_MINOR")));

    #[must_use]
    pub const fn new(major: u8, minor: u8) -> Self {
        Self(u16::from_be_bytes([major, minor]))
    }

    /// As labels have it: `0.2`.
    #[must_use]
    pub fn numbers(self) -> String {
        let [major, minor] = self.0.to_be_bytes();
        format!("{major}.{minor}")
    }

    /// As greetings between nodes and headers of files have it.
    #[must_use]
    pub const fn number(self) -> u16 {
        self.0
    }

    #[must_use]
    pub const fn from_number(number: u16) -> Self {
        Self(number)
    }
}

/// A label of the cluster: nodes that run an older release neither manage nor join from now on. It ends an upgrade, and cannot be taken back.
pub const RELEASE_LABEL: &str = "shoal.release";

/// Label of the cluster: the release that began it.
pub const FOUNDED_LABEL: &str = "shoal.founded";

/// Whether the cluster was begun by a release that knows this, so that nobody means to go back to one that does not.
#[must_use]
pub fn is_native(state: &State, feature: Feature) -> bool {
    let founded = state.cluster().and_then(|cluster| cluster.spec.labels.get(FOUNDED_LABEL));
    founded.and_then(|text| text.parse().ok()).is_some_and(|release: Release| release >= feature.since())
}

/// The release that the cluster's labels name; the earliest if none does.
///
/// # Errors
/// If it does not read: what is wanted.
pub fn of_labels(labels: &BTreeMap<String, String>) -> Result<Release, String> {
    labels.get(RELEASE_LABEL).map_or(Ok(Release::EARLIEST), |text| text.parse())
}

impl FromStr for Release {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parts =
            text.split_once('.').and_then(|(major, minor)| Some((major.parse().ok()?, minor.parse().ok()?)));
        parts
            .map(|(major, minor)| Self::new(major, minor))
            .ok_or_else(|| format!("{text:?} is no release: such as 0.1 is wanted"))
    }
}

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [major, minor] = self.0.to_be_bytes();
        match *self {
            Self::EARLIEST => f.write_str("a build from before the first release"),
            _ => write!(f, "release {major}.{minor}"),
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

/// What managers write down that not every release can read.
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
}

/// Who must be able to read it before it is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Readers {
    Managers,
    Nodes,
}

impl Feature {
    /// The table: its name in messages, the release that it came with, and who must run that.
    const fn row(self) -> (&'static str, Release, Readers) {
        match self {
            Self::Schedules => ("jobs by a schedule", Release::new(0, 1), Readers::Managers),
            Self::Priorities => ("priorities", Release::new(0, 1), Readers::Managers),
            Self::Canaries => ("releases in steps", Release::new(0, 1), Readers::Managers),
            Self::Autolock => ("locked managers", Release::new(0, 1), Readers::Managers),
            Self::Autoscaling => ("scaling by load", Release::new(0, 2), Readers::Managers),
            Self::Changes => ("histories of changes", Release::new(0, 2), Readers::Managers),
            Self::Healing => ("rules that mend services", Release::new(0, 2), Readers::Managers),
            Self::Volumes => ("volume locations", Release::new(0, 2), Readers::Managers),
            Self::FailurePolicy => ("failure policies", Release::new(0, 2), Readers::Managers),
            Self::Leases => ("at-most-one services", Release::new(0, 2), Readers::Nodes),
            Self::NodeConditions => ("node conditions", Release::new(0, 2), Readers::Nodes),
            Self::CaRotation => ("rotations of the authority", Release::new(0, 1), Readers::Nodes),
        }
    }

    /// The newest of what the labels of a service ask for.
    #[must_use]
    pub fn of_labels(labels: &BTreeMap<String, String>) -> Option<Self> {
        let has_any = |prefix| labels.keys().any(|label| label.starts_with(prefix));
        let asked = [
            (has_any(RELEASE_LABELS), Self::Canaries),
            (labels.contains_key(PRIORITY_LABEL), Self::Priorities),
            (labels.contains_key(SCHEDULE_LABEL), Self::Schedules),
            (has_any(HEAL_LABELS), Self::Healing),
            (labels.contains_key(SCALE_LABEL), Self::Autoscaling),
            (labels.contains_key(DISPOSABLE_LABEL), Self::Volumes),
            (labels.contains_key(DELAY_LABEL), Self::FailurePolicy),
            // Last, so that it wins among features of one version: workers must support it too.
            (labels.contains_key(AT_MOST_ONE_LABEL), Self::Leases),
        ];
        let asked = asked.into_iter().filter_map(|(is_asked, feature)| is_asked.then_some(feature));
        asked.max_by_key(|feature| feature.since())
    }

    /// The feature that the labels of a node or the cluster use. An older leader would ignore them.
    #[must_use]
    pub fn of_node_or_cluster_labels(labels: &BTreeMap<String, String>) -> Option<Self> {
        let is_used = labels.contains_key(DELAY_LABEL) || labels.contains_key(DRAIN_DEADLINE_LABEL);
        is_used.then_some(Self::FailurePolicy)
    }

    /// The release that it came with.
    #[must_use]
    pub const fn since(self) -> Release {
        self.row().1
    }
}

/// A node's program is too old for what is asked.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{what} to run {needs} or a later one: node {node} runs {runs}, upgrade it first")]
pub struct TooOld {
    /// Who asks that of whom, as the beginning of a sentence.
    what: String,
    needs: Release,
    /// The node's name.
    node: String,
    runs: Release,
}

/// Whether all who must read a command can. A node of which no release is known is not waited for: should it come back too old, it
/// is sent nothing that it cannot read.
///
/// # Errors
/// The first node that cannot.
pub fn check(
    state: &State,
    command: &Command,
    release_of: impl Fn(NodeId) -> Option<Release>,
) -> Result<(), TooOld> {
    for write in &command.writes {
        if let Some(feature) = write.feature() {
            let (name, needs, readers) = feature.row();
            is_run_by_all(state, &format!("{name} need"), needs, readers, &release_of)?;
        }
        if let Write::Cluster(cluster) = write
            && let Ok(needs) = of_labels(&cluster.spec.labels)
            && needs > state.needs()
        {
            let what = format!("the label {RELEASE_LABEL} needs");
            is_run_by_all(state, &what, needs, Readers::Nodes, &release_of)?;
        }
        if let Write::NodeSpec(id, spec) = write
            && spec.role == Role::Manager
            && let Some(node) = state.node(*id).filter(|node| node.spec.role != Role::Manager)
        {
            can_manage(state, node.name(), release_of(*id).unwrap_or(Release::THIS))?;
        }
    }
    Ok(())
}

fn is_run_by_all(
    state: &State,
    what: &str,
    needs: Release,
    readers: Readers,
    release_of: impl Fn(NodeId) -> Option<Release>,
) -> Result<(), TooOld> {
    let manages = |node: &Node| node.spec.role == Role::Manager || node.manager.is_some();
    let all = if readers == Readers::Nodes { "nodes" } else { "managers" };
    for node in state.nodes().filter(|node| readers == Readers::Nodes || manages(node)) {
        if let Some(runs) = release_of(node.id).filter(|runs| *runs < needs) {
            let what = format!("{what} all {all}");
            return Err(TooOld { what, needs, node: name_of(node.name()), runs });
        }
    }
    Ok(())
}

/// Whether a program of this release can read the state: if not, it can neither join the cluster nor manage it.
///
/// # Errors
/// If it cannot.
pub fn can_manage(state: &State, name: &str, runs: Release) -> Result<(), TooOld> {
    let needs = state.needs();
    if runs >= needs {
        return Ok(());
    }
    Err(TooOld { what: "this cluster needs its nodes".into(), needs, node: name_of(name), runs })
}

fn name_of(name: &str) -> String {
    if name.is_empty() { "without a name".into() } else { name.into() }
}

#[cfg(test)]
mod tests {
    use super::*;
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
    fn a_release_is_ordered_and_named_by_its_first_two_numbers() {
        assert!(Release::EARLIEST < Release::new(0, 1) && Release::new(0, 10) < Release::new(1, 0));
        assert_eq!(Release::from_number(Release::new(1, 2).number()).to_string(), "release 1.2");
        assert_eq!(digits("254"), 254);
        let [major, minor] = Release::THIS.number().to_be_bytes();
        assert!(env!("CARGO_PKG_VERSION").starts_with(&format!("{major}.{minor}.")));
    }

    #[test]
    fn what_came_later_waits_for_all_who_must_read_it() {
        let state = state(&[Role::Manager, Role::Manager, Role::Worker]);
        let old = |old: u128| {
            move |node| {
                Some(if node == NodeId::from_u128(old) { Release::EARLIEST } else { Release::new(0, 1) })
            }
        };
        let known = |feature: Feature, old: &dyn Fn(NodeId) -> Option<Release>| {
            let (name, needs, readers) = feature.row();
            is_run_by_all(&state, &format!("{name} need"), needs, readers, old)
        };
        let refused = known(Feature::Schedules, &old(2)).unwrap_err().to_string();
        assert_eq!(
            refused,
            "jobs by a schedule need all managers to run release 0.1 or a later one: node h2 runs a build from \
             before the first release, upgrade it first"
        );
        assert_eq!(known(Feature::Schedules, &old(3)), Ok(()), "a worker reads no log");
        assert!(known(Feature::CaRotation, &old(3)).is_err());
        assert_eq!(known(Feature::CaRotation, &|_| None), Ok(()));
    }

    #[test]
    fn a_label_of_the_cluster_ends_an_upgrade_for_good() {
        let mut state = state(&[Role::Manager, Role::Worker]);
        let labelled = |text: &str| {
            let spec = ClusterSpec {
                labels: [(RELEASE_LABEL.into(), text.into())].into(),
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
        let old = |node| (node == NodeId::from_u128(2)).then_some(Release::EARLIEST);
        let refused = check(&state, &labelled("0.1"), old).unwrap_err().to_string();
        assert!(
            refused.starts_with("the label shoal.release needs all nodes to run release 0.1"),
            "{refused}"
        );
        assert!(check(&state, &labelled("9.0"), |_| Some(Release::THIS)).is_err(), "nobody has it yet");
        state.apply(9, 1, labelled("0.1")).unwrap();
        state.apply(10, 1, labelled("0.0")).unwrap();
        assert_eq!(state.needs(), Release::new(0, 1));
        assert!("1".parse::<Release>().is_err() && "1.x".parse::<Release>().is_err());
    }

    #[test]
    fn only_who_can_read_the_state_becomes_a_manager() {
        let state = state(&[Role::Manager, Role::Worker]);
        let promotion = |state: &State| {
            let id = NodeId::from_u128(2);
            let spec = NodeSpec { role: Role::Manager, ..state.node(id).unwrap().spec.clone() };
            Command { writes: vec![Write::NodeSpec(id, spec)], ..Command::default() }
        };
        let earliest = |_| Some(Release::EARLIEST);
        assert_eq!(check(&state, &promotion(&state), earliest), Ok(()));
        let state = state.needing(Release::new(0, 1));
        let refused = check(&state, &promotion(&state), earliest).unwrap_err().to_string();
        assert!(
            refused.starts_with("this cluster needs its nodes to run release 0.1 or a later one: node h2")
        );
        assert_eq!(check(&state, &promotion(&state), |_| Some(Release::new(0, 1))), Ok(()));
    }

    #[test]
    fn an_old_label_hides_no_new_one() {
        let labels = [PRIORITY_LABEL, SCALE_LABEL].map(|label| (label.to_owned(), String::new()));
        assert_eq!(Feature::of_labels(&labels.into()), Some(Feature::Autoscaling));
    }
}
