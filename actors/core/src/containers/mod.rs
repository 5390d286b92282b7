//! Decisions about cluster containers.

mod directives;
mod string_list;

pub use directives::{AFFINITIES_LABEL, CONSTRAINTS_LABEL, DirectiveError, Directives, RESCHEDULE_LABEL};
