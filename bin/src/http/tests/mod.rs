//! The front door from outside: a fake node behind it, real sockets before it.

mod containers;
mod conversions;
mod docker_client;
mod engine_real;
mod extremes;
mod failures;
mod fake;
mod fields;
mod golden;
mod harness;
mod locked;
mod logs;
mod networks;
mod overview;
mod page;
mod plans;
mod proxying;
mod releases;
mod rollouts;
mod rules;
mod stop_and_limits;
mod streams;
mod tls;
mod volumes;
