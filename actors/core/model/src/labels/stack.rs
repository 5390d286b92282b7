//! The label with which Docker's tools assign objects to stacks.

use super::Labels;

/// The label that assigns a service, network, volume, secret or config to a stack.
pub const STACK_LABEL: &str = "com.docker.stack.namespace";

/// Returns the stack of the object that has these labels.
#[must_use]
pub fn stack_of(labels: &Labels) -> Option<&str> {
    labels.get(STACK_LABEL).map(String::as_str)
}
