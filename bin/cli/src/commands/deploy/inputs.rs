//! Selects the files and variables that a deployment may read, and the preview that it is for.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use shoal_api_types::v1::operations::ListPreviews;
use shoal_model::preview::tenant_name;
use shoal_stack::deploy::preview::{self, Preview};

use super::files;
use crate::args::DeployArgs;
use crate::client::Client;
use crate::compose::{self, Dialect, Host, LoadedProject, Sources};
use crate::error::{CliError, Outcome};

pub(super) fn load(flags: &DeployArgs, preview: Option<&Preview>) -> Outcome<LoadedProject> {
    let (host, mut environment) = match &flags.source.confine {
        None => (Host::Local, crate::project::environment()),
        Some(root) => confined(root, flags.source.variables.as_deref()).map_err(|error| {
            CliError::Failed(format!("failed to open the checkout or its variables: {error}"))
        })?,
    };
    environment.extend(preview.into_iter().flat_map(Preview::variables));

    let sources = Sources {
        files: flags.file.clone(),
        env_files: flags.env_file.iter().map(Into::into).collect(),
        environment,
        dialect: Dialect::Compose,
        name: preview.map(Preview::stack).or_else(|| flags.project.project_name.clone()),
        host,
        is_preview: preview.is_some(),
        stored: None,
    };
    let loaded = compose::load(&sources).map_err(shoal_stack::Error::from)?;

    if preview.is_some() && flags.env_file.is_empty() && loaded.reads_default_env_file() {
        check_env_file(loaded.directory())?;
    }
    Ok(loaded)
}

pub(super) fn stack_name(loaded: &LoadedProject) -> Outcome<String> {
    loaded.name().ok_or_else(|| CliError::Usage("the project has no name: pass -p NAME".into()))
}

/// Leaves out the process environment, which has the source's credential.
fn confined(root: &Path, variables: Option<&Path>) -> io::Result<(Host, BTreeMap<String, String>)> {
    let mut environment: BTreeMap<String, String> = match variables {
        Some(file) => serde_json::from_slice(&Host::Local.read_data(file)?)?,
        None => BTreeMap::new(),
    };
    environment.insert("PWD".to_owned(), std::env::current_dir()?.to_string_lossy().into_owned());

    Ok((Host::confined(root)?, environment))
}

/// A `.env` that is kept out of Git usually has credentials, which also work from a preview.
fn check_env_file(directory: &Path) -> Outcome {
    if directory.join(".env.preview").exists() || files::is_tracked(directory, ".env") {
        return Ok(());
    }
    Err(CliError::Usage(
        "the preview would read .env, which may have production's credentials: create .env.preview to \
         replace it, or pass --env-file .env"
            .into(),
    ))
}

/// Returns the preview that `--preview` names.
pub(super) async fn find_preview(client: &Client, flags: &DeployArgs) -> Outcome<Option<Preview>> {
    let Some(branch) = &flags.preview else { return Ok(None) };
    let parent = match &flags.project.project_name {
        Some(name) => name.clone(),
        None => stack_name(&load(flags, None)?)?,
    };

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
    Ok(Some(Preview {
        parent,
        name,
        domain: enabled.domain,
        parent_routes: enabled.routes,
        parent_middlewares: enabled.middlewares,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn confined_deployment_has_only_the_given_variables() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("variables");
        std::fs::write(&file, r#"{"A": "1"}"#).unwrap();

        let (_, environment) = confined(dir.path(), Some(file.as_path())).unwrap();
        assert_eq!(Vec::from_iter(environment.into_keys()), ["A", "PWD"]);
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
