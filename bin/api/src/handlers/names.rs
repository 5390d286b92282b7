//! `/shoal/v1/names`: service discovery for programs outside the cluster. Lists each service's
//! addresses and ports, and which of its tasks receive traffic.

use std::sync::Arc;

use shoal_agent::mesh::{Route, RouteNetwork};
use shoal_api_types::v1;
use shoal_api_types::v1::operations::ListServiceAddresses;
use shoal_model::{PortMode, Service, Task, TaskState};
use shoal_state::store::State;
use shoal_state::traffic::receives_traffic;

use super::services;
use crate::context::Context;
use crate::convert::port_json;
use crate::http::reply::{Handled, Reply};

/// Omits services that have neither a published port nor a network.
pub(crate) async fn list(
    context: &Context,
    ListServiceAddresses { service }: ListServiceAddresses,
) -> Handled<Vec<v1::ServiceAddresses>> {
    let snapshot = context.read().await?;
    let state = &snapshot.state;
    let wanted: Vec<Arc<Service>> = match &service {
        Some(name) => vec![services::resolve(state, name)?],
        None => state.regular_services().cloned().collect(),
    };
    let state = state.clone();
    Ok(snapshot.mark(Reply::list(wanted.into_iter().filter_map(move |service| name(&state, &service)))))
}

fn name(state: &State, service: &Service) -> Option<v1::ServiceAddresses> {
    let route = Route::of(state, service);
    if route.is_none() && service.spec.endpoint.ports.is_empty() {
        return None;
    }
    let networks = route.map(|route| route.networks).unwrap_or_default();
    let tasks = state.tasks_of_service(service.id).filter(|task| task.is_live() || task.occupies_node());
    Some(v1::ServiceAddresses {
        id: service.id.to_string(),
        name: service.spec.name.clone(),
        networks: networks.iter().map(network).collect(),
        ports: service.spec.endpoint.ports.iter().map(port_json).collect(),
        tasks: tasks.map(|entry| task(state, entry)).collect(),
    })
}

fn network(route: &RouteNetwork) -> v1::NetworkAddresses {
    v1::NetworkAddresses {
        id: route.network.id.to_string(),
        name: route.network.name.to_string(),
        virtual_addresses: route.addresses.iter().map(ToString::to_string).collect(),
        aliases: route.aliases.clone(),
    }
}

fn task(state: &State, task: &Task) -> v1::TaskAddresses {
    let node = task.node_id.and_then(|id| state.node(id));
    let on_host = task.ports.iter().filter(|port| port.mode == PortMode::Host);
    let addresses = task.networks.iter().flat_map(|attachment| &attachment.addresses);
    let health = if task.is_live() && state.is_on_down_node(task) { "unknown" } else { health(task) };
    v1::TaskAddresses {
        id: task.id.to_string(),
        name: task.name(),
        node_id: task.node_id.map(|id| id.to_string()).unwrap_or_default(),
        node: node.map_or("", |node| node.hostname()).to_owned(),
        addresses: addresses.map(ToString::to_string).collect(),
        ports: on_host.map(port_json).collect(),
        state: task.status.state.as_str().to_owned(),
        health: health.to_owned(),
        takes_traffic: node.is_some_and(|node| receives_traffic(state, task, node)),
    }
}

/// Summarizes a task's health. A task with a health check only becomes `Running` once healthy.
fn health(task: &Task) -> &'static str {
    match task.status.state {
        _ if task.desired > TaskState::Running => "stopping",
        _ if task.is_unhealthy() => "unhealthy",
        TaskState::Running => "healthy",
        TaskState::Starting => "starting",
        _ => "waiting",
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use shoal_model::{ContainerFault, ContainerStatus, ServiceId, Slot, TaskId, TaskStatus};

    use super::*;

    #[test]
    fn task_state_maps_to_health_status() {
        for (desired, now, fault, expected) in [
            (TaskState::Running, TaskState::Pending, ContainerFault::None, "waiting"),
            (TaskState::Ready, TaskState::Ready, ContainerFault::None, "waiting"),
            (TaskState::Running, TaskState::Starting, ContainerFault::None, "starting"),
            (TaskState::Running, TaskState::Running, ContainerFault::None, "healthy"),
            (TaskState::Running, TaskState::Running, ContainerFault::Unhealthy, "unhealthy"),
            (TaskState::Shutdown, TaskState::Running, ContainerFault::None, "stopping"),
        ] {
            let task = Task {
                desired,
                status: TaskStatus {
                    state: now,
                    container: Some(ContainerStatus { fault, ..ContainerStatus::default() }),
                    ..TaskStatus::default()
                },
                ..Task::new(
                    TaskId::from_u128(1),
                    ServiceId::from_u128(1),
                    "web",
                    Slot::Replica(1),
                    Arc::default(),
                )
            };
            assert_eq!(health(&task), expected, "{desired:?} {now:?}");
        }
    }
}
