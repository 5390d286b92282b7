//! A task on its node: the steps that it takes, and the trait that a container runtime implements.

pub mod conformance;
mod controller;
mod engine_health;
pub(crate) mod fsm;
mod images;
mod inputs;
mod lease;
mod local;
mod outage;
mod standalone;
mod template;
mod volume_guard;

pub use controller::{
    BoxFuture, Controller, ControllerError, ExitStatus, ImageSource, LocalContainer, Progress, RunState,
};
pub use engine_health::{EngineHealth, EngineMonitor, EngineProbe, Outage};
pub use fsm::{Action, Next, awaits_start, interrupts, reworded, step};
pub use images::{HOLDERS_MAX, image_holders};
pub use inputs::{Input, InputRefusal, InputRequest, input};
pub use lease::Lease;
pub use local::{Container, Health, Local, Outcome, RETRY_DELAY_MAX, retry_delay};
pub use outage::end_without_engine;
pub use standalone::StandaloneContainers;
pub use template::{
    Expansion, NodeFacts, TEMPLATE_BYTES_MAX, TaskFile, TemplateError, check_template, templates,
};
pub use volume_guard::VolumeGuard;
