//! Keeps the services of a stack together that would share data on a single host.
//!
//! Pins do this only once the data exists. If `db` and `web` each have a volume, and `backup` mounts
//! both, the first two must already choose the same node, before their release creates the third.

use std::collections::{BTreeMap, BTreeSet};

use shoal_model::labels::{
    Storage, VOLUME_SINGLE_HOST, has_one_writer, is_disposable, is_system_path, paths_overlap, stack_of,
};
use shoal_model::version::ShoalVersion;
use shoal_model::{Mount, MountKind, NodeId, Service, ServiceId, ServiceSpec, Slot, VolumeScope};

use super::implicit::storage_of_slot;
use crate::store::State;

const SINCE: ShoalVersion = ShoalVersion::new(0, 4);

/// Returns whether [`VOLUME_SINGLE_HOST`] applies to a service.
#[must_use]
pub fn is_single_host(state: &State, spec: &ServiceSpec) -> bool {
    state.needs() >= SINCE && !spec.mode.is_global() && VOLUME_SINGLE_HOST.stored_or_default(&spec.labels)
}

/// Returns the node that has the data of a local volume.
fn node_of(state: &State, name: &str) -> Option<NodeId> {
    let volume = state.volume(name)?;
    let pinned = volume.pins.values().find(|pin| !pin.is_provisional).map(|pin| pin.node);
    let only_copy =
        volume.copies.iter().find(|(_, copy)| volume.copies.len() == 1 && copy.scope == VolumeScope::Local);
    pinned.or_else(|| only_copy.map(|(node, _)| *node))
}

/// A service, and the data that it could share.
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
    }

    /// Returns whether its tasks use the network namespace of `other`.
    fn joins(&self, other: &Self) -> bool {
        self.spec.task.network_owner.as_ref() == Some(&other.spec.name)
    }
}

/// A service, followed by those that share data with it, directly or through others.
pub(super) struct Companions<'a>(Vec<Member<'a>>);

impl<'a> Companions<'a> {
    /// Returns `None` if the service's tasks share no data with any other task.
    pub(super) fn of(state: &'a State, service: &'a Service) -> Option<Self> {
        // A one-off job has the data of its parent.
        if service.one_off.is_none() && !is_single_host(state, &service.spec) {
            return None;
        }
        let mut specs = specs_of_stack(state, stack_of(&service.spec.labels));
        let own = Member::new(specs.remove(service.workload_name())?);
        let is_shared_by_replicas = !has_one_writer(&own.spec.mode) && own.shares_with(&own);

        let mut others: Vec<_> = specs.into_values().map(Member::new).collect();
        let mut members = vec![own];
        let mut next = 0;
        while let Some(member) = members.get(next) {
            let (joined, rest): (Vec<_>, Vec<_>) = others.into_iter().partition(|it| it.shares_with(member));
            members.extend(joined);
            others = rest;
            next += 1;
        }

        (members.len() > 1 || is_shared_by_replicas).then_some(Self(members))
    }

    /// Returns the node that has their data or their tasks, or else those that suit all of them.
    pub(super) fn nodes(&self, state: &State) -> BTreeSet<NodeId> {
        if let Some(node) = self.located(state).map(|(_, node)| node).or_else(|| self.node_of_tasks(state)) {
            return BTreeSet::from([node]);
        }

        let constraints = || self.0.iter().flat_map(|member| &member.spec.task.placement.constraints);
        state.nodes().filter(|node| constraints().all(|it| it.matches(node))).map(|node| node.id).collect()
    }

    /// Returns the volume or the path that explains [`Self::nodes`].
    pub(super) fn cause(&self, state: &State) -> String {
        let volumes = self.0.iter().flat_map(|member| &member.volumes);
        let paths = self.0.iter().flat_map(|member| &member.binds).map(|bind| &bind.source);
        let located = self.located(state).map(|(volume, _)| volume);
        located.or_else(|| volumes.chain(paths).next().cloned()).unwrap_or_default()
    }

    /// Returns one of their volumes that has data, with its node.
    fn located(&self, state: &State) -> Option<(String, NodeId)> {
        let named = self.0.iter().flat_map(|member| member.volumes.iter().cloned());
        let services = self.0.iter().map(|member| Service::new(ServiceId::default(), member.spec.clone()));
        let implicit =
            services.flat_map(|service| storage_of_slot(state, &service, Slot::Replica(1)).volumes);

        named
            .chain(implicit.map(|mount| mount.name))
            .find_map(|volume| node_of(state, &volume).map(|node| (volume, node)))
    }

    /// Without a pin, their data is new or on shared storage, so they can leave a failed node.
    fn node_of_tasks(&self, state: &State) -> Option<NodeId> {
        let names: BTreeSet<_> = self.0.iter().map(|member| member.spec.name.as_str()).collect();
        let services = state.services().filter(|service| names.contains(service.workload_name()));

        services
            .flat_map(|service| state.tasks_of_service(service.id))
            .filter(|task| task.is_live() || task.may_have_run())
            .filter(|task| {
                task.node_id
                    .and_then(|id| state.node(id))
                    .is_some_and(|it| it.is_schedulable() || it.in_maintenance())
            })
            .max_by_key(|task| (task.is_live(), task.meta.created_at, task.id))?
            .node_id
    }
}

/// Returns the single-host services that a stack has after its current release, by name.
fn specs_of_stack<'a>(state: &'a State, stack: Option<&'a str>) -> BTreeMap<&'a str, &'a ServiceSpec> {
    let existing = state.regular_services().map(|it| &it.spec).filter(|it| stack_of(&it.labels) == stack);
    let releases = stack.into_iter().flat_map(|stack| state.releases().of_stack(stack));
    let coming = releases.filter(|it| !it.status.phase.is_finished()).flat_map(|it| &it.services);

    let specs = existing.chain(coming.map(|service| &service.spec));
    specs.filter(|spec| is_single_host(state, spec)).map(|spec| (spec.name.as_str(), spec)).collect()
}
