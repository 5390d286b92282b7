//! The stages of `shoal deploy` that need no cluster. Each one reads or edits a loaded project.

pub mod addresses;
pub mod bake;
pub mod bases;
pub mod confined;
pub mod copy;
mod kind;
pub mod losses;
pub mod paths;
pub mod preview;
pub mod settings;
mod spec;

pub use self::kind::{Isolated, Kind};
