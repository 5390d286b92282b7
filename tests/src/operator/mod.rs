//! A random operator, who runs real commands on real hosts while faults occur.
//!
//! A seed gives a [`Plan`]: a Compose project and a list of steps. Each step is an operation such as
//! a deployment, and perhaps a fault that begins while its command runs. Visitors write to the
//! project throughout. The operator records only what the commands have claimed, and checks each
//! [`Rule`] after each step. It shares no code with the product.
//!
//! TigerBeetle's Vortex and etcd's robustness tests work in the same way.

mod backups;
mod cluster;
mod faults;
mod generate;
mod health;
mod hosts;
mod known;
mod ledger;
mod leftovers;
mod plan;
mod project;
mod releases;
mod remedies;
mod run;
mod sessions;
mod stage;
mod summary;
mod violation;
mod visitors;
mod volumes;

pub use self::generate::generate;
pub use self::plan::{Fault, FaultKind, Operation, Plan, Step, Target};
pub use self::run::{Finding, Outcome, run};
pub use self::sessions::SessionSweep;
pub use self::stage::Stage;
pub use self::summary::Summary;
pub use self::violation::Rule;
