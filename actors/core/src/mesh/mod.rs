//! Where the traffic of published ports goes: which tasks may take it, and which of them a connection is given to.

mod backends;
mod choose;
mod local_routes;
mod peer_monitor;
mod places;
mod route_changes;
mod route_table;
mod routes;
#[cfg(test)]
mod tests;

pub use backends::{Backend, BackendChange, Backends};
pub use choose::{Load, choose, is_relieved_by};
pub use local_routes::{Exclusions, LocalRoutes};
pub use peer_monitor::{PROBE_ROUND, PeerMonitor};
pub use places::{PLACE_LABEL, at_host, may_meet, place, place_text, read_places};
pub use route_changes::{RouteChange, RoutePatch, Routes};
pub use route_table::{DirtyRoutes, RouteTable};
pub(crate) use routes::seconds;
pub use routes::{Options, OptionsError, Route, RouteNetwork, RouteOwner, has_traffic, takes_traffic};
