//! Expands Go templates such as `{{.Task.Slot}}` in the environment, hostname and mounts of a task,
//! and in secrets and configs. Unknown names are errors.
//!
//! Templates are untrusted. Parsing and evaluation are limited by a byte budget, and errors contain
//! positions and types but no values.

mod budget;
mod eval;
mod functions;
mod syntax;
#[cfg(test)]
mod tests;
mod value;

use std::collections::BTreeMap;

use self::budget::Budget;
use self::functions::Sources;
use crate::objects::limits::HOST_NAME_BYTES_MAX;
use crate::objects::{
    ContainerSpec, ContentKind, Grant, Mount, MountKind, NodeDescription, NodeId, Secret, Task,
};

/// Maximum length of an expanded environment variable, mount target, volume label or driver option.
pub const TEMPLATE_BYTES_MAX: usize = 64 << 10;
const VOLUME_NAME_BYTES_MAX: usize = 255;
const PATH_BYTES_MAX: usize = 4095;

/// Byte budget for expanding all secrets and configs of a task.
const FILES_BUDGET: usize = 8 << 20;
/// Byte budget for expanding all fields of a container, except those with a [`NAME_BUDGET`].
const CONTAINER_BUDGET: usize = 1 << 20;
/// Maximum number of bytes that expansion may add to a container's fields in total. Many tasks keep
/// their expanded fields in memory at once.
const CONTAINER_GROWTH_MAX: usize = 64 << 10;
/// Byte budget for expanding a hostname or a mount source. Small because the leader expands these
/// for every task.
const NAME_BUDGET: usize = 16 << 10;

/// A template error and the position of the failing action. Lines and columns start at 1.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("template: line {line}, column {column}: {problem}")]
pub struct TemplateError {
    line: usize,
    column: usize,
    problem: Problem,
}

impl TemplateError {
    fn at(source: &str, offset: usize, problem: Problem) -> Self {
        let before = source.get(..offset).unwrap_or_default();
        let column = before.chars().rev().take_while(|char| *char != '\n').count() + 1;
        Self { line: before.matches('\n').count() + 1, column, problem }
    }

    /// Returns whether the template uses a field that does not exist.
    #[must_use]
    pub fn is_unknown_field(&self) -> bool {
        matches!(self.problem, Problem::Unknown { kind: "field", .. })
    }

    /// Redacts the identifier, the only source text in an error. Needed for templates that are
    /// secrets, and for the error of a task, which every user can read.
    #[must_use]
    pub fn redacted(mut self) -> Self {
        if let Problem::Unknown { name, .. } = &mut self.problem {
            "(redacted)".clone_into(name);
        }
        self
    }
}

/// The cause of a template error. Messages are `'static` so that they cannot contain values.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
enum Problem {
    #[error("{0}")]
    Invalid(&'static str),
    /// `name` is an identifier from the source.
    #[error("unknown {kind} {name}")]
    Unknown { kind: &'static str, name: String },
    #[error("expected a {expected}, found a {found}")]
    Type { expected: &'static str, found: &'static str },
    #[error("cannot compare a {0} with a {1}")]
    Incomparable(&'static str, &'static str),
    #[error("result is longer than {0} bytes")]
    TooLong(usize),
    #[error("evaluation exceeds the budget of {0} bytes: use fewer or simpler templates")]
    OverBudget(usize),
}

impl Problem {
    fn unknown(kind: &'static str, name: &str) -> Self {
        Self::Unknown { kind, name: name.chars().take(128).collect() }
    }
}

/// Checks the template syntax of a secret or config. Names are not resolved.
///
/// # Errors
/// Returns an error if the syntax is invalid or parsing alone exceeds the budget.
pub fn check_template(text: &str) -> Result<(), TemplateError> {
    syntax::parse(text, &mut Budget::new(FILES_BUDGET)).map(drop)
}

/// Node attributes available to templates.
#[derive(Debug, Clone, Copy)]
pub struct NodeAttributes<'a> {
    pub id: NodeId,
    pub hostname: &'a str,
    /// The operating system, such as `linux`.
    pub os: &'a str,
    /// The CPU architecture, such as `x86_64` or `aarch64`.
    pub architecture: &'a str,
}

impl<'a> NodeAttributes<'a> {
    #[must_use]
    pub fn of(id: NodeId, description: &'a NodeDescription) -> Self {
        let platform = &description.platform;
        Self { id, hostname: &description.hostname, os: &platform.os, architecture: &platform.architecture }
    }
}

/// A secret or config file for a task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskFile {
    /// The file's source, target path, owner and mode.
    pub grant: Grant,
    pub data: Secret,
}

/// Returns the fields of a container spec that contain a template.
pub fn templates(spec: &ContainerSpec) -> impl Iterator<Item = &str> {
    let mounts = spec.mounts.iter().flat_map(|mount| {
        let driver = mount.volume_driver.iter().flat_map(|(_, options)| options.values());
        [&mount.source, &mount.target].into_iter().chain(mount.volume_labels.values()).chain(driver)
    });
    let all = std::iter::once(&spec.hostname).chain(&spec.env).chain(mounts);
    all.map(String::as_str).filter(|text| text.contains("{{"))
}

/// The data that the templates of a task can read.
#[derive(Debug, Clone)]
pub struct Expansion<'a> {
    task: &'a Task,
    node: NodeAttributes<'a>,
    service_labels: &'a BTreeMap<String, String>,
}

impl<'a> Expansion<'a> {
    #[must_use]
    pub const fn new(
        task: &'a Task,
        node: &NodeAttributes<'a>,
        service_labels: &'a BTreeMap<String, String>,
    ) -> Self {
        Self { task, node: *node, service_labels }
    }

    /// Returns the task's container spec with all templates expanded.
    ///
    /// # Errors
    /// Returns the first failing field, as a path in Docker's `ContainerSpec` (`Env.0`), and the
    /// cause.
    pub fn container(&self) -> Result<ContainerSpec, (String, TemplateError)> {
        let mut budget = Budget::new(CONTAINER_BUDGET);
        let mut growth_left = CONTAINER_GROWTH_MAX;
        let mut expand = |text: &str| -> Result<String, TemplateError> {
            let bytes_max = TEMPLATE_BYTES_MAX.min(text.len() + growth_left);
            let expanded = eval::expand(text, self, None, bytes_max, &mut budget)?;
            growth_left -= expanded.len().saturating_sub(text.len());
            Ok(expanded)
        };
        let mut spec = self.task.spec.container.clone();
        spec.hostname = self.hostname().map_err(|error| ("Hostname".to_owned(), error))?;
        for (at, line) in spec.env.iter_mut().enumerate() {
            let named = |expanded: String| match expanded.starts_with('=') && !line.starts_with('=') {
                // The engine would quote the value in its error.
                true => Err(TemplateError::at("", 0, Problem::Invalid("the variable's name is empty"))),
                false => Ok(expanded),
            };
            *line = expand(line).and_then(named).map_err(|error| (format!("Env.{at}"), error))?;
        }
        for (at, mount) in spec.mounts.iter_mut().enumerate() {
            let failed = |field: &str, error| (format!("Mounts.{at}.{field}"), error);
            mount.source = self.mount_source(mount).map_err(|error| failed("Source", error))?;
            mount.target = expand(&mount.target).map_err(|error| failed("Target", error))?;
            let labels = mount.volume_labels.iter_mut().map(|label| ("Labels", label));
            let driver = mount.volume_driver.iter_mut().flat_map(|(_, options)| options);
            for (field, (key, text)) in labels.chain(driver.map(|option| ("DriverConfig.Options", option))) {
                *text =
                    expand(text).map_err(|error| failed(&format!("VolumeOptions.{field}.{key}"), error))?;
            }
        }
        Ok(spec)
    }

    pub fn hostname(&self) -> Result<String, TemplateError> {
        let hostname = &self.task.spec.container.hostname;
        eval::expand(hostname, self, None, HOST_NAME_BYTES_MAX, &mut Budget::new(NAME_BUDGET))
    }

    pub(crate) fn mount_source(&self, mount: &Mount) -> Result<String, TemplateError> {
        let bytes_max = if mount.kind == MountKind::Volume { VOLUME_NAME_BYTES_MAX } else { PATH_BYTES_MAX };
        eval::expand(&mount.source, self, None, bytes_max, &mut Budget::new(NAME_BUDGET))
    }

    /// Expands the files that are marked as templates. They can read `env` and the unexpanded
    /// contents of the other files.
    ///
    /// # Errors
    /// Returns the name of the first failing secret or config, and the cause.
    pub fn files(
        &self,
        env: &[String],
        files: Vec<(TaskFile, bool)>,
    ) -> Result<Vec<TaskFile>, (String, TemplateError)> {
        let sources = Sources::new(env, files.iter().map(|(file, _)| file));
        let mut budget = Budget::new(FILES_BUDGET);
        let mut expand = |TaskFile { grant, data }: &TaskFile| {
            let not_text = |_| TemplateError::at("", 0, Problem::Invalid("invalid UTF-8"));
            let source = std::str::from_utf8(&data.0).map_err(not_text)?;
            let expanded = eval::expand(source, self, Some(&sources), grant.kind.bytes_max(), &mut budget);
            expanded.map_err(|error| if grant.kind == ContentKind::Secret { error.redacted() } else { error })
        };
        let mut expanded = Vec::new();
        for (at, (file, _)) in files.iter().enumerate().filter(|(_, (_, is_template))| *is_template) {
            expanded.push((at, expand(file).map_err(|error| (file.grant.name.clone(), error))?));
        }
        let mut files: Vec<TaskFile> = files.into_iter().map(|(file, _)| file).collect();
        for (at, text) in expanded {
            files[at].data = Secret(text.into_bytes());
        }
        Ok(files)
    }
}
