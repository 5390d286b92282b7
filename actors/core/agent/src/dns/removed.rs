//! Remembers the services that were removed from stacks.
//!
//! The services of a stack are removed one by one, and their containers run until they have stopped.
//! Such a container must not reach the `db` of another stack because its own is gone.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use imbl::Vector;
use shoal_model::{NetworkId, TaskId};

use crate::mesh::Route;

/// The number of services that are remembered. The oldest is forgotten first.
const SERVICES_MAX: usize = 256;

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct RemovedServices(Vector<Arc<Removed>>);

#[derive(Debug, PartialEq)]
struct Removed {
    route: Arc<Route>,
    /// The tasks that the stack had at that time. Later ones were deployed without the service.
    clients: BTreeSet<TaskId>,
}

impl RemovedServices {
    /// Records the last route of a service. `present` are all routes, including that one.
    pub(super) fn add<'a>(&mut self, route: &Arc<Route>, present: impl Iterator<Item = &'a Arc<Route>>) {
        if route.stack.is_none() || route.is_container() {
            return;
        }

        let removed = self.0.iter().map(|it| &it.route);
        let is_own = |other: &&Arc<Route>| other.stack == route.stack;
        let mut clients =
            BTreeSet::from_iter(present.filter(is_own).flat_map(|it| it.tasks()).map(|it| it.task));
        clients.extend(removed.filter(is_own).flat_map(|it| it.tasks()).map(|it| it.task));

        if clients.is_empty() {
            return;
        }
        if self.0.len() == SERVICES_MAX {
            self.0.pop_front();
        }
        self.0.push_back(Arc::new(Removed { route: Arc::clone(route), clients }));
    }

    /// Returns the route and the task that last had an address.
    pub(super) fn task_at(&self, network: NetworkId, address: IpAddr) -> Option<(&Arc<Route>, TaskId)> {
        let routes = self.0.iter().rev().map(|it| &it.route);

        routes.filter(|route| route.networks.iter().any(|it| it.network.id == network)).find_map(|route| {
            let task = route.tasks().find(|task| task.endpoints().any(|it| it == (network, address)))?;
            Some((route, task.task))
        })
    }

    /// Returns whether a service with this alias was removed from the stack of `client` during its life.
    pub(super) fn reserves(&self, client: TaskId, name: &str) -> bool {
        let known = self.0.iter().filter(|it| it.clients.contains(&client));
        let mut aliases = known.flat_map(|it| &it.route.networks).flat_map(|it| &it.aliases);

        aliases.any(|alias| alias.eq_ignore_ascii_case(name))
    }
}
