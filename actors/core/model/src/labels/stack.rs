//! The label with which Docker's tools assign objects to stacks.

use super::Labels;

/// The label that assigns a service, network, volume, secret or config to a stack.
pub const STACK_LABEL: &str = "com.docker.stack.namespace";

/// The image label that names the stack for which `shoal deploy` built an image. A node runs such
/// an image for a tenant only if the stack is the tenant's.
pub const BUILD_STACK_LABEL: &str = "shoal.build.stack";

/// The repository in which `shoal deploy` tags its builds. A tag starts with the service's name.
pub const BUILD_REPOSITORY: &str = "shoal-build";

/// Returns the stack of the object that has these labels.
#[must_use]
pub fn stack_of(labels: &Labels) -> Option<&str> {
    labels.get(STACK_LABEL).map(String::as_str)
}
