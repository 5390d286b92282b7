//! The parts of the state that belong to one feature, with the writes that change them.
//!
//! A table knows nothing about the rest of the state. The module with the same name at the top
//! level has the logic that does, and re-exports the table's types.

pub(crate) mod auth;
pub(crate) mod backup;
pub(crate) mod catalog;
pub(crate) mod departures;
pub(crate) mod ingress;
pub(crate) mod kv;
pub(crate) mod notifications;
pub(crate) mod peering;
pub(crate) mod protection;
pub(crate) mod releases;
pub(crate) mod restores;
pub(crate) mod sources;
pub(crate) mod stacks;
pub(crate) mod tenancy;
pub(crate) mod uploads;
