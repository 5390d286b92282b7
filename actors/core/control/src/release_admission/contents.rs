//! Chooses the versions of a release's secrets and configs. Their data is immutable, so new data
//! becomes a new object: `NAME.2` follows `NAME`.

use std::sync::Arc;

use shoal_model::labels::{ROTATED_BY, stack_of};
use shoal_model::{Content, ContentId, ContentSpec, Meta, version_number};
use shoal_state::store::{State, Write};

/// The value of [`ROTATED_BY`] for a version that comes from a stack file.
const BY_STACK: &str = "stack";

/// What makes a version the current one of its name.
#[derive(Debug)]
pub struct VersionChoice {
    /// Creates the version or changes its labels, if necessary.
    pub write: Option<Write>,
    pub warning: Option<String>,
}

/// Finds or creates the version for `wanted`, whose name has no version number. A version that a
/// user has rotated stays current until the data in the stack file changes.
#[must_use]
pub fn choose_version(state: &State, mut wanted: ContentSpec, new_id: ContentId) -> VersionChoice {
    wanted.labels.remove(ROTATED_BY.key);
    let has_data =
        |it: &&Arc<Content>| it.spec.data == wanted.data && it.spec.is_template == wanted.is_template;

    let versions = state.content_versions(wanted.kind, &wanted.name);
    if let Some(current) = versions.first() {
        if has_data(current) {
            return VersionChoice { write: relabel(current, &wanted, BY_STACK), warning: None };
        }
        if versions.iter().find(|it| !it.spec.is_manual_rotation()).is_some_and(has_data) {
            return keep_rotated(current, &wanted);
        }
    }

    // An object such as `NAME.2` without the label is not a version, but its name is taken.
    let numbered =
        state.contents(wanted.kind).filter_map(|it| Some((version_number(&it.spec.name, &wanted.name)?, it)));
    if let Some((number, last)) = numbered.max_by_key(|(number, _)| *number) {
        let stack = stack_of(&last.spec.labels);
        if has_data(&last) && (stack.is_none() || stack == stack_of(&wanted.labels)) {
            return VersionChoice { write: relabel(last, &wanted, BY_STACK), warning: None };
        }

        wanted.name = format!("{}.{}", wanted.name, number.saturating_add(1));
        wanted.labels.insert(ROTATED_BY.key.to_owned(), BY_STACK.to_owned());
    }

    let content = Content { meta: Meta::default(), id: new_id, spec: wanted };
    VersionChoice { write: Some(Write::ContentCreate(Box::new(content))), warning: None }
}

fn keep_rotated(current: &Content, wanted: &ContentSpec) -> VersionChoice {
    let rotated_by = current.spec.labels.get(ROTATED_BY.key).map_or(BY_STACK, String::as_str);
    let warning = format!(
        "keeping {}, which superseded the data in this stack: run `shoal {} update {} FILE` to restore it",
        current.spec.name, wanted.kind, wanted.name
    );

    VersionChoice { write: relabel(current, wanted, rotated_by), warning: Some(warning) }
}

fn relabel(version: &Content, wanted: &ContentSpec, rotated_by: &str) -> Option<Write> {
    let mut labels = wanted.labels.clone();
    if version.spec.name != wanted.name {
        labels.insert(ROTATED_BY.key.to_owned(), rotated_by.to_owned());
    }

    (labels != version.spec.labels).then_some(Write::ContentLabels(version.id, labels))
}
