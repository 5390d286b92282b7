//! The result of one attempt at a proposal, read or membership change.

/// A failed attempt that is safe to retry. Proposals are deduplicated by ID, and reads and voter
/// changes are idempotent.
#[derive(Clone)]
pub(crate) struct Retryable {
    pub(crate) reason: String,
    /// Whether the attempt may have taken effect despite the failure.
    pub(crate) unknown_outcome: bool,
}

impl Retryable {
    /// Creates a failure for an attempt that had no effect.
    pub(crate) fn no_effect(reason: impl Into<String>) -> Self {
        Self { reason: reason.into(), unknown_outcome: false }
    }

    /// Creates a failure for an attempt that may have taken effect.
    pub(crate) fn unknown_outcome(reason: impl Into<String>) -> Self {
        Self { reason: reason.into(), unknown_outcome: true }
    }
}

/// The resulting log index. `Err(Ok(_))` may be retried, and `Err(Err(_))` is a final error.
pub(crate) type Attempt<E> = Result<u64, Result<Retryable, E>>;
