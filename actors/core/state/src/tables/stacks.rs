//! The records of Compose projects, which outlive their releases and services.

use std::sync::Arc;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use shoal_model::ReleaseId;
use shoal_model::release::ProjectSettings;
use shoal_model::variables::Variables;
use shoal_model::version::ShoalVersion;

use crate::difference::Difference;

/// The settings and variables of a stack. The previews of a stack share the variables of the record
/// that has their tenant's name, and keep their settings in their releases.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stack {
    pub name: String,
    /// `None` before the first release.
    pub settings: Option<Arc<ProjectSettings>>,
    pub variables: Arc<Variables>,
    /// The Raft index of the last change of `variables`, or 0.
    pub version: u64,
    /// One for each unfinished release that has set the variables, oldest first.
    pub fallbacks: Vec<Fallback>,
}

/// The variables to which a stack returns unless a release succeeds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fallback {
    pub release: ReleaseId,
    pub variables: Arc<Variables>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum StackWrite {
    /// Replaces the variables. Rejected if they differ, and the record has another version.
    Variables {
        stack: String,
        version: u64,
        variables: Arc<Variables>,
        /// The release that the same command submits next. Its failure undoes this write.
        release: Option<ReleaseId>,
    },
    /// Stores the record that follows from the releases of an earlier version, unless there is one.
    Convert { stack: String },
    /// Removes a record. Rejected while the stack has releases.
    Remove { stack: String },
}

impl StackWrite {
    #[must_use]
    pub fn stack(&self) -> &str {
        let (Self::Variables { stack, .. } | Self::Convert { stack } | Self::Remove { stack }) = self;
        stack
    }
}

impl Stack {
    /// Returns whether the next deployment would miss nothing without the record.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.variables.is_empty()
            && self.settings.as_deref().is_none_or(|it| *it == ProjectSettings::default())
    }

    pub(crate) fn set_variables(&mut self, variables: Arc<Variables>, index: u64) {
        if variables != self.variables {
            self.variables = variables;
            self.version = index;
        }
    }

    /// Changes the variables, so that no failed release can undo it.
    pub(crate) fn edit(&mut self, variables: Arc<Variables>, index: u64) {
        let changed = self.variables.difference(&variables);

        for fallback in &mut self.fallbacks {
            let earlier = Arc::make_mut(&mut fallback.variables);
            earlier.take(&variables, &changed);
            earlier.is_edited |= variables.is_edited;
        }
        self.set_variables(variables, index);
    }

    /// Confirms or undoes the variables of a release that has ended.
    pub(crate) fn settle(&mut self, release: ReleaseId, has_succeeded: bool, index: u64) {
        let Some(position) = self.fallbacks.iter().position(|it| it.release == release) else { return };
        let Fallback { variables, .. } = self.fallbacks.remove(position);

        match self.fallbacks.get_mut(position) {
            _ if has_succeeded => {}
            // A later release was made from these values, so its result decides on them.
            Some(later) => later.variables = variables,
            None => self.set_variables(variables, index),
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Stacks {
    by_name: OrdMap<String, Arc<Stack>>,
}

impl Stacks {
    /// The first version that has these records.
    pub const SINCE: ShoalVersion = ShoalVersion::new(0, 5);

    /// Returns the stored records, ordered by name.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Stack>> {
        self.by_name.values()
    }

    /// Returns a stored record. [`crate::stacks::record`] also covers the stacks of earlier versions.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&Arc<Stack>> {
        self.by_name.get(name)
    }

    pub(crate) fn put(&mut self, stack: Arc<Stack>) {
        self.by_name.insert(stack.name.clone(), stack);
    }

    pub(crate) fn remove(&mut self, name: &str) {
        self.by_name.remove(name);
    }

    pub(crate) fn records_not_in<'a>(&'a self, other: &'a Self) -> Difference<'a, Arc<Stack>> {
        let Self { by_name } = self;

        let mut list = Difference::new();
        list.map(by_name, &other.by_name, |_, stack| Arc::clone(stack));
        list
    }
}
