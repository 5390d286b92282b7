//! Simulated attackers: outsiders, and workers that have been compromised.

pub mod any_message;
mod container_forgeries;
mod forgeries;
pub mod imposter;
pub mod intruder;
