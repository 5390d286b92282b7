//! Task execution on a node: the task state machine and the container runtime trait.

pub mod conformance;
mod controller;
mod engine_health;
pub(crate) mod fsm;
mod inputs;
mod lease;
mod local;
mod outage;
mod standalone;
pub mod startup;
mod volume_check;
mod volume_guard;

pub use controller::{
    CleanupOutcome, Controller, ControllerError, ExitStatus, LocalContainer, Progress, RunState,
};
pub use engine_health::{EngineHealth, EngineMonitor, EngineProbe, Outage};
pub use fsm::{Action, HOST_STOPPING, Next, awaits_start, interrupts, step, with_updated_message};
pub use inputs::{Input, InputError, InputRequest, input};
pub use lease::Lease;
pub use local::{Container, Health, Local, Outcome, RETRY_DELAY_MAX, retry_delay};
pub use outage::end_without_engine;
pub use standalone::{CreateFailure, EngineCreated, NewContainer, StandaloneContainers};
pub use volume_check::check_claims;
pub use volume_guard::VolumeGuard;
