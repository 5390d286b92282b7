//! Simulated disks and task stores.

pub mod disk;
pub mod repository;
pub mod task_records;
