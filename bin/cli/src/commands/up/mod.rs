//! `shoal demo up` and `shoal demo down`: a local three-node cluster with a demo service.
//!
//! Both commands are idempotent: they inspect the current state and perform only the missing steps.

mod cluster;
mod daemon;
mod demo;
mod down;
pub(super) mod engine;
pub(super) mod image;
mod layout;
mod proxies;
mod start;

pub(crate) use down::down;
pub(crate) use start::up;
