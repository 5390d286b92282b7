//! A node's copy of the leader's routes, without the backends that the node cannot use.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use shoal_model::{NodeId, TaskId};

use super::{Backend, Reach, Route, RouteOwner, Routes};

/// Backends that this node avoids although the leader's routes list them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exclusions {
    /// Nodes that do not respond to this node's probes.
    pub nodes: BTreeSet<NodeId>,
    /// Stopped tasks, each with the reporting node. A report counts only for that node's own tasks.
    pub tasks: BTreeSet<(NodeId, TaskId)>,
    /// Whether this node has a leader, which still considers the excluded backends alive.
    pub has_leader: bool,
}

impl Exclusions {
    /// Returns the nodes whose silence suggests that this node is cut off. While it reaches the
    /// leader, the fault is more likely theirs, and other nodes see it too.
    #[must_use]
    pub fn silent_without_leader(&self) -> BTreeSet<NodeId> {
        if self.has_leader { BTreeSet::new() } else { self.nodes.clone() }
    }

    fn contains(&self, backend: &Backend) -> bool {
        self.nodes.contains(&backend.node) || self.tasks.contains(&(backend.node, backend.task))
    }

    /// Returns the excluded backends. Impaired ones count only if a healthy one remains. Those on
    /// silent nodes count only if any other remains, because their node may only be slow or
    /// restarting, and clients should then wait instead of being rejected.
    fn backends<'a>(&self, route: &'a Route) -> Vec<&'a Arc<Backend>> {
        let has_healthy = route.backends.iter().any(|it| it.reach == Reach::Up && !self.contains(it));
        let is_excluded = |it: &&Arc<Backend>| self.contains(it) || has_healthy && it.reach != Reach::Up;
        let mut excluded: Vec<_> = route.backends.iter().filter(is_excluded).collect();
        if excluded.len() == route.backends.len() {
            excluded.retain(|it| self.tasks.contains(&(it.node, it.task)));
        }
        excluded
    }

    /// Moves excluded backends to [`Route::others`]. They keep their addresses, so open connections
    /// survive a short interruption.
    fn apply(&self, route: &Arc<Route>) -> Arc<Route> {
        let mut filtered = Arc::clone(route);
        for backend in self.backends(route) {
            let filtered = Arc::make_mut(&mut filtered);
            filtered.backends.remove(backend.task);
            let reach = if self.nodes.contains(&backend.node) { Reach::Down } else { backend.reach };
            filtered.others.insert(Arc::new(Backend { reach, ..Backend::clone(backend) }));
        }
        filtered
    }
}

/// Combines the leader's routes with local [`Exclusions`].
#[derive(Debug, Default)]
pub struct LocalRoutes {
    routes: BTreeMap<RouteOwner, Arc<Route>>,
    exclusions: Exclusions,
}

impl LocalRoutes {
    /// Applies an update from the leader and returns the update for the data plane.
    pub fn update(&mut self, update: Routes) -> Routes {
        let (mut changed, mut removed) = (Vec::new(), Vec::new());
        for change in update.apply_to(&mut self.routes) {
            match change.after {
                Some(route) => changed.push(self.exclusions.apply(&route)),
                None => removed.extend(change.before.map(|route| route.owner)),
            }
        }
        Routes::Changed { changed, removed }
    }

    /// Replaces the exclusions and returns the update for the data plane, if any route changes.
    pub fn exclude(&mut self, exclusions: Exclusions) -> Option<Routes> {
        if exclusions == self.exclusions {
            return None;
        }
        let before = std::mem::replace(&mut self.exclusions, exclusions);
        let affected = self.routes().filter(|route| before.apply(route) != self.exclusions.apply(route));
        let changed: Vec<_> = affected.map(|route| self.exclusions.apply(route)).collect();
        (!changed.is_empty()).then_some(Routes::Changed { changed, removed: Vec::new() })
    }

    #[must_use]
    pub const fn exclusions(&self) -> &Exclusions {
        &self.exclusions
    }

    /// Returns the routes as the leader sent them.
    pub fn routes(&self) -> impl Iterator<Item = &Arc<Route>> {
        self.routes.values()
    }

    /// Returns the nodes that have backends, excluded or not, with their addresses.
    #[must_use]
    pub fn nodes(&self) -> BTreeMap<NodeId, &str> {
        let backends = self.routes().flat_map(|route| route.backends.iter());
        backends.map(|backend| (backend.node, backend.addr.as_str())).collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_set, vec};
    use proptest::prelude::*;
    use shoal_model::{ServiceId, Slot};

    use super::*;
    use crate::mesh::{Backends, Options, RouteChange};

    const OWNER: RouteOwner = RouteOwner::Service(ServiceId::from_u128(1));

    /// Builds a route in which task `n` runs on node `n % 4`.
    fn route(tasks: impl IntoIterator<Item = u128>) -> Arc<Route> {
        let backend = |task| Backend {
            task: TaskId::from_u128(task),
            node: NodeId::from_u128(task % 4),
            addr: String::new(),
            slot: Slot::Replica(1),
            addresses: Vec::new(),
            reach: Reach::Up,
        };
        Arc::new(Route {
            owner: OWNER,
            name: "web".into(),
            ports: Vec::new(),
            options: Options::default(),
            backends: tasks.into_iter().map(backend).collect(),
            networks: Vec::new(),
            others: Backends::default(),
            stack: None,
            http: Default::default(),
            next_version_field: false,
        })
    }

    fn ids(backends: &Backends) -> Vec<u128> {
        backends.iter().map(|backend| backend.task.as_u128()).collect()
    }

    #[test]
    fn node_cannot_remove_tasks_of_other_nodes_from_load_balancing() {
        let tasks = [1, 2].map(|task| (NodeId::from_u128(1), TaskId::from_u128(task))).into();
        let filtered = Exclusions { tasks, ..Exclusions::default() }.apply(&route([1, 2]));
        assert_eq!((ids(&filtered.backends), ids(&filtered.others)), (vec![2], vec![1]));
    }

    #[test]
    fn last_backends_are_kept_unless_they_have_stopped() {
        let tasks = [(NodeId::from_u128(1), TaskId::from_u128(1))].into();
        let filtered = Exclusions { tasks, ..silent(&[2]) }.apply(&route([1, 2]));
        assert_eq!((ids(&filtered.backends), ids(&filtered.others)), (vec![2], vec![1]));
    }

    /// Builds a route with the tasks 1 and 2, of which those in `impaired` are on impaired nodes.
    fn with_impaired(impaired: &[u128]) -> Arc<Route> {
        let healthy = route([1, 2]);
        let backend = |it: &Arc<Backend>| {
            let reach = if impaired.contains(&it.task.as_u128()) { Reach::Impaired } else { Reach::Up };
            Backend { reach, ..Backend::clone(it) }
        };
        Arc::new(Route { backends: healthy.backends.iter().map(backend).collect(), ..Route::clone(&healthy) })
    }

    #[test]
    fn node_that_reaches_the_leader_is_not_cut_off() {
        let count = |has_leader| Exclusions { has_leader, ..silent(&[2]) }.silent_without_leader().len();
        assert_eq!([true, false].map(count), [0, 1]);
    }

    fn silent(nodes: &[u128]) -> Exclusions {
        Exclusions { nodes: nodes.iter().copied().map(NodeId::from_u128).collect(), ..Exclusions::default() }
    }

    fn reaches(backends: &Backends) -> Vec<(u128, Reach)> {
        backends.iter().map(|backend| (backend.task.as_u128(), backend.reach)).collect()
    }

    #[test]
    fn impaired_backend_gets_traffic_only_without_a_healthy_one() {
        for (impaired, down, backends, others) in [
            (&[1][..], &[][..], vec![2], vec![(1, Reach::Impaired)]),
            (&[1, 2], &[], vec![1, 2], vec![]),
            (&[1], &[2], vec![1], vec![(2, Reach::Down)]),
            (&[1], &[1], vec![2], vec![(1, Reach::Down)]),
        ] {
            let served = silent(down).apply(&with_impaired(impaired));
            assert_eq!((ids(&served.backends), reaches(&served.others)), (backends, others));
        }
    }

    #[test]
    fn served_route_does_not_depend_on_earlier_exclusions() {
        let all = [&[][..], &[1], &[2], &[1, 2]];
        for (route, before) in all.into_iter().flat_map(|it| all.map(|before| (with_impaired(it), before))) {
            for after in all {
                let (mut local, mut served) = (LocalRoutes::default(), BTreeMap::new());
                local.exclude(silent(before));
                local.update(Routes::Complete(vec![Arc::clone(&route)])).apply_to(&mut served);
                if let Some(update) = local.exclude(silent(after)) {
                    update.apply_to(&mut served);
                }
                assert_eq!(served[&OWNER], silent(after).apply(&route), "{before:?}, then {after:?}");
            }
        }
    }

    proptest! {
        #[test]
        fn local_routes_omit_backends_on_unreachable_nodes(
            steps in vec((0..12u128, btree_set(0..4u128, 0..4)), 1..40),
        ) {
            let (mut local, mut served) = (LocalRoutes::default(), BTreeMap::new());
            let (mut tasks, mut before) = (BTreeSet::new(), None);
            for (toggled, down) in steps {
                if !tasks.insert(toggled) {
                    tasks.remove(&toggled);
                }
                let after = (!tasks.is_empty()).then(|| route(tasks.iter().copied()));
                let change = RouteChange { before: std::mem::replace(&mut before, after.clone()), after };
                for update in Routes::of(&[change]) {
                    local.update(update).apply_to(&mut served);
                }
                let nodes = down.iter().copied().map(NodeId::from_u128).collect();
                if let Some(update) = local.exclude(Exclusions { nodes, ..Exclusions::default() }) {
                    update.apply_to(&mut served);
                }
                let (dead, live): (Vec<u128>, Vec<u128>) = tasks.iter().partition(|task| down.contains(&(*task % 4)));
                let expected = if live.is_empty() { (dead, live) } else { (live, dead) };
                let seen = served.get(&OWNER).map(|route| (ids(&route.backends), ids(&route.others)));
                prop_assert_eq!(seen, (!tasks.is_empty()).then_some(expected));
            }
        }
    }
}
