//! Finds the reasons to wait before a node goes down.

use std::collections::{BTreeMap, BTreeSet};

use shoal_model::labels::stack_of;
use shoal_model::release::ReleasePhase;
use shoal_model::{Node, NodeId, ObjectId, Service, TaskId, Timestamp};
use shoal_state::catalog::Health;
use shoal_state::protection::Group;
use shoal_state::storage::storage_of;
use shoal_state::store::{Expect, State};

use crate::public_names::remaining_cache_time;
use crate::volume_protection::{Circumstances, Job, backup_standbys, plan};

/// The maintenance window of another node.
#[derive(Debug, Clone, Copy)]
pub struct OtherWindow<'a> {
    pub node: &'a Node,
    pub until: Timestamp,
}

/// Returns the preconditions under which no node other than `node` has a maintenance window.
///
/// # Errors
/// Returns the window of another node, if there is one.
pub fn exclusive_window(state: &State, node: NodeId) -> Result<Vec<Expect>, OtherWindow<'_>> {
    let others = state.nodes().filter(|other| other.id != node);
    let unchanged = others.map(|other| match other.maintenance {
        None => Ok(Expect::SpecVersion(ObjectId::Node(other.id), other.meta.spec_version)),
        Some(window) => Err(OtherWindow { node: other, until: window.until }),
    });
    unchanged.collect()
}

/// Names the work that ends by itself, and that the node's absence could make fail. Each entry
/// includes the remedy in case the work is stuck.
#[must_use]
pub fn unfinished_work(state: &State, node: NodeId, now: Timestamp) -> Vec<String> {
    let mut work = jobs(state, node);

    // A promotion is not awaited, because it can take days.
    for release in state.releases().unfinished() {
        if matches!(release.status.phase, ReleasePhase::Running | ReleasePhase::RollingBack) {
            let (number, stack) = (release.number, &release.stack);
            work.push(format!("release {number} of stack {stack} (`shoal stack cancel {stack}` stops it)"));
        }
    }
    for service in state.services().filter(|service| state.rollout(service.id).is_none()) {
        if service.update.as_ref().is_some_and(|update| update.state.is_under_way()) {
            let name = &service.spec.name;
            work.push(format!(
                "the update of service {name} (`shoal service ps {name}` explains it, and `shoal service \
                 rollback {name}` reverts it)"
            ));
        }
    }

    for moving in state.volume_moves().filter(|it| !it.phase.is_finished()) {
        if moving.source == node || moving.target == node {
            work.extend(moving.volumes.iter().map(|volume| {
                format!("the move of volume {volume} (`shoal volume cancel {volume}` stops it)")
            }));
        }
    }

    work.extend(backups(state, node, now));
    if state.node(node).is_some_and(|node| !remaining_cache_time(state, node, now).is_zero()) {
        work.push("the expiry of cached addresses of the entry name".to_owned());
    }
    work
}

/// Names the jobs on the node, and those elsewhere whose stack has data on it, such as a migration.
fn jobs(state: &State, node: NodeId) -> Vec<String> {
    let mut stacks = BTreeSet::new();
    for task in state.tasks_of_node(node).filter(|task| task.is_live()) {
        if let Some(service) = state.service(task.service_id)
            && storage_of(state, service, task).is_writable
        {
            stacks.extend(stack_of(&service.spec.labels));
        }
    }

    let mut names = Vec::new();
    for job in state.services().filter(|service| service.spec.mode.is_job()) {
        let needs_node = stack_of(&job.spec.labels).is_some_and(|stack| stacks.contains(&stack));
        let mut tasks = state.tasks_of_service(job.id).filter(|task| task.is_live() && task.occupies_node());
        if let Some(task) = tasks.find(|task| needs_node || task.node_id == Some(node)) {
            let name = &job.spec.name;
            names.push(format!("task {} of job {name} (`shoal service rm {name}` deletes the job)", task.id));
        }
    }
    names
}

/// Names the due backups that involve the node. One that has already failed may never succeed.
fn backups(state: &State, node: NodeId, now: Timestamp) -> Vec<String> {
    let is_affected = |volume: &&String| {
        let group = Group::of(state, volume);
        state.protection().of(volume).backups.failure.is_none()
            && group.is_some_and(|it| it.source == node || backup_standbys(state, &it).contains(&node))
    };

    let mut names = Vec::new();
    for planned in plan(state, Circumstances { now, leading_since: now, cluster_backup_at: None }).jobs {
        if let Job::BackUp { volumes, .. } = &planned.job
            && planned.due_at.is_some_and(|at| at <= now)
        {
            names.extend(
                volumes
                    .iter()
                    .filter(is_affected)
                    .map(|it| format!("the backup of volume {it} (see `shoal volume inspect {it}`)")),
            );
        }
    }
    names
}

/// Returns the services whose tasks register themselves in the catalog, but are not all registered
/// and healthy, each with the number of those that are.
///
/// A member of a database cluster runs long before it has rejoined, and often has no other check.
#[must_use]
pub fn unready_services(state: &State) -> Vec<(&Service, usize)> {
    let catalog = state.catalog();
    let mut is_ready: BTreeMap<TaskId, bool> = BTreeMap::new();
    for instance in catalog.instances() {
        let Some(task) = instance.registered_by else { continue };
        let mut checks = catalog.checks_of_instance(&instance.node, &instance.service.id);
        *is_ready.entry(task).or_default() |= checks.all(|check| check.status.health != Health::Critical);
    }

    let mut unready = Vec::new();
    for service in state.services().filter(|service| !service.spec.mode.is_job()) {
        let live = || state.tasks_of_service(service.id).filter(|task| task.is_live());
        let ready = live().filter(|task| is_ready.get(&task.id) == Some(&true)).count();
        if ready < live().count() && live().any(|task| is_ready.contains_key(&task.id)) {
            unready.push((&**service, ready));
        }
    }
    unready
}

#[cfg(test)]
mod tests {
    use shoal_state::testkit::Cluster;
    use shoal_state::testkit::catalog::{agent, http, new_task, port, service};

    use super::unready_services;

    #[test]
    fn member_is_ready_once_it_is_registered_without_a_critical_check() {
        let mut cluster = Cluster::with_consul_api();
        cluster.deploy(service(1, "pg", vec![port(5432, 5432)], &[]));
        cluster.write_all(new_task(2, 1, 2));
        assert!(unready_services(&cluster.state).is_empty());

        for (task, is_failing, ready) in [(1, false, Some(1)), (2, false, None), (2, true, Some(1))] {
            let (caller, address) = cluster.inside(task, "service:pg:write");
            let checks = Vec::from_iter(is_failing.then(|| http(&format!("http://{address}:8008/replica"))));
            cluster.allow(&caller, &agent("pg", &format!("pg/{task}"), &address, checks));

            assert_eq!(unready_services(&cluster.state).first().map(|it| it.1), ready);
        }
    }
}
