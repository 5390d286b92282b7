//! Simulated cluster clients: their operations and the guarantees they check.

pub mod apps;
pub mod backups;
pub mod client;
pub mod clients;
pub mod containers;
pub mod kv;
pub mod load;
pub mod malicious_worker;
pub mod operations;
pub mod reader;
pub mod releases;
pub mod standalone;
pub mod visitors;
