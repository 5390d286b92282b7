//! Plans and executes simulation runs.

pub mod backups;
pub mod departures;
pub mod loads;
pub mod overload;
pub mod plan;
pub mod recovery;
pub mod rotation;
pub mod run;
pub mod scale_test;
