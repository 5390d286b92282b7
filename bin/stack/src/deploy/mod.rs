//! The stages of `shoal deploy`. Each one reads or edits a loaded project.

pub mod addresses;
pub mod bake;
pub mod bases;
pub mod change;
pub mod confined;
pub mod copy;
pub mod edit;
mod kind;
pub mod losses;
pub mod path_mounts;
pub mod paths;
pub mod preview;
pub mod record;
pub mod replay;
pub mod secrets;
pub mod settings;
mod spec;
pub mod survival;
pub mod variables;

pub use self::kind::{Isolated, Kind};
