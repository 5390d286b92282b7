//! Fault injection and simulated attackers.

pub mod any_message;
mod container_forgeries;
pub mod disk_corruption;
mod forgeries;
pub mod imposter;
pub mod intruder;
pub mod membership_churn;
pub mod schedule;
