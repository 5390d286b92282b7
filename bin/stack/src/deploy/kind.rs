//! The kinds of stack that a project can be deployed as.

use std::collections::BTreeSet;

use shoal_api_types::v1::ProjectSettings;

use super::preview::Preview;
use super::{copy, settings};
use crate::compose::{ComposeErrors, Project};

/// The relation of a stack to its project. It decides what the stack gets from the files.
#[derive(Debug, Clone)]
pub enum Kind {
    /// Gets everything.
    Original,
    /// Shares nothing that the files name, such as volumes, ports and host names.
    Copy,
    /// A small copy that expires.
    Preview(Preview),
}

impl Kind {
    /// Returns the kind of a stack that is not a preview.
    pub fn stored(settings: &ProjectSettings) -> Self {
        if settings.is_copy { Self::Copy } else { Self::Original }
    }

    pub fn preview(&self) -> Option<&Preview> {
        if let Self::Preview(preview) = self { Some(preview) } else { None }
    }

    /// Gives the secrets of a project that was loaded for `loaded_for` their names in `stack`.
    pub fn name_secrets(&self, project: &mut Project, loaded_for: &str, stack: &str) {
        for content in &mut project.contents {
            if content.name == format!("{loaded_for}_{}", content.key) {
                content.name = format!("{stack}_{}", content.key);
            }
        }
        if !matches!(self, Self::Original) {
            copy::scope_contents(&mut project.contents, stack);
        }
    }

    /// Separates the project from the original's stack. Returns the differences from the files as
    /// messages, and the step that remains once the specs have all their mounts.
    ///
    /// # Errors
    /// Returns the keys that this kind of stack cannot have.
    pub fn isolate(
        &self,
        project: &mut Project,
        stack: &str,
        stored: &ProjectSettings,
    ) -> Result<Isolated, ComposeErrors> {
        let (notes, settings) = match self {
            Self::Original => (BTreeSet::new(), Some(settings::declared(project)?)),
            Self::Copy => {
                copy::check_restrictions(project, &stored.routes)?;
                (copy::isolate(project, stack)?, Some(ProjectSettings::default()))
            }
            Self::Preview(preview) => (preview.convert(project, &stored.routes)?, None),
        };

        let settings = settings.map(|mut settings| {
            project.warnings.extend(settings::hidden_routes(&settings, stored));
            settings.routes.extend(stored.routes.clone());
            settings.backups.extend(stored.backups.clone());
            settings
        });
        Ok(Isolated { notes, settings, is_copy: matches!(self, Self::Copy) })
    }
}

/// The result of [`Kind::isolate`]. Host names and backups are only available through it, so a copy
/// cannot get the original's.
#[must_use]
pub struct Isolated {
    pub notes: BTreeSet<String>,
    /// A preview has its routes already, and no backups.
    settings: Option<ProjectSettings>,
    is_copy: bool,
}

impl Isolated {
    /// Adds the stack's host names and backups, and the default update policies.
    pub fn complete(self, project: &mut Project) {
        if let Some(settings) = &self.settings {
            settings::apply(project, settings);
        }
        if self.is_copy {
            copy::drop_unused_options(project);
        }
        project.apply_defaults(&[].into());
    }
}
