//! The leader's route table, updated incrementally from state changes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_model::{ObjectId, TaskId};
use shoal_state::dirty_set::DirtySet;
use shoal_state::ingress::{self, HttpRoute, IngressSettings};
use shoal_state::stacks::declared_services;
use shoal_state::store::{EventKind, State};
use shoal_state::tenancy::Tenants;
use shoal_state::traffic::has_hostname;

use super::routes::has_overlay_address;
use super::{Route, RouteChange, RouteOwner, Routes};

/// Routes that may have changed, each with its possibly changed tasks.
pub type DirtyRoutes = BTreeMap<RouteOwner, DirtySet>;

/// The routes of all services and standalone containers.
#[derive(Debug, Clone, Default)]
pub struct RouteTable {
    routes: BTreeMap<RouteOwner, Arc<Route>>,
    /// The route owner of each task. Needed because deleted tasks are no longer in the state.
    owners: BTreeMap<TaskId, RouteOwner>,
    /// The routes that only reserve the names of a service.
    reserved: BTreeSet<RouteOwner>,
    /// The HTTP routes. They are replaced whenever they may have changed.
    http_routes: Arc<[Arc<HttpRoute>]>,
    /// The parts of the cluster's status from which `http_routes` were resolved.
    settings: Option<Arc<IngressSettings>>,
    tenants: Tenants,
    /// The container ports to which the HTTP routes send requests.
    http_ports: BTreeMap<RouteOwner, BTreeSet<u16>>,
}

impl RouteTable {
    #[must_use]
    pub fn new(state: &State) -> Self {
        let mut table = Self::default();
        let all = table.all(state);
        table.renew(state, &all);
        table
    }

    /// Returns a dirty set that covers every existing or potential route.
    #[must_use]
    pub fn all(&self, state: &State) -> DirtyRoutes {
        let services = state.services().map(|service| RouteOwner::Service(service.id));
        let records = state.containers().map(|container| container.id.as_attachment());
        let containers =
            state.attachments().map(|attachment| attachment.id).chain(records).map(RouteOwner::Container);
        let hostnames =
            state.tasks().filter(|task| has_hostname(task)).map(|task| RouteOwner::Hostname(task.id));
        let owners = services.chain(containers).chain(hostnames).chain(self.routes.keys().copied());
        let reserved = state.releases().stacks().flat_map(|stack| missing_services(state, stack));
        let owners = owners.chain(reserved).chain([RouteOwner::Ingress]);
        owners.map(|owner| (owner, DirtySet::All)).collect()
    }

    /// Returns all routes for a new session, as one or more messages of bounded size.
    #[must_use]
    pub fn complete(&self) -> Vec<Routes> {
        Routes::complete(self.routes.values().cloned())
    }

    /// Iterates over the routes, ordered by owner.
    pub fn routes(&self) -> impl Iterator<Item = &Arc<Route>> {
        self.routes.values()
    }

    /// Returns the HTTP routes, which are none while the ingress is off.
    #[must_use]
    pub const fn http_routes(&self) -> &Arc<[Arc<HttpRoute>]> {
        &self.http_routes
    }

    /// Adds the routes that an event on `object` may affect to `dirty`.
    pub fn touch(&self, state: &State, object: ObjectId, kind: EventKind, dirty: &mut DirtyRoutes) {
        let affects_ingress = match object {
            ObjectId::Service(_) => kind != EventKind::StatusChanged && state.ingress().enabled().is_some(),
            // It may be the users file of a middleware.
            ObjectId::Content(_) => state.ingress().enabled().is_some(),
            // Each step of each certificate causes this event, and affects no route.
            ObjectId::Cluster if kind == EventKind::StatusChanged => {
                let settings = &state.ingress().settings;
                *settings != self.settings || settings.is_some() && *state.tenants() != self.tenants
            }
            ObjectId::Cluster => state.ingress().settings.is_some(),
            _ => false,
        };
        if affects_ingress {
            dirty.insert(RouteOwner::Ingress, DirtySet::All);
        }
        let mut touch_task = |owner: RouteOwner, task: TaskId| {
            if self.routes.contains_key(&owner) || state.task(task).is_some_and(|it| has_overlay_address(it))
            {
                dirty.entry(owner).or_default().add(task);
            }
        };
        match object {
            ObjectId::Service(id) => {
                dirty.insert(RouteOwner::Service(id), DirtySet::All);
                if kind != EventKind::StatusChanged || state.rollout(id).is_some() {
                    // Hostname routes follow the service's labels, and a switch of its traffic to
                    // another revision.
                    let named = state.tasks_of_service(id).filter(|task| has_hostname(task));
                    dirty.extend(named.map(|task| (RouteOwner::Hostname(task.id), DirtySet::All)));
                }
            }
            ObjectId::Container(id) => {
                drop(dirty.insert(RouteOwner::Container(id.as_attachment()), DirtySet::All))
            }
            ObjectId::Attachment(id) => drop(dirty.insert(RouteOwner::Container(id), DirtySet::All)),
            ObjectId::Task(id) => {
                let service = state.task(id).map(|task| RouteOwner::Service(task.service_id));
                if let Some(owner) = service.or_else(|| self.owners.get(&id).copied()) {
                    touch_task(owner, id);
                } else {
                    // A deleted task that was in no route may have been the awaited replacement.
                    let waiting = self.routes.values().filter(|route| route.options.is_replacing);
                    waiting.for_each(|route| touch_task(route.owner, id));
                }
                let hostname = RouteOwner::Hostname(id);
                if state.task(id).is_some_and(|task| has_hostname(task))
                    || self.routes.contains_key(&hostname)
                {
                    dirty.insert(hostname, DirtySet::All);
                }
            }
            ObjectId::Node(id) if kind == EventKind::Removed => {
                for route in self.routes.values() {
                    let there = route.tasks().filter(|backend| backend.node == id);
                    there.for_each(|backend| touch_task(route.owner, backend.task));
                }
            }
            ObjectId::Node(id) if !self.routes.is_empty() => {
                for task in state.tasks_of_node(id) {
                    touch_task(RouteOwner::Service(task.service_id), task.id);
                }
                for attachment in state.attachments_of_node(id) {
                    touch_task(RouteOwner::Container(attachment.id), attachment.id.as_task());
                }
                for container in state.containers_of_node(id) {
                    touch_task(RouteOwner::Container(container.id.as_attachment()), container.id.as_task());
                }
                let named = state.tasks_of_node(id).filter(|task| has_hostname(task));
                dirty.extend(named.map(|task| (RouteOwner::Hostname(task.id), DirtySet::All)));
            }
            ObjectId::Release(id) => {
                // The removal of a release can put an earlier one of an unknown stack into effect.
                let own = state.releases().get(id).map(|release| release.stack.as_str());
                let stacks = state.releases().stacks().filter(|stack| own.is_none_or(|own| own == *stack));

                let owners = stacks
                    .flat_map(|stack| missing_services(state, stack))
                    .chain(self.reserved.iter().copied());
                dirty.extend(owners.map(|owner| (owner, DirtySet::All)));
            }
            ObjectId::Network(_) => dirty.extend(self.reserved.iter().map(|owner| (*owner, DirtySet::All))),
            ObjectId::Node(_) | ObjectId::Cluster | ObjectId::Content(_) => {}
        }
    }

    /// Recomputes the dirty routes. Returns the changes as messages of bounded size.
    pub fn renew(&mut self, state: &State, dirty: &DirtyRoutes) -> Vec<Routes> {
        let retargeted =
            if dirty.contains_key(&RouteOwner::Ingress) { self.renew_http(state) } else { BTreeSet::new() };
        let dirty = dirty.iter().filter(|(owner, _)| !retargeted.contains(owner));
        let dirty = dirty.chain(retargeted.iter().map(|owner| (owner, &DirtySet::All)));
        let changes = dirty.filter_map(|(owner, tasks)| self.recompute_route(state, *owner, tasks));
        Routes::of(&changes.collect::<Vec<_>>())
    }

    /// Recomputes the HTTP routes. Returns the services whose target ports have changed.
    fn renew_http(&mut self, state: &State) -> BTreeSet<RouteOwner> {
        self.settings.clone_from(&state.ingress().settings);
        self.tenants.clone_from(state.tenants());

        let routes = state.ingress().enabled().map(|_| ingress::routes(state));
        self.http_routes = routes.into_iter().flatten().map(Arc::new).collect();
        let before = std::mem::take(&mut self.http_ports);
        for (service, port) in self.http_routes.iter().flat_map(|route| route.targets()) {
            self.http_ports.entry(RouteOwner::Service(service)).or_default().insert(port);
        }
        let owners = before.keys().chain(self.http_ports.keys());
        owners.filter(|owner| before.get(owner) != self.http_ports.get(owner)).copied().collect()
    }

    /// Recomputes and stores one route. Returns `None` if it is unchanged.
    fn recompute_route(&mut self, state: &State, owner: RouteOwner, dirty: &DirtySet) -> Option<RouteChange> {
        let before = self.routes.get(&owner).cloned();
        let after = match (&before, dirty, owner) {
            (Some(before), DirtySet::Some(tasks), RouteOwner::Service(id))
                if !self.reserved.contains(&owner) =>
            {
                let mut route = Route::clone(before);
                tasks.iter().for_each(|task| route.update_task(state, *task));
                if let Some(service) = state.service(id) {
                    route.set_replacing(state, service);
                }
                Some(route).filter(Route::is_needed)
            }
            _ => Route::for_owner(
                state,
                owner,
                self.http_ports.get(&owner).into_iter().flatten().copied().collect(),
            ),
        };
        if after.is_some() && matches!(owner, RouteOwner::Service(id) if state.service(id).is_none()) {
            self.reserved.insert(owner);
        } else {
            self.reserved.remove(&owner);
        }

        let after = after.map(Arc::new);
        let change = RouteChange { before, after };
        let tasks = change.tasks();
        if tasks.is_empty() && !change.changes_more_than_tasks() {
            return None;
        }
        // Skip hostname routes: their task is registered under its service's route.
        if !change.is_hostname_route() {
            for gone in tasks.iter().filter(|task| task.after.is_none()).filter_map(|task| task.before) {
                self.owners.remove(&gone.task);
            }
            self.owners.extend(tasks.iter().filter_map(|task| Some((task.after?.task, owner))));
        }
        match &change.after {
            Some(route) => self.routes.insert(owner, Arc::clone(route)),
            None => self.routes.remove(&owner),
        };
        Some(change)
    }
}

/// Returns the services that a stack declares, but that do not exist.
fn missing_services<'a>(state: &'a State, stack: &str) -> impl Iterator<Item = RouteOwner> + use<'a> {
    let missing = declared_services(state, stack).filter(|service| state.service(service.id).is_none());
    missing.map(|service| RouteOwner::Service(service.id))
}
