//! Loads a project with its stack's variables, and asks before a local value replaces one.

use std::collections::BTreeSet;

use shoal_api_types::ServiceSpec;
use shoal_model::variables::{self, DEFAULT_FILE, Key, PROJECT, Variable, Variables};
use shoal_stack::deploy::record::Record;
use shoal_stack::deploy::secrets::LocalSecrets;
use shoal_stack::deploy::variables::{Choice, Conflicts};
use shoal_stack::deploy::{Kind, confined, settings};

use super::inputs::Inputs;
use crate::client::Client;
use crate::commands::stack::choice::Question;
use crate::compose::{self, Content, ContentSource, Findings, LoadedProject, Project};
use crate::error::{CliError, Outcome};

/// A project whose specs have their variables.
pub(super) struct Rendered {
    pub(super) loaded: LoadedProject,
    pub(super) project: Project,
    pub(super) findings: Findings,
}

impl Rendered {
    pub(super) fn of(
        inputs: &Inputs<'_>,
        variables: Option<&Variables>,
        prefers_local: bool,
    ) -> Outcome<Self> {
        let rendered = Self::load(inputs, variables, prefers_local);
        inputs.check_git()?;
        rendered
    }

    fn load(inputs: &Inputs<'_>, variables: Option<&Variables>, prefers_local: bool) -> Outcome<Self> {
        let mut loaded = inputs.load(variables, prefers_local)?;

        let profiles = inputs.flags.profile.iter().cloned().collect();
        let mut project = compose::checked_project(&mut loaded, &inputs.stack, &profiles, |it| {
            settings::declared(it).err()
        })
        .map_err(shoal_stack::Error::from)?;
        project.warnings.extend(loaded.warnings());

        if inputs.is_confined() {
            confined::check(&project, inputs.flags.builds.build_node.is_some())
                .map_err(shoal_stack::Error::from)?;
            confined::rerun_jobs_on_change(&mut project);
        }
        Ok(Self { findings: loaded.findings(), loaded, project })
    }
}

/// The project with the values that the user has agreed to.
pub(super) struct Settled {
    pub(super) rendered: Rendered,
    /// The stack's variables from this release on.
    pub(super) variables: Variables,
    pub(super) secrets: LocalSecrets,
    pub(super) replaces_secrets: bool,
}

pub(super) struct Settlement<'a> {
    pub(super) client: &'a Client,
    pub(super) inputs: &'a Inputs<'a>,
    pub(super) record: &'a Record,
    pub(super) kind: &'a Kind,
    /// The specs of the cluster's services.
    pub(super) deployed: &'a [ServiceSpec],
    /// The specs whose variables must not change without a question, if none are stored.
    pub(super) protected: &'a [ServiceSpec],
}

impl Settlement<'_> {
    pub(super) async fn run(&self) -> Outcome<Settled> {
        let flag = self.inputs.flags.variables;
        let stored = self.stored()?;

        // Local values that are not used need not be valid.
        let prefers_local = !(flag == Some(Choice::Keep) && stored.is_complete);
        let first = Rendered::of(self.inputs, Some(&stored), prefers_local)?;

        let secrets = self.secrets(&first.project, self.kind, &self.inputs.stack).await?;
        let (original, inherited) = self.original(&first.project, &secrets).await?;
        let conflicts = Conflicts::find(&stored, &first.findings, &first.project, self.protected, &original);

        // Like its other local files, the stack's only source of variables ignores those of secrets.
        let differing = Vec::from_iter(secrets.differing().filter(|_| !stored.is_only_source()));
        let findings = self.describe(&conflicts, &differing, &inherited);
        let choice = if findings.is_empty() {
            Choice::Replace
        } else {
            let (keep, replace) = ("deploy with the stack's values", "store and deploy the local ones");
            Question { findings: &findings, keep, replace }.answer(flag)?
        };

        if choice == Choice::Keep && !inherited.is_empty() {
            return Err(CliError::Failed(self.describe_secrets(&inherited)));
        }
        let mut variables = conflicts
            .resolve(&stored, &first.findings, choice)
            .map_err(|keys| unknown(&keys, &self.env_command("set", "NAME=VALUE")))?;

        let findings = first.findings.clone();
        let rendered =
            if conflicts.is_empty() { first } else { Rendered::of(self.inputs, Some(&variables), false)? };

        // The settings of an earlier source can have variables that the project no longer uses.
        for key in self.record.variables.difference(&stored).iter().filter(|key| !findings.usage.has(key)) {
            variables.set(key, None);
        }

        self.report(&findings, &variables, secrets.differing().count() > differing.len());
        self.report_gaps(&rendered, &secrets);

        let replaces_secrets = choice == Choice::Replace && !differing.is_empty();
        Ok(Settled { rendered, variables, secrets, replaces_secrets })
    }

    /// Returns the stored variables. Until they are complete, those of a source of 0.4 count too.
    fn stored(&self) -> Outcome<Variables> {
        let mut stored = self.record.variables.clone();

        for (name, value) in self.inputs.source_variables()? {
            let key = Key::new(PROJECT, &name);
            if (!stored.is_complete || self.inputs.preview.is_some()) && stored.get(&key).is_none() {
                stored.set(&key, Some(Variable { value, is_override: true }));
            }
        }
        Ok(stored)
    }

    /// Compares the local secrets with those that `stack` has if it is of this kind.
    async fn secrets(&self, project: &Project, kind: &Kind, stack: &str) -> Outcome<LocalSecrets> {
        let mut named = project.clone();
        kind.name_secrets(&mut named, &self.inputs.stack, stack);

        // A release that is under way has not reached all services yet.
        let deployed = if self.record.unfinished_release().is_some() { &[] } else { self.deployed };
        Ok(LocalSecrets::compare(self.client, &named, deployed).await?)
    }

    /// For a copy, returns the variables of the original that this user can read, and the new secrets
    /// that have the original's data.
    async fn original(&self, project: &Project, own: &LocalSecrets) -> Outcome<(Variables, Vec<String>)> {
        let name = match self.kind {
            Kind::Original => None,
            Kind::Copy => self.inputs.own_name.as_ref(),
            Kind::Preview(preview) => Some(&preview.parent),
        };
        let Some(name) = name.filter(|name| **name != self.inputs.stack && !self.inputs.is_confined()) else {
            return Ok(Default::default());
        };

        let secrets = self.secrets(project, &Kind::Original, name).await?;
        let inherited = secrets.equal().filter(|key| !own.has(key)).map(str::to_owned).collect();
        Ok((Record::fetch(self.client, name, name).await?.variables, inherited))
    }

    /// Returns the lines of the question. They have names, but never values.
    fn describe(&self, conflicts: &Conflicts, differing: &[&str], inherited: &[String]) -> Vec<String> {
        let stack = &self.inputs.stack;
        let with_secrets = |keys: &BTreeSet<Key>, secrets: Vec<String>| {
            let secrets = secrets.into_iter().map(|key| format!("the secret {key}"));
            Vec::from_iter(variables::names(keys).into_iter().chain(secrets)).join(", ")
        };

        let lines = [
            (
                format!("This checkout or the shell has other values than the stack {stack}"),
                with_secrets(&conflicts.changed, differing.iter().map(|key| (*key).to_owned()).collect()),
            ),
            (
                format!("This checkout has variables that the stack {stack} lacks"),
                with_secrets(&conflicts.added, Vec::new()),
            ),
            (
                format!(
                    "{stack} would get the values that its original has. Store its own with {}",
                    self.imports(&conflicts.inherited)
                ),
                with_secrets(&conflicts.inherited, Vec::new()),
            ),
        ];
        let lines = lines.into_iter().filter(|(_, names)| !names.is_empty());
        let secrets = (!inherited.is_empty()).then(|| self.describe_secrets(inherited));
        lines.map(|(text, names)| format!("{text}: {names}")).chain(secrets).collect()
    }

    /// Returns a `shoal env` command for this stack. Without its name, it would change production.
    fn env_command(&self, verb: &str, rest: &str) -> String {
        let scope = match &self.inputs.preview {
            Some(preview) => format!("-p {} --previews", preview.parent),
            None => format!("-p {}", self.inputs.stack),
        };
        format!("`shoal env {verb} {scope} {rest}`")
    }

    /// Returns the commands that import other values for `keys`.
    fn imports(&self, keys: &BTreeSet<Key>) -> String {
        let command = |key: &Key| match key.path.as_str() {
            PROJECT | DEFAULT_FILE => self.env_command("import", "FILE"),
            path => self.env_command("import", &format!("--file {path} FILE")),
        };
        Vec::from_iter(BTreeSet::from_iter(keys.iter().map(command))).join(" and ")
    }

    fn describe_secrets(&self, inherited: &[String]) -> String {
        let stack = &self.inputs.stack;
        let remedy = match (self.kind, inherited.first()) {
            (Kind::Copy, Some(key)) => {
                format!("Run `shoal secret create --stack {stack} {stack}_{key} FILE`")
            }
            _ => "Put other data beside its file, in FILE.preview".to_owned(),
        };

        format!("{stack} would get its original's data for the secret {}. {remedy}", inherited.join(", "))
    }

    /// Names the local values that a user may expect to apply or to stay local.
    fn report_gaps(&self, rendered: &Rendered, secrets: &LocalSecrets) {
        let stack = &self.inputs.stack;

        let unset = rendered.loaded.unset_variables().iter();
        let ignored =
            Vec::from_iter(unset.filter(|it| rendered.findings.local_values.contains_key(*it)).cloned());
        if !ignored.is_empty() {
            print_status!(
                "warning: {stack} does not get your local {}: use {}",
                ignored.join(", "),
                self.env_command("set", "NAME=VALUE")
            );
        }

        let new = rendered.project.contents.iter().filter(|it| it.is_local && !secrets.has(&it.key));
        let is_shared = |it: &&Content| !matches!(&it.source, ContentSource::File(path) if path.extension().is_some_and(|it| it == "preview"));
        let new = Vec::from_iter(new.filter(is_shared).map(|it| it.key.as_str()));
        if !matches!(self.kind, Kind::Original) && !new.is_empty() {
            print_status!(
                "warning: {stack} gets your local data of the secret {}, which may be production's",
                new.join(", ")
            );
        }
    }

    fn report(&self, findings: &Findings, variables: &Variables, ignores_secrets: bool) {
        let stored = &self.record.variables;
        let list = |keys: &BTreeSet<Key>| variables::names(keys).join(", ");

        let mut ignored = Vec::from_iter(findings.untracked_files.iter().map(String::as_str));
        ignored.extend(ignores_secrets.then_some("the local data of secrets (see `shoal secret update`)"));
        if stored.is_only_source() && !ignored.is_empty() {
            print_status!(
                "Ignoring {}, because `shoal env` manages the stack's variables.",
                ignored.join(", ")
            );

            if self.inputs.flags.variables == Some(Choice::Replace) {
                print_status!(
                    "warning: --variables replace does not apply to them: use {}",
                    self.env_command("import", "FILE")
                );
            }
        }

        let changed = stored.difference(variables);
        let is_stored = self.inputs.preview.is_none() && !self.record.is_legacy;
        if is_stored && !stored.is_complete && !changed.is_empty() {
            print_status!(
                "The stack stores these variables with the release, for every checkout: {}",
                list(&changed)
            );
        }

        // The original may have stored nothing that this user could compare.
        let is_shared = changed.iter().any(|key| findings.shared_sets.contains(&key.path));
        if matches!(self.kind, Kind::Copy) && is_shared {
            print_status!(
                "warning: {} reads .env or another file of the project. If that has production's credentials, \
                 replace them with {}",
                self.inputs.stack,
                self.imports(&changed)
            );
        }

        if !findings.overriding.is_empty() {
            print_status!(
                "warning: the stack's values of {} take precedence over the repository's: {} removes one",
                list(&findings.overriding),
                self.env_command("rm", "NAME")
            );
        }
    }
}

fn unknown(keys: &BTreeSet<Key>, command: &str) -> CliError {
    CliError::Failed(format!(
        "failed to keep {}: the stack has not stored its variables yet, and its services have these only within \
         other texts. Deploy once from the checkout that has them, or store them with {command}. Nothing was \
         changed.",
        variables::names(keys).join(", ")
    ))
}
