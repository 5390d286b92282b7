//! Routing mesh logic: which tasks receive the traffic of published ports, and how connections are
//! balanced among them.

mod backends;
mod bind_addresses;
mod choose;
mod container_routes;
mod local_routes;
mod peer_monitor;
mod route_changes;
mod route_table;
mod routes;
#[cfg(test)]
mod tests;

pub use backends::{Backend, BackendChange, Backends};
pub use bind_addresses::{
    addresses_to_bind, apply_bind_address_labels, bind_address, bind_addresses_overlap, format_bind_address,
};
pub use choose::{Load, SelectionCause, choose, should_move_to};
pub use local_routes::{Exclusions, LocalRoutes};
pub use peer_monitor::{PROBE_ROUND, PeerMonitor};
pub use route_changes::{RouteChange, RoutePatch, Routes};
pub use route_table::{DirtyRoutes, RouteTable};
pub use routes::{
    Balance, Options, Route, RouteNetwork, RouteOwner, hostname_warning, is_eligible_for_traffic,
    receives_traffic,
};
