//! Problems: conditions that need an operator's attention.
//!
//! Each [`ProblemKind`] is declared once, in `registry.rs`. `shoal top`, `shoal doctor`, the
//! dashboard, notifications, metrics and the [reference page](reference_page) handle all kinds
//! alike, so a new kind needs only its [`Declaration`] and the code that detects it.
//!
//! ```
//! use shoal_model::problems::{Problem, ProblemKind, Severity, Subject};
//!
//! let subject = Subject::Node { name: "h2".into(), id: Default::default() };
//! let problem = Problem::new(ProblemKind::NodeDown, subject, "is down");
//! assert_eq!(problem.severity, Severity::Critical);
//! assert_eq!(problem.sentence(), "node h2 is down");
//! ```

mod declaration;
mod reference;
mod registry;
mod subject;
#[cfg(test)]
mod tests;

pub use self::declaration::{Declaration, Form, Severity, Source};
pub use self::reference::reference_page;
pub use self::registry::ProblemKind;
pub use self::subject::{Object, Subject};
use crate::objects::{NodeId, ServiceId, TaskId, Timestamp};

/// A condition that needs an operator's attention. The most severe problem sorts first, and those
/// of the cluster and its nodes precede others of the same severity.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Problem {
    pub severity: Severity,
    pub subject: Subject,
    pub kind: ProblemKind,
    /// Distinguishes the problems of one kind and subject, such as the routes of a service.
    pub instance: String,
    /// The observation, in the kind's [`Form`].
    pub cause: String,
    /// Replaces the kind's remedy with a more specific one.
    pub specific_remedy: Option<String>,
    /// The task whose last output explains the problem.
    pub task: Option<TaskId>,
    /// Set if the kind [is an event](Declaration::is_event).
    pub occurrence: Option<Occurrence>,
    /// Whether the maintenance of a node explains the problem.
    pub is_planned: bool,
}

/// The words in remedies that stand for an existing object. Others, such as `SIZE`, are the user's choice.
const PLACEHOLDERS: [&str; 7] = ["SERVICE", "NODE", "VOLUME", "STACK", "SOURCE", "CERTIFICATE", "PREVIEW"];

/// Replaces each word of `text` that equals `placeholder`.
fn fill(text: &str, placeholder: &str, name: &str) -> String {
    let is_separator = |it: char| matches!(it, ' ' | '`' | '=');

    let words = text.split_inclusive(is_separator).map(|word| match word.strip_prefix(placeholder) {
        Some(rest) if rest.chars().all(is_separator) => format!("{name}{rest}"),
        _ => word.to_owned(),
    });
    words.collect()
}

/// One occurrence of an event, such as a failed update.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Occurrence {
    /// Differs from that of the previous occurrence.
    pub id: String,
    /// When the event was over. It is not sent to notification targets that were added later.
    pub ended_at: Option<Timestamp>,
}

impl Problem {
    /// Creates a problem with the severity that its kind declares.
    #[must_use]
    pub fn new(kind: ProblemKind, subject: Subject, cause: impl Into<String>) -> Self {
        Self {
            severity: kind.declaration().severity,
            subject,
            kind,
            instance: String::new(),
            cause: cause.into(),
            specific_remedy: None,
            task: None,
            occurrence: None,
            is_planned: false,
        }
    }

    /// Creates a problem that a host has found in itself. The manager that receives it sets the
    /// subject.
    #[must_use]
    pub fn local(kind: ProblemKind, cause: impl Into<String>) -> Self {
        Self::new(kind, Subject::Node { name: String::new(), id: NodeId::default() }, cause)
    }

    #[must_use]
    pub fn with_severity(self, severity: Severity) -> Self {
        Self { severity, ..self }
    }

    /// Makes the problem a notice, because the maintenance of a node explains it.
    #[must_use]
    pub fn planned(self) -> Self {
        Self { severity: Severity::Notice, is_planned: true, ..self }
    }

    /// Makes the problem critical if `is_critical`, and otherwise a warning.
    #[must_use]
    pub fn critical_if(self, is_critical: bool) -> Self {
        self.with_severity(if is_critical { Severity::Critical } else { Severity::Warning })
    }

    #[must_use]
    pub fn with_instance(self, instance: impl Into<String>) -> Self {
        Self { instance: instance.into(), ..self }
    }

    #[must_use]
    pub fn with_remedy(self, remedy: impl Into<String>) -> Self {
        Self { specific_remedy: Some(remedy.into()), ..self }
    }

    /// Replaces a word of the remedy, such as `VOLUME`, with the name of an object that is not the subject.
    #[must_use]
    pub fn naming(self, placeholder: &str, name: &str) -> Self {
        let remedy = fill(self.remedy_template(), placeholder, name);
        self.with_remedy(remedy)
    }

    fn remedy_template(&self) -> &str {
        self.specific_remedy.as_deref().unwrap_or_else(|| self.kind.declaration().remedy)
    }

    /// Returns the recommended action for the operator. Its commands name the subject.
    #[must_use]
    pub fn remedy(&self) -> String {
        let names = self.subject.placeholders().into_iter().filter(|(_, name)| !name.is_empty());
        names.fold(self.remedy_template().to_owned(), |text, (placeholder, name)| {
            fill(&text, placeholder, name)
        })
    }

    /// Returns a word of the remedy that stands for an existing object, which should have been named.
    #[must_use]
    pub fn unfilled_placeholder(&self) -> Option<&'static str> {
        let remedy = self.remedy();
        PLACEHOLDERS.into_iter().find(|placeholder| fill(&remedy, placeholder, "") != remedy)
    }

    /// Returns the text that identifies the problem for as long as it lasts.
    #[must_use]
    pub fn key(&self) -> String {
        let declaration = self.kind.declaration();
        let subject = self.subject.id();

        let Some(pattern) = declaration.released_key else {
            let parts = [declaration.name, subject.as_deref().unwrap_or_default(), &self.instance];
            return Vec::from_iter(parts.into_iter().filter(|part| !part.is_empty())).join("-");
        };

        // Version 0.3 gave the cluster's own routes the zero ID.
        let subject = subject.unwrap_or_else(|| ServiceId::default().to_string());
        pattern.replace("{subject}", &subject).replace("{instance}", &self.instance)
    }

    /// Returns the ID of the node in a text that starts with a [key](Self::key), if that node
    /// reports the problem about itself.
    #[must_use]
    pub fn reporter_in(key: &str) -> Option<&str> {
        let mut reported = ProblemKind::ALL.iter().filter(|kind| kind.declaration().source == Source::Node);
        let rest = reported.find_map(|kind| key.strip_prefix(kind.name())?.strip_prefix('-'))?;
        rest.split('-').next()
    }

    /// Returns the text that follows the name of the [object](Subject::object), such as `is down`.
    #[must_use]
    pub fn message(&self) -> String {
        match self.kind.declaration().form {
            Form::Predicate => self.cause.clone(),
            Form::Sentence => format!("– {}", self.cause),
        }
    }

    /// Returns a text that stands alone, such as `node h2 is down`.
    #[must_use]
    pub fn sentence(&self) -> String {
        let object = self.subject.object();
        let cause = &self.cause;

        match self.kind.declaration().form {
            Form::Sentence if object == Object::Cluster => cause.clone(),
            Form::Predicate if !cause.starts_with(|it: char| it.is_ascii_digit()) => {
                format!("{object} {cause}")
            }
            Form::Predicate | Form::Sentence => format!("{object}: {cause}"),
        }
    }

    /// Returns whether a tenant may see this problem, if it was found in that tenant's view of the
    /// state. The view also has the nodes and the cluster, whose problems are the administrators'.
    #[must_use]
    pub fn concerns_tenant(&self) -> bool {
        match self.subject {
            Subject::Cluster | Subject::Node { .. } => self.kind.declaration().concerns_tenants,
            Subject::Service { .. }
            | Subject::Container { .. }
            | Subject::Stack { .. }
            | Subject::Volumes { .. }
            | Subject::Certificate { .. } => true,
        }
    }
}
