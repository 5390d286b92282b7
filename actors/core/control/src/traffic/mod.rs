//! Judges what visitors get from the HTTP routes.
//!
//! [`route_health`] is the source of problems and of the status of routes, and [`TrafficCheck`] decides
//! whether a release may keep a service's new tasks. Both depend only on the state and on the
//! nodes' latest reports.

mod comparison;
mod evidence;
mod fault;
mod health;
mod published;
mod route_cache;
mod rules;
#[cfg(test)]
mod tests;
mod verdict;

pub use self::comparison::Verdict;
pub use self::fault::TrafficFault;
pub use self::health::{RouteHealth, page_fault, route_health};
pub(crate) use self::published::{closed_ports_warning, served_ports};
pub(crate) use self::route_cache::RouteCache;
pub(crate) use self::rules::ErrorLimit;
pub use self::verdict::TrafficCheck;
pub(crate) use self::verdict::describe_check;
