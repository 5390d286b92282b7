//! The clients of the cluster: their operations, and the promises that they were given.

pub mod apps;
pub mod client;
pub mod clients;
pub mod load;
pub mod malicious_worker;
pub mod operations;
pub mod reader;
pub mod standalone;
