//! The registry's declaration of a kind of problem.

use std::time::Duration;

/// The urgency of a problem. The most severe level sorts first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Something is down or stuck.
    Critical,
    /// Something is degraded or at risk.
    Warning,
    /// Informational, such as an update that awaits its promotion. It is shown, but not sent.
    Notice,
}

impl Severity {
    /// Returns the level's name in lowercase.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Critical => "critical",
            Self::Warning => "warning",
            Self::Notice => "notice",
        }
    }
}

/// How managers learn of a problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    /// They find it in the cluster state.
    State,
    /// They find it in the metrics that the nodes send, or with their own probes.
    Metrics,
    /// A node reports it about itself.
    Node,
    /// Each manager reports it. It is a problem of the cluster if all of them do.
    AllManagers,
    /// Only `shoal doctor` looks for it, because it can be a deliberate choice that must not fill the
    /// overview forever.
    Doctor,
}

/// The grammatical form of a problem's cause.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Form {
    /// It follows the subject's name, as in `is down`.
    Predicate,
    /// It stands alone, as in `the last backup failed`.
    Sentence,
}

/// Everything that the problems of one kind have in common.
#[derive(Debug)]
pub struct Declaration {
    /// The name in the API, in metrics and in the reports of nodes. It must not change.
    pub name: &'static str,
    /// The check under which `shoal doctor` lists the problem.
    pub check: &'static str,
    /// The usual severity. `condition` names the exceptions.
    pub severity: Severity,
    /// When the problem exists, for the reference page.
    pub condition: &'static str,
    /// The recommended action for the operator.
    pub remedy: &'static str,
    pub source: Source,
    pub form: Form,
    /// Time for which the problem must last before it is sent to notification targets.
    pub delay: Duration,
    /// Whether each occurrence is sent as a critical event, regardless of its present severity.
    pub is_event: bool,
    /// Whether tenants see the problem, although its subject is the cluster or a node.
    pub concerns_tenants: bool,
    /// The pattern of the key under which version 0.3 stores notices of this kind. Kinds with the
    /// same pattern replace each other without a new notification. New kinds have none.
    pub released_key: Option<&'static str>,
}

impl Declaration {
    /// The values of the optional fields.
    pub(super) const DEFAULT: Self = Self {
        name: "",
        check: "",
        severity: Severity::Warning,
        condition: "",
        remedy: "",
        source: Source::State,
        form: Form::Sentence,
        // This covers an election, or the restart of one task.
        delay: Duration::from_secs(8),
        is_event: false,
        concerns_tenants: false,
        released_key: None,
    };
}
