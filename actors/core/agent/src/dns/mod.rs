//! DNS service discovery: resolves the names and addresses of services, tasks and containers.
//!
//! Names are scoped to networks, and a container sees only the names in its own networks. Queries
//! for other names are forwarded to upstream DNS servers.

mod consul;
mod local;
mod parse;
mod removed;
mod response;
mod table;
#[cfg(test)]
mod tests;

pub use consul::{ConsulAnswer, ConsulQuery, ConsulTarget, ConsulZone};
pub use local::ContainerResolver;
pub use response::{Answer, QueryKind, SrvTarget};
pub use table::{NameTable, Scope, StackMember};
