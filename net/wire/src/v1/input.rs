//! Messages for task inputs that are not part of the spec, such as secrets and configs.

use shoal_agent::task::Input;

use super::Outcome;

/// Request for an input of one of the caller's own tasks. The caller is identified by its
/// certificate.
pub use shoal_agent::task::InputRequest;

pub type InputResponse = Outcome<Input>;
