//! A random operator, who runs real commands on real hosts while faults occur.
//!
//! A seed gives a [`Plan`]: a Compose project and a list of steps. Each step is an operation such as
//! a deployment, and perhaps a fault that begins while its command runs. Visitors write to the
//! project throughout. The operator records only what the commands have claimed, and checks each
//! [`Rule`] after each step. It shares no code with the product.
//!
//! TigerBeetle's Vortex and etcd's robustness tests work in the same way.

mod generate;
mod plan;
#[expect(dead_code, reason = "only plans use the projects so far")]
mod project;

pub use self::generate::generate;
pub use self::plan::{Fault, FaultKind, Operation, Plan, Step, Target};
