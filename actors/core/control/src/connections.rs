//! Names both ends of the connections that the nodes have reported.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use shoal_agent::traffic::{Destination, FlowCounts, TaskFlows};
use shoal_model::{NetworkId, NodeId, Protocol, ServiceId, Task};
use shoal_state::store::State;

const DNS_PORT: u16 = 53;

/// What a task has connected to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Target {
    /// A virtual IP of this service, or one of its tasks.
    Service(ServiceId),
    /// An address that belongs to no service in the state.
    Address(IpAddr),
}

/// The connections from the tasks of one service to one port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Link {
    pub from: ServiceId,
    pub to: Target,
    pub port: u16,
    pub protocol: Protocol,
}

/// The connections of all services.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Links {
    pub counts: BTreeMap<Link, FlowCounts>,
    /// The services that may have further connections.
    pub incomplete: BTreeSet<ServiceId>,
}

/// Sums up the reports of the nodes by service.
///
/// A report counts only for the tasks that `state` has on its node. With a tenant's view of the state, the
/// result therefore has only that tenant's connections, and names no other service.
#[must_use]
pub fn links<'a>(state: &State, reports: impl IntoIterator<Item = (NodeId, &'a TaskFlows)>) -> Links {
    let owners = address_owners(state);
    let mut links = Links::default();

    for (node, report) in reports {
        let Some(task) = state.task(report.task).filter(|task| task.node_id == Some(node)) else { continue };
        // Tasks that share a network namespace cannot be told apart.
        let task = task.joined_task.and_then(|owner| state.task(owner)).unwrap_or(task);
        links.incomplete.extend(report.is_incomplete.then_some(task.service_id));

        for (Destination { address, port, protocol }, counts) in &report.flows {
            let to = target(&owners, task, *address);

            // The engine's resolver sends its queries from the task's namespace.
            if matches!(to, Target::Address(_)) && (*port, *protocol) == (DNS_PORT, Protocol::Udp) {
                continue;
            }

            let link = Link { from: task.service_id, to, port: *port, protocol: *protocol };
            links.counts.entry(link).or_default().add(*counts);
        }
    }
    links
}

type Owners = BTreeMap<(NetworkId, IpAddr), ServiceId>;

fn address_owners(state: &State) -> Owners {
    let mut owners = Owners::new();

    // Connections to a task outlast it for a while, so ended tasks count unless their address is in use again.
    let (live, ended): (Vec<_>, Vec<_>) = state.tasks().partition(|task| task.is_live());
    for task in ended.into_iter().chain(live) {
        for network in &task.networks {
            owners.extend(network.addresses.iter().map(|it| ((network.network.id, *it), task.service_id)));
        }
    }

    for service in state.services() {
        for network in &service.networks {
            owners.extend(network.addresses.iter().map(|it| ((network.network, *it), service.id)));
        }
    }
    owners
}

fn target(owners: &Owners, task: &Task, address: IpAddr) -> Target {
    let owner = task.networks.iter().find_map(|it| owners.get(&(it.network.id, address)));
    owner.map_or(Target::Address(address), |service| Target::Service(*service))
}

#[cfg(test)]
mod tests {
    use shoal_model::TaskId;
    use shoal_state::testkit::{Cluster, catalog, node_id};

    use super::*;

    const WEB: u128 = 1;
    const DB: u128 = 2;

    /// Has one task of each service on node 1, with the number of its service.
    fn cluster() -> Cluster {
        let mut cluster = Cluster::without_consul_api();
        for (id, name) in [(WEB, "web"), (DB, "db")] {
            cluster.deploy(catalog::service(id, name, Vec::new(), &[]));
        }
        cluster
    }

    fn report(flows: &[(IpAddr, u16, Protocol)]) -> TaskFlows {
        let flow = |&(address, port, protocol)| {
            (Destination { address, port, protocol }, FlowCounts { open: 1, ..FlowCounts::default() })
        };
        TaskFlows {
            task: TaskId::from_u128(WEB),
            flows: flows.iter().map(flow).collect(),
            is_incomplete: false,
        }
    }

    #[test]
    fn virtual_ip_and_task_address_lead_to_one_service() {
        let state = cluster().state;
        let vip = state.service(ServiceId::from_u128(DB)).unwrap().networks[0].addresses[0];
        let task = state.task(TaskId::from_u128(DB)).unwrap().networks[0].addresses[0];
        let outside = IpAddr::from([192, 0, 2, 1]);

        let report = report(&[
            (vip, 5432, Protocol::Tcp),
            (task, 5432, Protocol::Tcp),
            (outside, 443, Protocol::Tcp),
            (outside, 53, Protocol::Udp),
        ]);
        let found = links(&state, [(node_id(1), &report)]).counts;

        assert_eq!(
            Vec::from_iter(found.iter().map(|(link, counts)| (link.to, link.port, counts.open))),
            [(Target::Service(ServiceId::from_u128(DB)), 5432, 2), (Target::Address(outside), 443, 1)]
        );
    }

    #[test]
    fn node_cannot_report_for_the_task_of_another() {
        let report = report(&[([192, 0, 2, 1].into(), 443, Protocol::Tcp)]);
        assert_eq!(links(&cluster().state, [(node_id(2), &report)]), Links::default());
    }
}
