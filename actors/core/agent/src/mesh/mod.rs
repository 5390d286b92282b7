//! Routing mesh logic: which tasks receive the traffic of published ports, and how connections are
//! balanced among them.

mod backends;
mod choose;
mod container_routes;
mod drain;
mod ingress;
mod local_routes;
#[cfg(test)]
mod options_tests;
mod origins;
mod peer_monitor;
mod perimeter;
mod route_changes;
mod route_table;
mod routes;
#[cfg(test)]
mod tests;

pub use backends::{Backend, BackendChange, Backends, Reach};
pub use choose::{Load, SelectionCause, choose, should_move_to};
pub(crate) use container_routes::publishes_domains;
pub use drain::OpenConnections;
pub use ingress::{
    Dashboard, EntryZone, IngressChange, IngressConfig, IngressUpdate, Listeners, PROBE_TOKEN,
};
pub use local_routes::{Exclusions, LocalRoutes};
pub use origins::{IngressRoster, Origins};
pub use peer_monitor::{PROBE_ROUND, PeerMonitor};
pub use perimeter::{Perimeter, PerimeterHost};
pub use route_changes::{RouteChange, RoutePatch, Routes};
pub use route_table::{DirtyRoutes, RouteTable};
pub use routes::{
    HttpTargets, Options, Route, RouteNetwork, RouteOwner, hostname_warning, is_behind_traefik,
};

/// The host's nftables table for published ports.
pub const PORTS_TABLE: &str = "shoal_ports";
