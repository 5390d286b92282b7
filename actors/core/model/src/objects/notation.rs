//! Records how a client wrote a service spec, so that the API can return it unchanged.

use serde::{Deserialize, Serialize};

/// The differences between the JSON that a client submitted and the JSON that the API generates
/// from the stored spec: spacing in constraints, omitted defaults, empty objects. Only the API
/// interprets it, so that specs read back as they do in Swarm.
///
/// A notation has no effect on tasks, so all notations compare as equal. Otherwise a spec that is
/// merely written differently would count as a new revision and run a job again. Compare
/// [`Notation::overrides`] to distinguish two notations.
#[derive(Debug, Clone, Default, Eq, Serialize, Deserialize)]
pub struct Notation {
    /// Applied in order.
    pub overrides: Vec<FieldOverride>,
}

/// A field whose submitted value differs from the one that the API generates. Values are JSON text,
/// and `null` stands for an absent field.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FieldOverride {
    /// JSON pointer into Docker's `ServiceSpec`.
    pub pointer: String,
    /// If set, the override applies only while the API generates this value for the field. The
    /// cluster can change a spec after the client wrote it, for example in a rollback.
    pub rendered: Option<String>,
    pub written: String,
}

impl Notation {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.overrides.is_empty()
    }
}

impl PartialEq for Notation {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}
