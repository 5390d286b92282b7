//! Limits on requests.

use std::time::Duration;

use shoal_model::labels::SESSION_TTL_MIN;

use super::{Op, SessionSpec};
use crate::requests::RequestError;
use crate::store::State;

/// Maximum size of a value, and of all values of a transaction together.
pub const VALUE_BYTES_MAX: usize = 512 << 10;
pub const KEY_BYTES_MAX: usize = 2048;
/// Maximum number of operations in a transaction.
pub const OPS_MAX: usize = 64;
const TTL_MAX: Duration = Duration::from_secs(24 * 3600);
const SESSION_CHECKS_MAX: usize = 16;
const SESSION_TEXT_BYTES_MAX: usize = 512;

/// Checks the number and the sizes of a transaction's operations.
///
/// # Errors
/// Returns `TooLarge` if a limit is exceeded, or `Invalid` for an empty or oversized key.
pub fn validate_ops(ops: &[Op]) -> Result<(), RequestError> {
    if ops.len() > OPS_MAX {
        let count = ops.len();
        return Err(RequestError::TooLarge(format!(
            "Transaction contains too many operations ({count} > {OPS_MAX})"
        )));
    }
    for Op { key, verb } in ops {
        if key.is_empty() && !verb.is_tree() {
            return Err(RequestError::Invalid("Missing key name".into()));
        }
        if key.len() > KEY_BYTES_MAX {
            let bytes = key.len();
            return Err(RequestError::Invalid(format!(
                "invalid Key of {bytes} bytes: expected at most {KEY_BYTES_MAX}"
            )));
        }
    }
    if ops.iter().map(|op| op.verb.value_bytes()).sum::<usize>() > VALUE_BYTES_MAX {
        return Err(RequestError::TooLarge(format!("Value exceeds {VALUE_BYTES_MAX} byte limit")));
    }
    Ok(())
}

/// Checks the settings of a new session. Its node and checks are verified when it is created.
///
/// # Errors
/// Returns `Invalid`. For a TTL out of range, the message starts with `Invalid Session TTL`, which
/// Patroni relies on.
pub fn validate_session(state: &State, spec: &SessionSpec) -> Result<(), RequestError> {
    let label = state.cluster().and_then(|cluster| SESSION_TTL_MIN.stored(&cluster.spec.labels));
    let ttl_min = label.unwrap_or_else(|| SESSION_TTL_MIN.default_value());
    if let Some(ttl) = spec.ttl.filter(|ttl| !ttl.is_zero() && !(ttl_min..=TTL_MAX).contains(ttl)) {
        let nanos = ttl.as_nanos();
        return Err(RequestError::Invalid(format!(
            "Invalid Session TTL '{nanos}', must be between [{ttl_min:?}=24h0m0s]"
        )));
    }
    if spec.checks.len() > SESSION_CHECKS_MAX {
        return Err(RequestError::Invalid(format!("invalid Checks: expected at most {SESSION_CHECKS_MAX}")));
    }
    let checks = spec.checks.iter().map(|check| ("Checks", check));
    let mut texts =
        [("Name", &spec.name), ("Node", &spec.node), ("TTL", &spec.ttl_text)].into_iter().chain(checks);
    match texts.find(|(_, text)| text.len() > SESSION_TEXT_BYTES_MAX) {
        None => Ok(()),
        Some((field, _)) => Err(RequestError::Invalid(format!(
            "invalid {field}: expected at most {SESSION_TEXT_BYTES_MAX} bytes"
        ))),
    }
}
