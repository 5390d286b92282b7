//! Route update messages from the leader, and how nodes apply them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use shoal_model::version::ShoalVersion;
use shoal_model::{NodeId, TaskId};
use shoal_state::store::is_readable;

use super::backends::{Backend, BackendChange, Backends, Reach};
use super::{Options, Route, RouteOwner};

/// Target message size in bytes. No more routes or patches are added once it is reached, but the
/// last route can exceed it by a few megabytes.
const MESSAGE_BYTES: usize = 1 << 20;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Routes {
    /// Replaces all routes.
    Complete(Vec<Arc<Route>>),
    /// Adds, replaces or removes whole routes.
    Changed {
        /// New and changed routes.
        changed: Vec<Arc<Route>>,
        /// Owners whose route was removed.
        removed: Vec<RouteOwner>,
    },
    /// Changes only the tasks of existing routes.
    Patched(Vec<RoutePatch>),
}

impl Routes {
    /// Splits the full route set into one or more messages of bounded size.
    pub(super) fn complete(routes: impl Iterator<Item = Arc<Route>>) -> Vec<Self> {
        let mut messages = cut(routes, |route| route.bytes()).into_iter();
        let first = Self::Complete(messages.next().unwrap_or_default());
        let rest = messages.map(|changed| Self::Changed { changed, removed: Vec::new() });
        std::iter::once(first).chain(rest).collect()
    }

    /// Encodes route changes as messages of bounded size.
    #[must_use]
    pub fn of(changes: &[RouteChange]) -> Vec<Self> {
        let (mut changed, mut removed, mut patches) = (Vec::new(), Vec::new(), Vec::new());
        for change in changes {
            match (&change.before, &change.after) {
                (Some(before), Some(after)) => match RoutePatch::between(before, after) {
                    Some(patch) => patches.push(patch),
                    None => changed.push(Arc::clone(after)),
                },
                (None, Some(after)) => changed.push(Arc::clone(after)),
                (Some(before), None) => removed.push(before.owner),
                (None, None) => {}
            }
        }
        let mut messages = Vec::new();
        if !changed.is_empty() || !removed.is_empty() {
            let message = |changed| Self::Changed { changed, removed: std::mem::take(&mut removed) };
            messages.extend(cut(changed, |route| route.bytes()).into_iter().map(message));
        }
        if !patches.is_empty() {
            messages.extend(cut(patches, RoutePatch::bytes).into_iter().map(Self::Patched));
        }
        messages
    }

    /// Returns this message for a reader of `version`. A route or task that has a field of a later
    /// version is removed there, because it could be unsafe without that field.
    #[must_use]
    pub fn without_newer_than(&self, version: ShoalVersion) -> Self {
        match self {
            Self::Complete(routes) => {
                Self::Complete(routes.iter().filter_map(|route| readable(route, version)).collect())
            }
            Self::Changed { changed, removed } => {
                let mut kept = Vec::new();
                let mut removed = removed.clone();
                for route in changed {
                    match readable(route, version) {
                        Some(route) => kept.push(route),
                        None => removed.push(route.owner),
                    }
                }
                Self::Changed { changed: kept, removed }
            }
            Self::Patched(patches) => {
                Self::Patched(patches.iter().map(|patch| patch.without_newer_than(version)).collect())
            }
        }
    }

    /// Applies this message to `known`. Returns the old and new value of each affected route.
    pub fn apply_to(self, known: &mut BTreeMap<RouteOwner, Arc<Route>>) -> Vec<RouteChange> {
        let (changed, removed) = match self {
            Self::Complete(routes) => {
                let named: BTreeSet<RouteOwner> = routes.iter().map(|route| route.owner).collect();
                let removed = known.keys().filter(|id| !named.contains(id)).copied().collect();
                (routes, removed)
            }
            Self::Changed { changed, removed } => (changed, removed),
            Self::Patched(patches) => {
                let patched = patches.iter().filter_map(|patch| Some(patch.apply(known.get(&patch.owner)?)));
                (patched.map(Arc::new).collect(), Vec::new())
            }
        };
        let mut changes = Vec::with_capacity(changed.len() + removed.len());
        changes.extend(removed.into_iter().map(|id| RouteChange { before: known.remove(&id), after: None }));
        changes.extend(changed.into_iter().map(|route| RouteChange {
            before: known.insert(route.owner, Arc::clone(&route)),
            after: Some(route),
        }));
        changes
    }
}

/// Returns the route with the tasks that `version` can read, or `None` if it cannot read the route.
/// Tasks do not decide about their route, because a later patch could not bring it back.
fn readable(route: &Route, version: ShoalVersion) -> Option<Arc<Route>> {
    let keep = |tasks: &Backends| tasks.iter().filter(|task| is_readable(*task, version)).cloned().collect();
    let route = Route { backends: keep(&route.backends), others: keep(&route.others), ..route.clone() };
    is_readable(&route, version).then(|| Arc::new(route))
}

/// Splits items into groups of about `MESSAGE_BYTES`. Returns at least one group.
fn cut<T>(all: impl IntoIterator<Item = T>, bytes_of: impl Fn(&T) -> usize) -> Vec<Vec<T>> {
    let (mut messages, mut open, mut bytes) = (Vec::new(), Vec::new(), 0);
    for one in all {
        if bytes >= MESSAGE_BYTES {
            messages.push(std::mem::take(&mut open));
            bytes = 0;
        }
        bytes += bytes_of(&one);
        open.push(one);
    }
    messages.push(open);
    messages
}

/// The task changes of one route. Avoids resending a route with thousands of tasks whenever one of
/// them changes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoutePatch {
    owner: RouteOwner,
    /// New or changed tasks, each with whether it receives traffic.
    changed: Vec<(Arc<Backend>, bool)>,
    /// Tasks that left the route.
    removed: Vec<TaskId>,
}

impl RoutePatch {
    /// Computes the patch from `before` to `after`. Returns `None` if the whole route should be
    /// sent instead, because more than its tasks changed or the patch would not be much smaller.
    fn between(before: &Route, after: &Route) -> Option<Self> {
        if !before.differs_only_in_tasks(after) {
            return None;
        }
        let (mut changed, mut removed) = (BTreeMap::new(), BTreeSet::new());
        for (takes, before, after) in
            [(true, &before.backends, &after.backends), (false, &before.others, &after.others)]
        {
            for change in Backends::changes(Some(before), Some(after)) {
                match (change.before, change.after) {
                    (_, Some(after)) => drop(changed.insert(after.task, (Arc::clone(after), takes))),
                    (Some(before), None) => drop(removed.insert(before.task)),
                    (None, None) => {}
                }
            }
        }
        removed.retain(|task| !changed.contains_key(task));
        let count = after.backends.len() + after.others.len();
        let is_short = (changed.len() + removed.len()) * 2 < count;
        let (changed, removed) = (changed.into_values().collect(), removed.into_iter().collect());
        is_short.then_some(Self { owner: after.owner, changed, removed })
    }

    fn without_newer_than(&self, version: ShoalVersion) -> Self {
        let mut patch = self.clone();
        let newer = patch.changed.extract_if(.., |(backend, _)| !is_readable(backend, version));
        patch.removed.extend(newer.map(|(backend, _)| backend.task));
        patch
    }

    fn bytes(&self) -> usize {
        let changed = self.changed.iter().map(|(backend, _)| backend.bytes());
        64 + self.removed.len() * size_of::<TaskId>() + changed.sum::<usize>()
    }

    fn apply(&self, route: &Route) -> Route {
        let mut route = route.clone();
        for task in self.removed.iter().copied().chain(self.changed.iter().map(|(backend, _)| backend.task)) {
            route.backends.remove(task);
            route.others.remove(task);
        }
        for (backend, takes) in &self.changed {
            let tasks = if *takes { &mut route.backends } else { &mut route.others };
            tasks.insert(Arc::clone(backend));
        }
        route
    }
}

/// The old and new value of a route.
#[derive(Debug, Clone, PartialEq)]
pub struct RouteChange {
    /// `None` if the route was added.
    pub before: Option<Arc<Route>>,
    /// `None` if the route was removed.
    pub after: Option<Arc<Route>>,
}

impl RouteChange {
    /// Returns whether this is a task's hostname route, which matters only for DNS.
    #[must_use]
    pub fn is_hostname_route(&self) -> bool {
        let route = self.after.as_ref().or(self.before.as_ref());
        route.is_some_and(|route| matches!(route.owner, RouteOwner::Hostname(_)))
    }

    /// Returns whether anything other than the route's tasks changed.
    pub(super) fn changes_more_than_tasks(&self) -> bool {
        match (&self.before, &self.after) {
            (Some(before), Some(after)) => !before.differs_only_in_tasks(after),
            (before, after) => before.is_some() || after.is_some(),
        }
    }

    /// Returns the changes to the tasks that receive traffic.
    #[must_use]
    pub fn backends(&self) -> Vec<BackendChange<'_>> {
        Backends::changes(
            self.before.as_ref().map(|route| &route.backends),
            self.after.as_ref().map(|route| &route.backends),
        )
    }

    /// Returns the changes to all tasks of the route. A task that starts or stops receiving traffic
    /// appears as both removed and added.
    #[must_use]
    pub fn tasks(&self) -> Vec<BackendChange<'_>> {
        let others = Backends::changes(
            self.before.as_ref().map(|route| &route.others),
            self.after.as_ref().map(|route| &route.others),
        );
        self.backends().into_iter().chain(others).collect()
    }

    /// Returns whether one of the [changed tasks](Self::tasks) is on a failed node, and will not serve its
    /// open connections again.
    #[must_use]
    pub fn abandons(&self, task: &Backend) -> bool {
        let now = self.after.as_ref().and_then(|route| route.task(task.task));
        now.map_or(task.reach >= Reach::Down, |now| now.reach == Reach::Abandoned)
    }

    /// Returns the new traffic options of each backend on `node` whose options may have changed.
    pub fn options_on(&self, node: NodeId) -> impl Iterator<Item = (TaskId, Options)> {
        let is_same =
            |after: &Arc<Route>| self.before.as_ref().is_some_and(|before| before.options == after.options);
        self.after.iter().flat_map(move |after| {
            let new = if is_same(after) {
                self.backends().into_iter().filter_map(|change| change.after).collect::<Vec<_>>()
            } else {
                after.backends.iter().collect()
            };
            let here = new.into_iter().filter(move |backend| backend.node == node);
            here.map(|backend| (backend.task, after.options))
        })
    }
}
