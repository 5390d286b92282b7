//! Renders a release again with other variables. It needs no checkout, and builds nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use shoal_api_types::ServiceSpec;
use shoal_api_types::v1::operations::GetReleaseInput;
use shoal_api_types::v1::{InputFiles, ProjectSettings, ReleaseInput, RenderedRelease};
use shoal_model::labels::JOB_RERUN;
use shoal_model::variables::{Key, Usage, Variables};

use super::{Kind, record, settings};
use crate::api::{Transport, call};
use crate::compose::{self, Content, ContentSource, Grant, Project, Recording, Service};
use crate::{Error, Result};

/// A release with its input.
pub struct Replay {
    stack: String,
    settings: ProjectSettings,
    files: InputFiles,
    specs: BTreeMap<String, ServiceSpec>,
    /// The warnings about changes of the settings.
    warnings: Vec<String>,
    /// Whether a variable applies even if the images were built with another value.
    pub ignores_builds: bool,
    /// The time by which all loading must have ended, if the files are untrusted.
    pub deadline: Option<Instant>,
    /// The variables that the release has used.
    pub variables: Variables,
    pub usage: Usage,
}

/// A release that is ready to be submitted.
pub struct Replayed {
    pub project: Project,
    pub input: ReleaseInput,
    /// The variables that keep the release's values, because they affect its builds or its files.
    pub held: BTreeSet<Key>,
    /// The names that the project now refers to in vain.
    pub unset: BTreeSet<String>,
}

/// A release's files, loaded with some variables.
struct Loaded {
    project: Project,
    usage: Usage,
    unset: BTreeSet<String>,
}

/// Why the files cannot be loaded with some variables.
struct Failure {
    error: Error,
    lacks_file: bool,
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        failure.error
    }
}

impl Replay {
    /// Returns `None` if the release has no input, like those of version 0.4.
    pub async fn open(
        api: &dyn Transport,
        stack: &str,
        number: u32,
        settings: ProjectSettings,
    ) -> Result<Option<Self>> {
        match call(api, GetReleaseInput { name: stack.to_owned(), number: number.to_string() }).await {
            Err(Error::Rejected { status: 404, .. }) => Ok(None),
            release => Ok(Self::of(stack, release?, settings)),
        }
    }

    pub(super) fn of(stack: &str, release: RenderedRelease, settings: ProjectSettings) -> Option<Self> {
        Some(Self {
            stack: stack.to_owned(),
            settings,
            variables: record::variables(&release.input.variables),
            usage: record::usage(&release.input),
            files: release.input.files.filter(record::is_within_limits)?,
            specs: release.specs,
            warnings: Vec::new(),
            ignores_builds: false,
            deadline: None,
        })
    }

    /// Returns the stack's settings, with which the release is rendered.
    pub(super) const fn settings(&self) -> &ProjectSettings {
        &self.settings
    }

    /// Applies values of `--route` to the settings. Returns the hosts that they add, or why one is invalid.
    pub(super) fn change_routes(
        &mut self,
        deployed: &[ServiceSpec],
        flags: &[String],
    ) -> Result<Result<Vec<String>, String>> {
        if flags.is_empty() {
            return Ok(Ok(Vec::new()));
        }

        let (project, earlier) = (self.load(&self.variables)?.project, self.settings.clone());
        let hosts = settings::remember_routes(&mut self.settings, &project, deployed, flags);

        if !self.settings.is_copy {
            self.warnings = settings::overridden_routes(&project, &earlier, &self.settings);
        }
        Ok(hosts)
    }

    /// Renders the release with as many of `variables` as need neither a build nor other files.
    ///
    /// # Errors
    /// Returns the keys of the Compose files for which the new values are invalid.
    pub fn render(&self, variables: &Variables) -> Result<Replayed> {
        let before = self.load(&self.variables)?;
        let mut applied = variables.clone();
        let mut held = BTreeSet::new();

        if !self.has_same_artifacts(&before, &applied) {
            // Each variable is tried alone.
            for key in self.variables.difference(variables).into_iter().filter(|key| self.usage.has(key)) {
                if self.deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                    return Err(Error::Failed(
                        "the change takes too long to check: make it with `shoal env`".into(),
                    ));
                }

                let mut one = self.variables.clone();
                one.take(variables, [&key]);
                held.extend((!self.has_same_artifacts(&before, &one)).then_some(key));
            }
            applied.take(&self.variables, &held);
        }
        if !self.has_same_artifacts(&before, &applied) {
            held = self.variables.difference(variables);
            applied = self.variables.clone();
        }

        let Loaded { mut project, usage, unset } = self.load(&applied)?;
        let kind = Kind::stored(&self.settings);

        // Only the warnings about the stack's settings can be new.
        project.warnings.clone_from(&self.warnings);
        let isolated = kind.isolate(&mut project, &self.stack, &self.settings)?;
        let warnings = std::mem::take(&mut project.warnings);

        for (service, before) in project.services.iter_mut().zip(&before.project.services) {
            let Some(released) = self.specs.get(&service.key) else { continue };
            reuse_files(service, before, released, &mut project.contents);
        }
        isolated.complete(&mut project);
        for service in &mut project.services {
            self.specs.get(&service.key).into_iter().for_each(|released| reuse_image(service, released));
        }

        project.contents.retain(|content| !matches!(content.source, ContentSource::File(_)));
        project.warnings = warnings;

        let input = record::input(Some(self.files.clone()), &usage, &applied);
        Ok(Replayed { project, input, held, unset: &unset - &before.unset })
    }

    /// Returns the variables of the release for which the stack has no `current` value. That leaves out
    /// those that were removed from a file which the `live` release still uses.
    pub fn lacking(&self, current: &Variables, live: &Usage) -> BTreeSet<Key> {
        let keys = self.variables.iter().map(|(key, _)| key);
        keys.filter(|key| {
            current.get(key).is_none() && (self.usage.keys.contains(key) || !live.sets.contains(&key.path))
        })
        .collect()
    }

    fn load(&self, variables: &Variables) -> Result<Loaded, Failure> {
        let recording = Recording::of(&self.files, self.deadline);
        let failure = |error: Error| Failure { error, lacks_file: recording.has_missed() };

        let loaded = compose::load_recorded(&self.files, &recording, &self.stack, variables.clone());
        let mut loaded = loaded.map_err(|error| failure(error.into()))?;
        let project = compose::project(&mut loaded, &self.stack, &self.files.profiles);

        Ok(Loaded {
            project: project.map_err(|errors| failure(errors.into()))?,
            usage: loaded.findings().usage,
            unset: loaded.unset_variables().clone(),
        })
    }

    /// Returns whether the release's images and files also suit `variables`. An invalid value counts as
    /// suitable, so that it is reported, unless it names a file that the release lacks.
    fn has_same_artifacts(&self, before: &Loaded, variables: &Variables) -> bool {
        let after = match self.load(variables) {
            Ok(loaded) => loaded,
            Err(failure) => return !failure.lacks_file,
        };

        // The input has only those entries of tracked files that the release has read.
        let is_stored = |key: &Key| variables.iter().any(|(it, _)| it.name == key.name);
        if !after.usage.keys.difference(&before.usage.keys).all(is_stored) {
            return false;
        }
        let (before, after) = (&before.project, after.project);

        let mounts = |service: &Service| {
            Vec::from_iter(
                service.project_mounts.iter().map(|it| (it.path.clone(), it.target.clone(), it.read_only)),
            )
        };
        let is_same = |(old, new): (&Service, &Service)| {
            old.key == new.key
                && (old.build == new.build || self.ignores_builds)
                && mounts(old) == mounts(new)
                && (old.build.is_none() || old.image() == new.image())
        };
        let files = |project: &Project| {
            let files = project.contents.iter().filter(|it| matches!(it.source, ContentSource::File(_)));
            Vec::from_iter(files.map(|it| (it.name.clone(), it.source.clone())))
        };

        before.services.len() == after.services.len()
            && before.services.iter().zip(&after.services).all(is_same)
            && files(before) == files(&after)
    }
}

/// Takes the mounts of project paths, and the secrets and configs from files, from the release.
fn reuse_files(service: &mut Service, before: &Service, released: &ServiceSpec, contents: &mut [Content]) {
    let is_written = |target: &str| before.spec.mounts().iter().any(|it| it.target() == target);
    let added = Vec::from_iter(released.mounts().iter().filter(|it| !is_written(it.target())).cloned());
    if !added.is_empty() {
        service.spec.container_mut().mounts.get_or_insert_default().extend(added);
    }

    service.grants.retain(|grant| {
        let Some(content) = contents.iter_mut().find(|it| it.is_granted_by(grant)) else { return true };
        if !matches!(content.source, ContentSource::File(_) | ContentSource::Unset(_)) {
            return true;
        }

        // Without a version, it is one of the project files.
        let id = released_version(released, grant);
        id.inspect(|id| content.source = ContentSource::Deployed((*id).clone())).is_some()
    });
}

fn released_version<'a>(released: &'a ServiceSpec, grant: &Grant) -> Option<&'a String> {
    let container = released.task_template.as_ref()?.container_spec.as_ref()?;
    let versions: Vec<_> = match grant.kind {
        compose::Kind::Secret => {
            container.secrets.iter().flatten().map(|it| (&it.file, &it.secret_id)).collect()
        }
        compose::Kind::Config => {
            container.configs.iter().flatten().map(|it| (&it.file, &it.config_id)).collect()
        }
    };

    let (_, id) = versions
        .into_iter()
        .find(|(file, _)| file.as_ref().is_some_and(|it| it.name() == grant.file.name()))?;
    id.as_ref()
}

/// Takes a built image from the release, with the defaults that followed from it.
fn reuse_image(service: &mut Service, released: &ServiceSpec) {
    // A Git source adds this label.
    if let Some(rerun) = released.label(JOB_RERUN.key) {
        service.spec.labels_mut().entry(JOB_RERUN.key.to_owned()).or_insert_with(|| rerun.to_owned());
    }

    let built = released.task_template.as_ref().and_then(|task| task.container_spec.as_ref());
    let Some(built) = built.filter(|_| service.build.is_some()) else { return };

    if built.uploaded_image.is_none() {
        service.set_image(released.label("com.docker.stack.image").unwrap_or_else(|| released.image()));
    }
    service.spec.container_mut().uploaded_image.clone_from(&built.uploaded_image);
    service.adopt_defaults(released);
}
