//! Checkers: each watches one kind of promise and reports violations.

mod bounded;
mod deaths;
mod duties;
mod engine_outages;
mod engines;
mod healed;
mod healing;
mod leader_terms;
mod leaders;
mod leftovers;
mod logs;
mod policies;
mod scaling;
mod slots;
mod states;
mod trust;
mod verdicts;
mod waiting;
mod watch;
mod world_history;

pub use bounded::Bounded;
pub use deaths::Deaths;
pub use engines::Engines;
pub use healed::healed;
pub use healing::{calls, healing};
pub use leaders::Leaders;
pub use logs::Logs;
pub use scaling::Scaling;
pub use states::States;
pub use trust::Trust;
pub use watch::Watch;
pub use world_history::{WorldSnapshot, host_number};
