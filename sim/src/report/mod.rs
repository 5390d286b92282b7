//! Records the events of a run, hashes them and renders them as an HTML timeline.

pub mod event;
pub mod timeline;
pub mod trace;
