//! Tracks the expected state of a service from acknowledged and unacknowledged changes.

/// Replica count and image of a service, or `None` if it does not exist.
pub(super) type ServiceSummary = Option<(u64, String)>;

/// The states that a service may be in, given the responses that clients have received. The `Debug`
/// output of this type appears in violation messages.
#[derive(Debug, Clone, Default)]
pub(super) struct Expectation {
    pub(super) name: String,
    /// Log index and result of the latest acknowledged change.
    pub(super) kept: (u64, ServiceSummary),
    /// Unacknowledged changes that may have been applied, each with the spec version it was based
    /// on.
    pub(super) uncertain: Vec<(u64, ServiceSummary)>,
    /// All replica counts and images that the service has had. They are tracked only if the service
    /// can roll back automatically.
    pub(super) was: Option<Vec<ServiceSummary>>,
}

impl Expectation {
    /// Returns a violation if `outcome` contradicts the known spec versions. A spec version is the
    /// log index of the change that created the spec.
    pub(super) fn contradicts(&self, base: u64, outcome: Outcome) -> Option<String> {
        let newest = self.kept.0;
        match outcome {
            Outcome::Done(index) if base < newest && newest < index => Some(format!(
                "an update based on version {base} was accepted, although the current version was {newest}"
            )),
            Outcome::OutOfSequence
                if base == newest && newest > 0 && self.uncertain.len() == 1 && self.was.is_none() =>
            {
                Some(format!(
                    "an update based on version {base} was rejected, although the service had not changed"
                ))
            }
            _ => None,
        }
    }

    pub(super) fn allows(&self, summary: &ServiceSummary) -> bool {
        let is_rolling_back =
            summary.as_ref().zip(self.was.as_ref()).is_some_and(|((replicas, image), was)| {
                // A rollback keeps a replica count that was changed during the rollout. The service
                // can thus combine a new count with an old image, so match count and image
                // separately.
                let was = || was.iter().flatten();
                was().any(|(count, _)| count == replicas) && was().any(|(_, old)| old == image)
            });
        // A rollback explains the state only if the service may still exist. A service that is
        // known to be removed must not reappear.
        if is_rolling_back
            && (self.kept.1.is_some() || self.uncertain.iter().any(|(_, uncertain)| uncertain.is_some()))
        {
            return true;
        }
        self.kept.1 == *summary || self.uncertain.iter().any(|(_, uncertain)| uncertain == summary)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    /// Committed at this log index.
    Done(u64),
    /// Rejected, so it will never be applied.
    Rejected,
    /// Rejected because the object was modified concurrently.
    OutOfSequence,
    /// No definite response, so it may or may not have been applied.
    Unknown,
}

impl Outcome {
    pub(super) const fn status(self) -> &'static str {
        match self {
            Self::Done(_) => "done",
            Self::Rejected | Self::OutOfSequence => "refused",
            Self::Unknown => "unknown",
        }
    }
}
