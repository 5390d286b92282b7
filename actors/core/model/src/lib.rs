//! Shoal's data model: the cluster's objects, and the logic that needs no other object. This is the
//! lowest layer of the core, which has no I/O, clocks or threads.
//!
//! - The crate root exports the objects, such as [`Service`], [`Task`] and [`Node`].
//! - [`labels`] and [`units`]: the settings in `shoal.*` labels, and the syntax of their values.
//! - [`template`], [`directives`] and [`grants`]: the other small languages that users write.
//! - [`one_off`]: the jobs that run one command with the settings of a service.
//! - [`ingress`]: the HTTP routes that services declare.
//! - [`release`]: the deployment of a stack as one unit.
//! - [`variables`]: the values that a stack keeps for its Compose project.
//! - [`preview`]: the names of a stack's temporary copies.
//! - [`problems`]: the registry of everything that can need an operator's attention.
//! - [`fair`]: the division of a shared budget between its owners.
//! - [`host`]: the checks of a host's disks and engine.
//! - [`disk_limits`]: the shares of a disk that Shoal's own data may take.
//! - [`time_scale`] and [`cluster_size`]: the rules by which timeouts are extended.
//! - [`waiting`]: the limits of the waits for data while a node is out of service.
//! - [`version`]: Shoal's version, by which nodes check their compatibility.
//! - [`checksum`]: the hash in stored names and records.
//! - [`fields`]: the marks for fields that a version adds to a stored or sent type.

#![forbid(unsafe_code)]

pub mod checksum;
pub mod cluster_size;
pub mod directives;
pub mod disk_limits;
pub mod fair;
pub mod fields;
pub mod grants;
pub mod host;
pub mod ingress;
pub mod labels;
pub mod node_address;
mod objects;
pub mod one_off;
pub mod preview;
pub mod problems;
pub mod release;
pub mod suggest;
pub mod template;
pub mod time_scale;
pub mod units;
pub mod variables;
pub mod version;
pub mod waiting;

pub use objects::*;
