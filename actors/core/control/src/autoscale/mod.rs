//! Horizontal autoscaling. Follows Kubernetes' HorizontalPodAutoscaler (HPA), with Knative's short
//! window for bursts.
//!
//! - *Required tasks*: the total load divided by the target per task. With several metrics, the
//!   highest result wins.
//! - *Scaling up*: uses a 60 s average with a 10% tolerance. A single sample that requires twice
//!   the current replicas takes effect immediately. Each step at most doubles the replicas or adds
//!   4, whichever is more.
//! - *Scaling down*: goes to the highest requirement of the last 5 minutes. This needs 5 minutes of
//!   history, so a new leader waits first.
//! - *Oscillation*: under a periodic load, scaling reverses direction at most once in 10 minutes. A
//!   service does not shrink for 10 minutes after reversing to growth, nor below the load projected
//!   for the 10 minutes after it starts to shrink (`projection.rs`). A load spike is the exception
//!   and always causes a scale-up. If a service has to grow within 10 minutes of starting to
//!   shrink, its scale-down window is 30 minutes for the next day.
//! - *Missing metrics*: count as no load when scaling up and as the target load when scaling down.
//!   A service does not shrink while any metric has no data at all.
//! - *Latency*: has its own rules (`latency.rs`) because it is not proportional to load.
//! - *Scale to zero*: with a minimum of 0, a service scales to zero after 90 s without clients and
//!   scales up when a client connects. Only clients of published ports count, not overlay network
//!   traffic.
//! - *Rollouts*: scaling pauses until they finish.
//!
//! Manual scaling overrides metrics. As in Nomad's autoscaler, the chosen count stays for 5 minutes
//! regardless of load. As in HPA, it is clamped to the configured range, and 0 disables autoscaling
//! until a user scales up again. With a minimum of 0, a manual scale to 0 lasts only until the next
//! client connects. The time of the last manual change is in the replicated state, so a new leader
//! respects it too.

mod autoscaler;
mod latency;
mod load;
mod projection;
mod reason;
mod scaler;
#[cfg(test)]
mod tests;

pub use autoscaler::{Autoscaler, WakeOutcome, is_asleep, preview, urls};
pub use load::{ServiceLoad, TaskLoad};
pub use reason::{Decision, Reason};
pub use scaler::Scaler;
