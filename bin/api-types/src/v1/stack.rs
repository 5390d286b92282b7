//! Types for the settings and variables that a stack stores.

use std::collections::{BTreeMap, BTreeSet};

use super::release::{ProjectSettings, Release};
use super::responses;
use crate::ServiceSpec;

responses! {
    /// The record of a stack. It is empty for a stack that does not exist.
    pub struct StoredStack {
        /// The stack's name.
        pub name: String,
        /// Whether it has a record, which stays after its services have been removed.
        pub is_stored: bool,
        /// `original`, `copy` or `preview`. Empty unless it was deployed as a Compose project.
        pub kind: String,
        /// The settings that the next deployment starts from, or null before the first.
        pub settings: Option<ProjectSettings>,
        /// The names of its variables.
        pub variables: Vec<VariableName>,
        /// The variables that have changed since the live release, including removed ones.
        pub pending: Vec<String>,
        /// Whether deployments ignore untracked files.
        pub ignores_files: bool,
        /// Whether a node still runs version 0.4, so that a release cannot use the features of 0.5.
        pub awaits_upgrade: bool,
        /// The number of its latest release, or 0.
        pub latest_release: u32,
        /// The newest release that has succeeded or is unfinished, or null.
        pub live_release: Option<Release>,
    }

    /// A stored variable without its value.
    pub struct VariableName {
        /// The variable's name.
        pub name: String,
        /// The untracked file whose variable it is. Empty if the Compose files interpolate it.
        pub path: String,
        /// Whether the live release has another value.
        pub is_pending: bool,
    }

    /// The variables of a stack, with their values.
    pub struct StackVariables {
        /// The version that was read. A change is rejected if it is no longer current.
        pub version: u64,
        /// Variables by name, by the path of their untracked file. The empty path has those that the
        /// Compose files interpolate.
        pub sets: BTreeMap<String, BTreeMap<String, Variable>>,
        /// Whether they include everything that the deployed services got from untracked files.
        pub is_complete: bool,
        /// Whether a user has edited them directly.
        pub is_edited: bool,
    }

    /// The value of a variable.
    pub struct Variable {
        /// The text, which is never interpolated.
        pub value: String,
        /// Whether it takes precedence over a file that Git tracks.
        pub is_override: bool,
    }

    /// A Compose project before interpolation.
    pub struct ReleaseInput {
        /// The files, or null if they are too large to store.
        pub files: Option<InputFiles>,
        /// The stack's variables that the release uses.
        pub variables: StackVariables,
        /// The names that the project refers to, by the path of their set.
        pub used_names: BTreeMap<String, BTreeSet<String>>,
        /// The sets that are the `env_file` of a service.
        pub used_sets: BTreeSet<String>,
    }

    /// The files and flags from which a release was rendered.
    pub struct InputFiles {
        /// The project's directory on the client. The other paths are relative to it.
        pub directory: String,
        /// The Compose files, in the order of their merge.
        pub compose_files: Vec<String>,
        /// The variable files that Git tracks.
        pub variable_files: Vec<String>,
        /// The active profiles.
        pub profiles: BTreeSet<String>,
        /// The text of each file, apart from untracked variables.
        pub texts: BTreeMap<String, String>,
        /// The variables that only this release has got from the shell.
        pub environment: BTreeMap<String, String>,
    }

    /// What a client needs to render a release again.
    pub struct RenderedRelease {
        /// The release's input.
        pub input: ReleaseInput,
        /// The specs that were made from it, by service key.
        #[cfg_attr(test, schema(value_type = BTreeMap<String, Object>))]
        pub specs: BTreeMap<String, ServiceSpec>,
    }

    /// What a rollback would return to.
    pub struct RollbackTarget {
        /// The release's number.
        pub to: u32,
        /// The names of the variables that have other values in it.
        pub variables: Vec<String>,
        /// Whether keeping those means rendering its input again, and submitting the result.
        pub has_input: bool,
    }
}
