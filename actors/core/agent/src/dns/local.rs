//! Name resolution for the standalone containers on this host. It uses information that only the
//! local engine has, such as legacy links.

use std::collections::BTreeMap;
use std::net::IpAddr;

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use shoal_model::{AttachmentId, NetworkId};

use super::parse;
use super::table::{NameTable, Scope};
use crate::mesh::{Reach, Route, RouteOwner};

/// What an engine reports about the name resolution of one container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerResolver {
    /// Whether the container has run and is now stopped.
    pub has_exited: bool,
    /// The container's legacy links. Maps each lowercase alias to the name of the linked container.
    pub links: BTreeMap<String, String>,
}

impl NameTable {
    /// Stores the DNS settings of a container on this host. `None` removes them.
    pub fn set_resolver(&mut self, id: AttachmentId, resolver: Option<ContainerResolver>) {
        match resolver {
            Some(resolver) => self.resolvers.insert(id, Arc::new(resolver)),
            None => self.resolvers.remove(&id),
        };
    }

    /// Returns the standalone container that has `address` in `network`.
    #[must_use]
    pub fn container_at(&self, address: IpAddr, network: NetworkId) -> Option<AttachmentId> {
        self.owners(address).find_map(|owner| match owner.route {
            RouteOwner::Container(id) if owner.network == network => Some(id),
            _ => None,
        })
    }

    /// If `name` is a link alias of `client`, returns the name of the linked container.
    #[must_use]
    pub fn link_target(&self, client: AttachmentId, scope: &Scope, name: &str) -> Option<&str> {
        let alias = parse::normalized(name)?;
        let target = self.resolvers.get(&client)?.links.get(&alias)?;
        let owner = self.holder(scope, target)?.owner;
        // Compose links a service name to just one of the service's containers. Ignore such a link,
        // so that the name still resolves to all of them.
        self.named(scope, &alias).all(|(_, route)| route.owner != owner).then_some(target)
    }

    /// Returns the DNS settings of the route's container, if that is on this host.
    pub(super) fn local_resolver(&self, route: &Route) -> Option<&Arc<ContainerResolver>> {
        let RouteOwner::Container(id) = route.owner else { return None };
        self.resolvers.get(&id)
    }

    /// Records whether this node has a leader, without which it does not learn that a container on
    /// another node has started.
    pub fn set_has_leader(&mut self, has_leader: bool) {
        self.is_leaderless = !has_leader;
    }

    /// Returns whether the route belongs to a container that does not run, according to this host or
    /// to a leader that reaches its node. Its names are left to the engine, which resolves a container
    /// of this host as soon as it starts again, even without managers.
    pub(super) fn has_exited(&self, route: &Route) -> bool {
        let Some(container) = route.container() else { return false };

        match self.local_resolver(route) {
            Some(resolver) => resolver.has_exited || route.backends.is_empty(),
            None => route.backends.is_empty() && container.reach < Reach::Down && !self.is_leaderless,
        }
    }
}
