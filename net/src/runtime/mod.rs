//! Threads, task groups and timers for the async runtime.

pub mod task_scope;
pub(crate) mod threads;
pub mod timer_slots;
