//! Builds and updates service specifications, in Docker's JSON format, from CLI flags.

mod create;
mod routes;
mod settings;
mod shared;
mod update;

pub(crate) use create::create;
pub(crate) use shared::environment;
pub(crate) use shoal_stack::{json, placement};
pub(crate) use update::{replace, update};

#[cfg(test)]
mod tests;
