//! The version gate of rolling upgrades: a record is written only once every node that must read it
//! runs a version that can. The marks of its [fields](shoal_model::fields) name that version and
//! those nodes. See `docs/internals/formats.md`.
//!
//! A requirement stays when no node of an older version can connect any more. Applying a command
//! raises the minimum version to it, and every version must compute the same state from a log.

use shoal_model::fields::{Needs, SetField};
use shoal_model::labels::{Labels, MIN_VERSION, REGISTRY, ROUTE, ReaderRule};
use shoal_model::version::{ShoalVersion, TooOld};
use shoal_model::{Node, NodeId, Role};

use super::weight::needs_of;
use super::{Command, State, Write};
use crate::tables::departures::Departures;
use crate::tables::protection::{Drills, ProtectionWrite, Work, WorkChange};
use crate::tables::releases::Releases;
use crate::tables::restores::Restore;
use crate::tables::sources::Sources;
use crate::tables::stacks::Stacks;
use crate::tables::tenancy::Quota;
use crate::tables::uploads::Uploads;

/// The nodes that must be able to read a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Readers {
    /// The record stays in the log and the state.
    Managers,
    /// The record also reaches workers, for example as a part of a task.
    Nodes,
    /// One node, which is about to receive the state.
    Node(NodeId),
}

impl Readers {
    fn include(self, node: &Node) -> bool {
        match self {
            Self::Managers => node.spec.role == Role::Manager || node.manager.is_some(),
            Self::Nodes => true,
            Self::Node(id) => node.id == id,
        }
    }

    /// Returns the newest field that these readers must know.
    fn field(self, needs: Needs) -> Option<SetField> {
        if self == Self::Nodes { needs.nodes } else { needs.managers }
    }
}

/// The minimum version of a record's readers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Requirement {
    /// The name of the record in errors, in the singular, such as "this cluster".
    pub subject: &'static str,
    pub since: ShoalVersion,
    pub readers: Readers,
}

impl Requirement {
    /// Checks one reader, which runs version `runs` and need not be a member yet.
    ///
    /// # Errors
    /// Returns an error that names the node if its version is too old.
    pub fn check(self, name: &str, runs: ShoalVersion) -> Result<(), TooOld> {
        if runs >= self.since {
            return Ok(());
        }
        let readers = match self.readers {
            Readers::Managers => "all managers",
            Readers::Nodes => "all nodes",
            Readers::Node(_) => "its nodes",
        };
        let node = if name.is_empty() { "(unnamed)" } else { name }.to_owned();
        Err(TooOld { what: format!("{} needs {readers}", self.subject), needs: self.since, node, runs })
    }
}

/// Returns the strictest requirement of a service's labels.
fn label_requirement(labels: &Labels) -> Option<Requirement> {
    let declared = REGISTRY.iter().filter_map(|entry| {
        let (since, readers) = match entry.rules?.readers {
            ReaderRule::Any => return None,
            ReaderRule::Managers(since) => (since, Readers::Managers),
            ReaderRule::Nodes(since) => (since, Readers::Nodes),
        };
        labels.contains_key(entry.key).then_some(Requirement { subject: entry.key, since, readers })
    });
    let of_routes = newer_routes(labels).map(|subject| Requirement {
        subject,
        since: ShoalVersion::new(0, 4),
        readers: Readers::Managers,
    });

    of_routes.into_iter().chain(declared).max_by_key(|it| (it.since, it.readers == Readers::Nodes))
}

/// Describes the routes with which a manager of 0.3 would ignore all of a service's routes.
fn newer_routes(labels: &Labels) -> Option<&'static str> {
    if ROUTE.items(labels).any(|route| route.ends_with("/tls")) {
        return Some("TLS passthrough");
    }
    if ROUTE.items(labels).any(|route| route.starts_with("*:") || route.starts_with("*/")) {
        return Some("a catch-all route");
    }
    (ROUTE.items(labels).count() > 64).then_some("a service with more than 64 routes")
}

impl Write {
    /// Returns the version that this write requires apart from its marked fields, or `None` if
    /// every supported version can read it. The match has no wildcard, so that a new variant does
    /// not compile without a decision. A new variant of an enum within a write needs its own arm
    /// too.
    fn requirement(&self) -> Option<Requirement> {
        match self {
            Self::Cluster(cluster) => MIN_VERSION.stored(&cluster.spec.labels).map(|since| Requirement {
                subject: "the label shoal.release",
                since,
                readers: Readers::Nodes,
            }),
            Self::Protection(write)
                if matches!(**write, ProtectionWrite::ReadOnly(_) | ProtectionWrite::Forked) =>
            {
                Some(Requirement {
                    subject: "a read-only backup destination",
                    since: ShoalVersion::new(0, 4),
                    readers: Readers::Managers,
                })
            }
            Self::Protection(write)
                if matches!(
                    **write,
                    ProtectionWrite::Work(Work::Retention, _)
                        | ProtectionWrite::Work(_, WorkChange::Waits(_))
                ) =>
            {
                Some(Requirement {
                    subject: "the status of waits and retention",
                    since: ShoalVersion::new(0, 4),
                    readers: Readers::Managers,
                })
            }
            Self::Protection(write) if write.concerns_drills() => {
                Some(Requirement { subject: "a drill", since: Drills::SINCE, readers: Readers::Managers })
            }
            Self::Protection(write) if write.concerns_restores() => Some(Requirement {
                subject: "a restore by the leader",
                since: Restore::SINCE,
                readers: Readers::Managers,
            }),
            Self::ImageCheck(..) => Some(Requirement {
                subject: "an image update",
                since: ShoalVersion::new(0, 4),
                readers: Readers::Managers,
            }),
            Self::NodeMaintenance(..) => Some(Requirement {
                subject: "a maintenance window",
                since: ShoalVersion::new(0, 4),
                readers: Readers::Nodes,
            }),
            Self::ServiceSpreading(..) => Some(Requirement {
                subject: "a request to spread replicas",
                since: ShoalVersion::new(0, 4),
                readers: Readers::Managers,
            }),
            Self::RunRenew { .. } => Some(Requirement {
                subject: "a one-off command",
                since: ShoalVersion::new(0, 4),
                readers: Readers::Managers,
            }),
            Self::AttachmentState { .. } => Some(Requirement {
                subject: "the state of a standalone container",
                since: ShoalVersion::new(0, 4),
                readers: Readers::Managers,
            }),
            Self::Source(_) => Some(Requirement {
                subject: "a Git source",
                since: Sources::SINCE,
                readers: Readers::Managers,
            }),
            Self::Stack(_) => Some(Requirement {
                subject: "storing the variables of a stack",
                since: Stacks::SINCE,
                readers: Readers::Managers,
            }),
            Self::Departure(_) => Some(Requirement {
                subject: "taking a node out of service",
                since: Departures::SINCE,
                readers: Readers::Managers,
            }),
            Self::Upload(_) => {
                Some(Requirement { subject: "an upload", since: Uploads::SINCE, readers: Readers::Managers })
            }
            Self::Tenant(tenant) if tenant.limits.contains_key(&Quota::Uploads) => Some(Requirement {
                subject: "the quota for uploads",
                since: Uploads::SINCE,
                readers: Readers::Managers,
            }),
            Self::Tenant(tenant) if tenant.has_quota(Quota::TotalMemory) => Some(Requirement {
                subject: "the quota total-memory",
                since: ShoalVersion::new(0, 4),
                readers: Readers::Managers,
            }),
            Self::Release(_) => Some(Requirement {
                subject: "a stack release",
                since: Releases::SINCE,
                readers: Readers::Managers,
            }),
            Self::ServiceCreate(service) => label_requirement(&service.spec.labels),
            Self::ServiceSpec(_, spec) => label_requirement(&spec.labels),
            Self::NodeCreate(..)
            | Self::NodeSpec(..)
            | Self::NodeDescription(..)
            | Self::NodeStatus(..)
            | Self::NodeRole(..)
            | Self::NodeManager(..)
            | Self::NodeRemove(..)
            | Self::ServiceUpdate(..)
            | Self::ServiceRemove(..)
            | Self::TaskCreate(..)
            | Self::TaskAssign { .. }
            | Self::TaskDesired(..)
            | Self::TaskStatus(..)
            | Self::TaskRemove(..)
            | Self::NetworkCreate(..)
            | Self::NetworkRemove(..)
            | Self::Attach { .. }
            | Self::AttachmentContainer { .. }
            | Self::Detach { .. }
            | Self::NetworkCleared { .. }
            | Self::ContentCreate(..)
            | Self::ContentLabels(..)
            | Self::ContentRemove(..)
            | Self::Schedule { .. }
            | Self::Preempt { .. }
            | Self::UnlockKey(..)
            | Self::Rollout(..)
            | Self::RootRotate(..)
            | Self::NodeTrust(..)
            | Self::RootReplace(..)
            | Self::RootRotationEnd
            | Self::RootKeyExposed
            | Self::Scale(..)
            | Self::NodeVolumes { .. }
            | Self::VolumePin(..)
            | Self::TaskStopped(..)
            | Self::NodeKey { .. }
            | Self::NodeKeysReset
            | Self::Container(..)
            | Self::ClusterVolumeCreate(..)
            | Self::ClusterVolumeRemove(..)
            | Self::Kv(..)
            | Self::Peer(..)
            | Self::Token(..)
            | Self::Catalog(..)
            | Self::JobRerun(..)
            | Self::VolumeMove(..)
            | Self::Backup(..)
            | Self::RemoteApi(..)
            | Self::Audit(..)
            | Self::Ingress(..)
            | Self::Protection(..)
            | Self::Notification(..)
            | Self::Tenant(..) => None,
        }
    }

    /// Returns whether this kind of write would raise the cluster's minimum version.
    #[must_use]
    pub fn is_newer_than(&self, state: &State) -> bool {
        self.requirement().is_some_and(|requirement| requirement.since > state.needs)
    }

    /// Returns whether the write needs no more from `readers` than the object that it replaces.
    fn adds_no_requirement(&self, state: &State, readers: Readers) -> bool {
        let since = |needs| readers.field(needs).map(|field| field.since);
        let stored = match self {
            Self::Cluster(_) => state.cluster().map(needs_of),
            Self::ServiceSpec(id, _) => state.service(*id).map(|service| needs_of(&service.spec)),
            // A restore must not lose objects.
            Self::Backup(_) => return true,
            _ => None,
        };
        since(needs_of(self)) <= stored.and_then(since)
    }
}

impl Command {
    /// Returns the oldest version that can read all of this command, or the minimum version that it
    /// sets for the cluster if that is higher.
    #[must_use]
    pub fn needs(&self) -> ShoalVersion {
        self.writes_need().max(needs_of(self).complete)
    }

    /// Returns the version in whose format this command enters the log. Informational fields of
    /// later versions are omitted, so they neither stop an older manager nor prevent a downgrade.
    #[must_use]
    pub fn format(&self, state: &State) -> ShoalVersion {
        self.writes_need().max(needs_of(self).required()).max(state.needs)
    }

    fn writes_need(&self) -> ShoalVersion {
        let versions = self.writes.iter().filter_map(Write::requirement).map(|it| it.since);
        versions.fold(ShoalVersion::EARLIEST, Ord::max)
    }

    /// Returns the requirements to pass to [`State::check_versions`] before this command is
    /// proposed.
    pub fn requirements(&self, state: &State) -> impl Iterator<Item = Requirement> {
        self.write_requirements(state).chain(self.field_requirements(state))
    }

    fn field_requirements(&self, state: &State) -> impl Iterator<Item = Requirement> {
        let needs = needs_of(self);
        [Readers::Nodes, Readers::Managers].into_iter().filter_map(move |readers| {
            let SetField { name, since } = readers.field(needs)?;

            // An old node that returns after a field was first used must not block the leader's own
            // work, or changes of the objects that already have the field.
            let is_repeated = since <= state.needs
                && (self.term.is_some()
                    || self.writes.iter().all(|write| write.adds_no_requirement(state, readers)));
            (!is_repeated).then_some(Requirement { subject: name, since, readers })
        })
    }

    fn write_requirements(&self, state: &State) -> impl Iterator<Item = Requirement> {
        self.writes.iter().flat_map(move |write| {
            // Every update of the cluster repeats its minimum version. Checking it again would let
            // a worker block these updates by reporting an old version.
            // Nor may an old manager that returns stall a service, or a release that was accepted.
            let repeats = matches!(
                (write, self.term),
                (Write::Cluster(_) | Write::ServiceCreate(_) | Write::ServiceSpec(..), _)
                    | (Write::Release(_), Some(_))
            );
            let is_repeated = |it: &Requirement| repeats && it.since <= state.needs;
            let promotion = match write {
                Write::NodeSpec(id, spec) if spec.role == Role::Manager => {
                    let worker = state.node(*id).filter(|node| node.spec.role != Role::Manager);
                    worker.map(|node| state.requirement_for(node.id))
                }
                _ => None,
            };
            write.requirement().filter(|it| !is_repeated(it)).into_iter().chain(promotion)
        })
    }
}

impl State {
    /// Returns the version that a node must run to join the cluster or to become a manager.
    #[must_use]
    pub fn requirement_for(&self, node: NodeId) -> Requirement {
        Requirement { subject: "this cluster", since: self.needs, readers: Readers::Node(node) }
    }

    /// Checks that the members meet `requirements`. Nodes for which `node_version` returns `None`
    /// are skipped, so that a node that is down does not block the cluster.
    ///
    /// # Errors
    /// Returns an error that names the first node that is too old.
    pub fn check_versions(
        &self,
        requirements: impl IntoIterator<Item = Requirement>,
        node_version: impl Fn(NodeId) -> Option<ShoalVersion>,
    ) -> Result<(), TooOld> {
        for requirement in requirements {
            for node in self.nodes().filter(|node| requirement.readers.include(node)) {
                node_version(node.id).map_or(Ok(()), |runs| requirement.check(node.name(), runs))?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use shoal_model::labels::{DNS_OWN_ADDRESS, GATEWAY, PLACEMENT_CONSTRAINT, VOLUME_SINGLE_HOST};
    use shoal_model::{
        Cluster, ClusterId, ClusterSpec, JoinTokens, ManagerStatus, Meta, NodeSpec, RootCa, Service,
        ServiceId, ServiceSpec,
    };

    use super::*;
    use crate::testkit;

    const OLD: ShoalVersion = ShoalVersion::new(1, 0);
    const NEW: ShoalVersion = ShoalVersion::new(1, 1);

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

    /// Returns the versions of a cluster in which only node `number` has not been upgraded.
    fn only_old(number: u128) -> impl Fn(NodeId) -> Option<ShoalVersion> {
        move |node| Some(if node == NodeId::from_u128(number) { OLD } else { NEW })
    }

    /// Checks a command in a cluster in which only node `old` has not been upgraded.
    fn check(state: &State, command: &Command, old: u128) -> Result<(), String> {
        state.check_versions(command.requirements(state), only_old(old)).map_err(|error| error.to_string())
    }

    #[test]
    fn record_is_rejected_until_all_of_its_readers_are_upgraded() {
        let state = state(&[Role::Manager, Role::Manager, Role::Worker]);
        let record = |readers| [Requirement { subject: "a time zone", since: NEW, readers }];
        assert_eq!(
            state.check_versions(record(Readers::Managers), only_old(2)).unwrap_err().to_string(),
            "a time zone needs all managers to run version 1.1 or later: node h2 runs version 1.0, \
             upgrade it first"
        );
        assert_eq!(state.check_versions(record(Readers::Managers), only_old(3)), Ok(()));
        assert!(state.check_versions(record(Readers::Nodes), only_old(3)).is_err());
        assert_eq!(state.check_versions(record(Readers::Nodes), |_| None), Ok(()));
    }

    fn spec(id: u128, has_new_field: bool) -> ServiceSpec {
        let mut spec = testkit::service(id, &format!("s{id}")).spec;
        Arc::make_mut(&mut spec.task).container.next_version_field = has_new_field;
        spec
    }

    #[test]
    fn labels_that_old_managers_deny_to_tenants_wait_for_their_upgrade() {
        let state = state(&[Role::Manager]);

        for (key, is_allowed) in [
            ("a", true),
            (GATEWAY.key, false),
            (VOLUME_SINGLE_HOST.key, false),
            (PLACEMENT_CONSTRAINT.key, false),
            (DNS_OWN_ADDRESS.key, false),
        ] {
            let mut spec = spec(1, false);
            spec.labels.insert(key.into(), "true".into());
            let service = Service::new(ServiceId::from_u128(1), spec.clone());

            for write in [Write::ServiceSpec(service.id, spec), Write::ServiceCreate(Box::new(service))] {
                let command = Command { writes: vec![write], ..Command::default() };
                let result =
                    state.check_versions(command.requirements(&state), |_| Some(ShoalVersion::new(0, 3)));
                assert_eq!(result.is_ok(), is_allowed, "{key}");
            }
        }
    }

    fn creation(id: u128, has_new_field: bool) -> Command {
        let service = Service::new(ServiceId::from_u128(id), spec(id, has_new_field));
        Command { writes: vec![Write::ServiceCreate(Box::new(service))], ..Command::default() }
    }

    /// Checks a command in a cluster in which all nodes but `old` run the next version.
    fn check_next(state: &State, command: &Command, old: u128) -> Result<(), TooOld> {
        let version = |node| match node == NodeId::from_u128(old) {
            true => Some(ShoalVersion::CURRENT),
            false => Some(ShoalVersion::NEXT),
        };
        state.check_versions(command.requirements(state), version)
    }

    #[test]
    fn marked_field_is_rejected_until_all_nodes_are_upgraded() {
        let state = state(&[Role::Manager, Role::Worker]);
        assert_eq!(check_next(&state, &creation(1, false), 2), Ok(()));
        assert_eq!(check_next(&state, &creation(1, true), 0), Ok(()));

        let (next, current) = (ShoalVersion::NEXT, ShoalVersion::CURRENT);
        assert_eq!(
            check_next(&state, &creation(1, true), 2).unwrap_err().to_string(),
            format!(
                "next_version_field needs all nodes to run {next} or later: node h2 runs {current}, \
                 upgrade it first"
            )
        );
        let by_leader = Command { term: Some(1), ..creation(1, true) };
        assert!(check_next(&state, &by_leader, 2).is_err());
    }

    #[test]
    fn first_use_of_a_marked_field_raises_the_minimum_version_and_the_format() {
        let mut state = state(&[Role::Manager]);
        state.apply(2, 1, creation(1, false)).unwrap();
        assert_eq!(state.needs(), ShoalVersion::EARLIEST);
        assert_eq!(creation(2, false).format(&state), ShoalVersion::EARLIEST);
        assert_eq!(creation(2, true).format(&state), ShoalVersion::NEXT);

        state.apply(3, 1, creation(2, true)).unwrap();
        assert_eq!(state.needs(), ShoalVersion::NEXT);
        assert_eq!(creation(3, false).format(&state), ShoalVersion::NEXT);
    }

    #[test]
    fn returning_old_worker_blocks_only_further_uses_of_a_marked_field() {
        let mut state = state(&[Role::Manager, Role::Worker]);
        state.apply(2, 1, creation(1, true)).unwrap();
        state.apply(3, 1, creation(2, false)).unwrap();
        let update = |id| Command {
            writes: vec![Write::ServiceSpec(ServiceId::from_u128(id), spec(id, true))],
            ..Command::default()
        };

        assert_eq!(check_next(&state, &update(1), 2), Ok(()));
        assert_eq!(check_next(&state, &Command { term: Some(1), ..update(2) }, 2), Ok(()));
        assert!(check_next(&state, &update(2), 2).is_err());
        assert!(check_next(&state, &creation(3, true), 2).is_err());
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
        let rejected = check(&state, &labelled("1.1"), 2).unwrap_err();
        let expected = format!("the label {MIN_VERSION} needs all nodes to run version 1.1");
        assert!(rejected.starts_with(&expected), "{rejected}");
        assert!(check(&state, &labelled("9.0"), 0).is_err(), "a future version should be rejected");
        assert_eq!(labelled("0.0").needs(), ShoalVersion::EARLIEST);
        state.apply(9, 1, labelled("1.1")).unwrap();
        assert_eq!(check(&state, &labelled("1.1"), 2), Ok(()), "a worker should not block later updates");
        state.apply(10, 1, labelled("0.0")).unwrap();
        assert_eq!(state.needs(), NEW);
    }

    #[test]
    fn node_older_than_cluster_minimum_version_cannot_be_promoted() {
        let state = state(&[Role::Manager, Role::Worker]);
        let id = NodeId::from_u128(2);
        let spec = NodeSpec { role: Role::Manager, ..state.node(id).unwrap().spec.clone() };
        let promotion = Command { writes: vec![Write::NodeSpec(id, spec)], ..Command::default() };
        assert_eq!(check(&state, &promotion, 2), Ok(()));
        let state = state.needing(NEW);
        let rejected = check(&state, &promotion, 2).unwrap_err();
        assert!(rejected.starts_with("this cluster needs its nodes to run version 1.1 or later: node h2"));
        assert_eq!(check(&state, &promotion, 1), Ok(()));
    }
}
