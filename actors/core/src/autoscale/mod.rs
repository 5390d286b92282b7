//! How many replicas a service should have, by its load. The rules are those of Kubernetes' HorizontalPodAutoscaler (HPA), with Knative's
//! short window beside them:
//!
//! - *Need*: the load of all tasks together, divided by what one task should have. Of several signals the one that needs most tasks counts.
//! - *Up*: by the average of 60 s, and not for less than 10 %. A newest sample that alone needs twice what is there decides at once. Replicas
//!   double with each sample at most, or grow by 4.
//! - *Down*: to the highest need of the last 5 min, once needs have been known for as long: a new leader watches first.
//! - *Swings*: replicas turn once in 10 min at most under a load that comes in waves. They do not shrink within 10 min after they turned to growing,
//!   nor below what may be needed within 10 min after they turned to shrinking (`outlook.rs`). A leap cannot be foreseen, and gets its tasks: a
//!   service that had to grow again so soon looks back 30 min from then on, for a day.
//! - *Missing figures*: no load for growing, and a full one for shrinking. While a signal says nothing at all, nothing shrinks.
//! - *Latency*: has rules of its own (`latency.rs`), as it is not proportional to load.
//! - *Zero*: after 90 s without a client, where the minimum is 0, and up again as soon as one waits. Clients are those of published ports:
//!   nobody counts those that come by a network.
//! - *Releases*: nothing is scaled until they are done.
//!
//! What a person scales counts more than figures. As with Nomad's autoscaler the number then stays for 5 min, whatever the load. As with HPA one
//! that is less than the minimum or more than the maximum becomes that, and 0 switches scaling off until a person scales it up again. Where the
//! minimum is 0 there is nothing to switch off: who scales it to 0 puts it to sleep, and the next client wakes it. That a person
//! scaled is found by comparing replicas with what was decided last, so a new leader takes the number that it finds as its own.

mod autoscaler;
mod latency;
mod load;
mod options;
mod outlook;
mod reason;
mod scaler;
#[cfg(test)]
mod tests;

pub use autoscaler::{Autoscaler, Waking, preview, urls};
pub use load::{ServiceLoad, TaskLoad};
pub(crate) use options::is_url;
pub use options::{Outside, SCALE_LABEL, ScaleOptions};
pub use reason::{Decision, Reason};
pub use scaler::Scaler;
