//! Simulated disks and task stores.

pub mod disk;
pub mod task_records;
