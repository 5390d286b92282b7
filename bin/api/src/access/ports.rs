//! Keeps a deployer from receiving the traffic of another stack's published port.
//!
//! The cluster state reserves only the ingress ports of current specs. Services can share a
//! host-mode port, which goes to the first task that starts on a node, and an old task can keep its
//! port indefinitely.

use std::collections::BTreeSet;

use shoal_model::labels::stack_of;
use shoal_model::{PortConfig, PortMode, Protocol, Service, ServiceSpec, Task};
use shoal_state::auth::stacks::{may_run, other_assigned_stacks, stack_among};
use shoal_state::store::State;

use super::specs::{Checked, Scope};

/// Protocols and published port numbers.
type Numbers = BTreeSet<(Protocol, u16)>;

fn numbers<'a>(ports: impl Iterator<Item = &'a PortConfig>) -> Numbers {
    ports.filter(|port| port.published_port != 0).map(|port| (port.protocol, port.published_port)).collect()
}

/// Returns the first of `wanted` that `ports` has in host mode.
fn held<'a>(wanted: &Numbers, ports: impl IntoIterator<Item = &'a PortConfig>) -> Option<u16> {
    let mut ports = ports.into_iter().filter(|port| port.mode == PortMode::Host);
    ports.find(|port| wanted.contains(&(port.protocol, port.published_port))).map(|port| port.published_port)
}

/// Returns the ports of a service's spec and of its rollback target.
fn configured(service: &Service) -> impl Iterator<Item = &PortConfig> {
    service.specs().flat_map(|spec| &spec.endpoint.ports)
}

pub(super) fn is_new(old: Option<&Service>, port: &PortConfig) -> bool {
    old.is_none_or(|old| !old.spec.endpoint.ports.contains(port))
}

/// Denies a port that is published in host mode outside the stack. A host-mode port that the service
/// already has counts too, because any update can start a task on another node.
pub(super) fn check(scope: &Scope<'_>, old: Option<&Service>, spec: &ServiceSpec) -> Checked {
    let state = scope.state;
    let ports = spec.endpoint.ports.iter();
    let wanted = numbers(ports.filter(|port| port.mode == PortMode::Host || is_new(old, port)));
    if wanted.is_empty() {
        return Ok(());
    }
    let own = BTreeSet::from([scope.stack]);
    let is_foreign = |task: &Task| stack_among(state, task, &own).is_none();
    let services = state.services().filter(|service| !scope.owns(&service.spec.labels));
    let tasks = state.tasks().filter(|it| !it.ports.is_empty() && may_run(state, it) && is_foreign(it));
    let foreign = services
        .flat_map(|service| configured(service))
        .chain(tasks.flat_map(|task| task.ports.iter()))
        .chain(state.containers().flat_map(|container| &container.ports));
    match held(&wanted, foreign) {
        Some(port) => Err(format!(
            "Spec.EndpointSpec.Ports: port {port} is published in host mode outside the stack (choose \
             another port)"
        )),
        None => Ok(()),
    }
}

/// Rejects a new port that a deployer of another stack has in host mode.
pub(super) fn check_not_claimed(state: &State, old: Option<&Service>, spec: &ServiceSpec) -> Checked {
    let stacks = other_assigned_stacks(state, spec);
    let wanted = numbers(spec.endpoint.ports.iter().filter(|port| is_new(old, port)));
    if stacks.is_empty() || wanted.is_empty() {
        return Ok(());
    }
    let is_assigned =
        |service: &Service| stack_of(&service.spec.labels).is_some_and(|it| stacks.contains(it));
    for service in state.services().filter(|service| is_assigned(service)) {
        // A new ingress port counts too. The state would reject a rollback that conflicts with it, but
        // a later rollout can start tasks of the rollback target without one.
        if let Some(port) = held(&wanted, configured(service)) {
            return Err(format!(
                "Spec.EndpointSpec.Ports: service {}, which a deployer controls, has port {port} in host \
                 mode or can roll back to it: remove that service, or choose another port",
                service.spec.name
            ));
        }
    }
    for task in state.tasks().filter(|task| may_run(state, task)) {
        if let Some(port) = held(&wanted, task.ports.iter())
            && stack_among(state, task, &stacks).is_some()
        {
            return Err(format!(
                "Spec.EndpointSpec.Ports: service {}, which a deployer controls, still has a task with \
                 port {port}: stop that task, or choose another port",
                task.service_name
            ));
        }
    }
    Ok(())
}
