//! The network between the hosts: packets or messages, and membership.

pub mod cpu;
pub mod fabric;
pub mod in_flight;
pub mod links;
pub mod members;
pub mod network_faults;
pub mod udp;
