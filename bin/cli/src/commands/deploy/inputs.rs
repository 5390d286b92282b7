//! Selects the files and variables that a deployment may read, and the preview that it is for.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use shoal_api_types::v1::operations::ListPreviews;
use shoal_model::preview::tenant_name;
use shoal_model::variables::Variables;
use shoal_stack::deploy::preview::{self, Preview};
use shoal_stack::objects::check_name;

use crate::args::DeployArgs;
use crate::client::Client;
use crate::compose::{self, Dialect, Host, IsTracked, LoadedProject, Sources, Stored};
use crate::error::{CliError, Outcome};
use crate::git;

/// A project on this machine, and the stack that it is for.
pub(super) struct Inputs<'a> {
    pub(super) flags: &'a DeployArgs,
    pub(super) stack: String,
    /// The stack that the project has without `-p`.
    pub(super) own_name: Option<String>,
    pub(super) directory: PathBuf,
    pub(super) preview: Option<Preview>,
    host: Host,
    environment: BTreeMap<String, String>,
    tracked: Arc<TrackedFiles>,
}

/// Answers whether the project's repository has a file, and asks Git once for each.
#[derive(Default)]
struct TrackedFiles {
    directory: PathBuf,
    answers: Mutex<BTreeMap<PathBuf, Result<bool, String>>>,
}

impl TrackedFiles {
    fn contains(&self, path: &Path) -> bool {
        let ask = || git::is_tracked(&self.directory, path).map_err(|error| error.to_string());

        let mut answers = self.answers.lock().unwrap_or_else(PoisonError::into_inner);
        *answers.entry(path.to_owned()).or_insert_with(ask) == Ok(true)
    }
}

impl<'a> Inputs<'a> {
    pub(super) fn find(flags: &'a DeployArgs) -> Outcome<Self> {
        let (host, environment) = match &flags.source.confine {
            None => (Host::decrypting(), crate::project::environment()),
            Some(root) => confined(root)
                .map_err(|error| CliError::Failed(format!("failed to open the checkout: {error}")))?,
        };
        let mut inputs = Self {
            flags,
            stack: String::new(),
            own_name: None,
            directory: PathBuf::new(),
            preview: None,
            tracked: Arc::default(),
            host,
            environment,
        };

        let sources = Sources { name: flags.project.project_name.clone(), ..inputs.sources(None) };
        let identity = compose::identify(&sources).map_err(shoal_stack::Error::from)?;
        inputs.stack =
            identity.name.ok_or_else(|| CliError::Usage("the project has no name: pass -p NAME".into()))?;
        check_name(&inputs.stack).map_err(CliError::Usage)?;

        let tracked =
            Arc::new(TrackedFiles { directory: identity.directory.clone(), ..TrackedFiles::default() });
        Ok(Self { own_name: identity.own_name, directory: identity.directory, tracked, ..inputs })
    }

    /// Turns to the preview that `--preview` names, if any.
    pub(super) async fn select_preview(&mut self, client: &Client) -> Outcome {
        let Some(branch) = &self.flags.preview else { return Ok(()) };
        let preview = find_preview(client, self.stack.clone(), branch).await?;

        self.stack = preview.stack();
        self.environment.extend(preview.variables());
        self.preview = Some(preview);
        Ok(())
    }

    pub(super) const fn is_confined(&self) -> bool {
        self.flags.source.confine.is_some()
    }

    /// Returns the record that has the stack's variables.
    pub(super) fn variables_owner(&self) -> String {
        self.preview.as_ref().map_or_else(|| self.stack.clone(), |preview| tenant_name(&preview.parent))
    }

    /// Loads the project with the stack's variables, or without any as Compose would.
    pub(super) fn load(&self, variables: Option<&Variables>, prefers_local: bool) -> Outcome<LoadedProject> {
        let stored = variables.map(|variables| Stored {
            variables: variables.clone(),
            prefers_local,
            is_tracked: self.tracked_files(),
        });
        let loaded = compose::load(&self.sources(stored)).map_err(shoal_stack::Error::from)?;

        let reads_files = prefers_local && !variables.is_some_and(Variables::is_only_source);
        if self.preview.is_some()
            && reads_files
            && self.flags.env_file.is_empty()
            && loaded.reads_default_env_file()
        {
            check_env_file(loaded.directory())?;
        }
        Ok(loaded)
    }

    fn tracked_files(&self) -> IsTracked {
        // A source's checkout has nothing else. A link that leaves it has to fail when it is read.
        if self.is_confined() {
            return Arc::new(|path| path.symlink_metadata().is_ok());
        }

        let tracked = Arc::clone(&self.tracked);
        Arc::new(move |path| tracked.contains(path))
    }

    /// Fails if Git could not classify a file that was loaded. A tracked one would have been ignored.
    pub(super) fn check_git(&self) -> Outcome {
        let answers = self.tracked.answers.lock().unwrap_or_else(PoisonError::into_inner);

        match answers.iter().find_map(|(path, answer)| Some((path, answer.as_ref().err()?))) {
            Some((path, cause)) => Err(CliError::Failed(format!(
                "failed to find out whether Git tracks {}: {cause}",
                path.display()
            ))),
            None => Ok(()),
        }
    }

    fn sources(&self, stored: Option<Stored>) -> Sources {
        Sources {
            files: self.flags.file.clone(),
            env_files: self.flags.env_file.iter().map(Into::into).collect(),
            environment: self.environment.clone(),
            dialect: Dialect::Compose,
            name: Some(self.stack.clone()),
            host: self.host.clone(),
            is_preview: self.preview.is_some(),
            stored,
        }
    }

    /// Returns the variables that a Git source of version 0.4 has in its own settings.
    pub(super) fn source_variables(&self) -> Outcome<BTreeMap<String, String>> {
        let Some(file) = &self.flags.source.source_variables else { return Ok(BTreeMap::new()) };
        let read = Host::Local.read_data(file).and_then(|json| Ok(serde_json::from_slice(&json)?));

        read.map_err(|error| CliError::Failed(format!("failed to read the source's variables: {error}")))
    }
}

/// Leaves out the process environment, which has the source's credential.
fn confined(root: &Path) -> io::Result<(Host, BTreeMap<String, String>)> {
    let directory = std::env::current_dir()?.to_string_lossy().into_owned();
    Ok((Host::confined(root)?, [("PWD".to_owned(), directory)].into()))
}

/// A `.env` that is kept out of Git usually has credentials, which also work from a preview.
fn check_env_file(directory: &Path) -> Outcome {
    if directory.join(".env.preview").exists()
        || git::is_tracked(directory, &directory.join(".env")).is_ok_and(|it| it)
    {
        return Ok(());
    }
    Err(CliError::Usage(
        "the preview would read .env, which may have production's credentials: store other values with \
         `shoal env import --previews FILE`, create .env.preview to replace it, or pass --env-file .env"
            .into(),
    ))
}

async fn find_preview(client: &Client, parent: String, branch: &str) -> Outcome<Preview> {
    let all = client.call(ListPreviews {}).await?;
    let Some(enabled) = all.into_iter().find(|it| it.stack == parent) else {
        return Err(CliError::Failed(format!(
            "previews of {parent} are not available: name another stack with -p, or ask an administrator to \
             run `shoal preview enable {parent} --domain DOMAIN` and to add you to the tenant {}",
            tenant_name(&parent)
        )));
    };

    // A source would treat the cluster's rejection as permanent.
    let name = preview::name(&parent, branch);
    if !preview::has_room(&enabled, &name) {
        return Err(CliError::Temporary(format!(
            "{parent} has its maximum number of previews ({}): remove one with `shoal preview rm {parent} NAME`",
            enabled.maximum
        )));
    }
    Ok(Preview {
        parent,
        name,
        domain: enabled.domain,
        parent_routes: enabled.routes,
        parent_middlewares: enabled.middlewares,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn confined_deployment_has_no_variables_of_the_process() {
        let dir = tempfile::tempdir().unwrap();

        let (_, environment) = confined(dir.path()).unwrap();
        assert_eq!(Vec::from_iter(environment.into_keys()), ["PWD"]);
    }

    #[test]
    fn untracked_env_file_needs_a_replacement() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(".env"), "A=1").unwrap();
        assert!(check_env_file(dir.path()).is_err());

        std::fs::write(dir.path().join(".env.preview"), "").unwrap();
        assert!(check_env_file(dir.path()).is_ok());
    }
}
