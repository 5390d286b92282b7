//! The types that describe a label.

use std::collections::BTreeMap;
use std::fmt;

use super::registry::{INTERNAL, REGISTRY};
use super::rules::Rules;
use super::values::ValueType;

/// The labels of an object.
pub type Labels = BTreeMap<String, String>;

/// Error returned for a label that is unknown, invalid or incompatible with its object.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{label}: {problem}")]
pub struct LabelError {
    /// The label's key.
    pub label: String,
    /// Description of the problem and the expected value.
    pub problem: String,
}

impl LabelError {
    pub fn new(label: &str, problem: impl Into<String>) -> Self {
        Self { label: label.to_owned(), problem: problem.into() }
    }
}

/// The kind of object that a label is set on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    Service,
    /// The container template of a service.
    Container,
    /// A container that is created through the cluster endpoint.
    ClusterContainer,
    Node,
    Cluster,
    Network,
    /// A secret or config.
    Content,
    /// A task, as the API returns it.
    Task,
    /// A container, network or image that Shoal creates in a Docker Engine.
    Engine,
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Service => "services",
            Self::Container => "containers",
            Self::ClusterContainer => "cluster containers",
            Self::Node => "nodes",
            Self::Cluster => "the cluster",
            Self::Network => "networks",
            Self::Content => "secrets and configs",
            Self::Task => "tasks",
            Self::Engine => "Docker Engine objects",
        })
    }
}

/// A label whose value has the type `T`. Displays as its key.
#[derive(Debug)]
pub struct Label<T> {
    pub key: &'static str,
    pub(super) value: ValueType<T>,
    /// The value that applies if the label is not set, or empty if there is none.
    pub(super) default: &'static str,
}

impl<T> Label<T> {
    /// Parses a value of this label.
    ///
    /// # Errors
    /// Returns an error that describes the expected value.
    pub fn parse(&self, text: &str) -> Result<T, LabelError> {
        self.value.parse(text).map_err(|problem| self.error(problem))
    }

    /// Returns the label's value, or `None` if it is not set.
    ///
    /// # Errors
    /// Returns an error if the value is invalid.
    pub fn get(&self, labels: &Labels) -> Result<Option<T>, LabelError> {
        labels.get(self.key).map(|text| self.parse(text)).transpose()
    }

    /// Returns the label's value, or its default. The label must have a default.
    pub(crate) fn get_or_default(&self, labels: &Labels) -> Result<T, LabelError> {
        self.parse(labels.get(self.key).map_or(self.default, String::as_str))
    }

    /// Returns the value on a stored object. An invalid value counts as not set, because another
    /// version may have accepted it.
    #[must_use]
    pub fn stored(&self, labels: &Labels) -> Option<T> {
        self.get(labels).ok().flatten()
    }

    /// Returns the value on a stored object, or the default if it is not set or invalid.
    #[must_use]
    pub fn stored_or_default(&self, labels: &Labels) -> T
    where
        T: Default,
    {
        self.stored(labels).unwrap_or_else(|| self.default_value())
    }

    pub const fn default_text(&self) -> &'static str {
        self.default
    }

    pub fn default_value(&self) -> T
    where
        T: Default,
    {
        self.parse(self.default).unwrap_or_default()
    }

    /// Returns the items of a comma-separated value, without validating them.
    pub fn items<'a>(&self, labels: &'a Labels) -> impl Iterator<Item = &'a str> + use<'a, T> {
        labels.get(self.key).into_iter().flat_map(|list| list.split(',')).map(str::trim)
    }

    /// Returns the key without its last part, such as `shoal.update` for `shoal.update.keep`.
    #[must_use]
    pub fn group(&self) -> &'static str {
        self.key.rsplit_once('.').map_or(self.key, |(group, _)| group)
    }

    #[must_use]
    pub fn is_set(&self, labels: &Labels) -> bool {
        labels.contains_key(self.key)
    }

    /// Returns an error about this label.
    pub fn error(&self, problem: impl Into<String>) -> LabelError {
        LabelError::new(self.key, problem)
    }
}

impl<T> fmt::Display for Label<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.key)
    }
}

/// A row of the [`REGISTRY`].
#[derive(Debug)]
pub struct Entry {
    /// The key. If it ends with a dot, it is the prefix of a family of keys.
    pub key: &'static str,
    pub scopes: &'static [Scope],
    /// Section heading in the label reference (`docs/reference/labels.md`).
    pub(super) section: &'static str,
    /// Description of the valid values.
    pub expected: &'static str,
    /// The value that applies if the label is not set, or empty if there is none.
    pub default: &'static str,
    pub help: &'static str,
    /// Validates a value.
    pub check: fn(&str) -> Result<(), LabelError>,
    /// Set for the labels of services.
    pub rules: Option<Rules>,
}

impl Entry {
    /// Returns the labels that users can set in `scope`.
    pub fn settable(scope: Scope) -> impl Iterator<Item = &'static Self> {
        REGISTRY.iter().filter(move |entry| entry.scopes.contains(&scope) && entry.section != INTERNAL)
    }

    pub(super) fn matches(&self, key: &str) -> bool {
        key == self.key || self.key.ends_with('.') && key.starts_with(self.key)
    }
}
