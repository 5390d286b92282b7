//! The stages of `shoal deploy` that need no I/O. Each one reads or edits a loaded project.

pub mod addresses;
pub mod bake;
pub mod bases;
pub mod copy;
pub mod losses;
pub mod paths;
pub mod settings;
mod spec;
