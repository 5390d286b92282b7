//! Finds a project's files and name when the user does not specify them.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::host::Host;
use super::variables::Variables;

/// The variable that sets the project name, and through which a file can read it.
pub(super) const NAME_VARIABLE: &str = "COMPOSE_PROJECT_NAME";

/// Default file names. The first one of a list that exists is used.
const STACK_FILES: [&str; 5] =
    ["compose.yaml", "compose.yml", "docker-compose.yaml", "docker-compose.yml", "docker-stack.yml"];
const COMPOSE_FILES: [&str; 4] = ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];
const OVERRIDE_FILES: [&str; 4] = [
    "compose.override.yml",
    "compose.override.yaml",
    "docker-compose.override.yml",
    "docker-compose.override.yaml",
];

pub(super) fn stack_files(here: &Path) -> Result<Vec<PathBuf>, String> {
    let file =
        first_existing(here, &Host::Local, &STACK_FILES).ok_or_else(|| not_found(&STACK_FILES, "-c"))?;
    Ok(vec![file])
}

/// Returns the files in `COMPOSE_FILE`, or else the nearest default file and its override.
pub(super) fn compose_files(here: &Path, host: &Host, variables: &Variables) -> Result<Vec<PathBuf>, String> {
    if let Some(files) = variables.non_empty("COMPOSE_FILE") {
        let usual = if cfg!(windows) { ";" } else { ":" };
        let separator = variables.non_empty("COMPOSE_PATH_SEPARATOR").unwrap_or(usual);
        return Ok(files.split(separator).map(|file| here.join(file)).collect());
    }

    let files_in = |dir: &Path| {
        let mut files = vec![first_existing(dir, host, &COMPOSE_FILES)?];
        files.extend(first_existing(dir, host, &OVERRIDE_FILES));
        Some(files)
    };

    // If a commit deletes the file, a source must not deploy another project in its place.
    let levels = if matches!(host, Host::Confined(_)) { 1 } else { usize::MAX };
    here.ancestors().take(levels).find_map(files_in).ok_or_else(|| not_found(&COMPOSE_FILES, "-f"))
}

/// Returns the variable files that the environment selects instead of `.env`.
pub(super) fn selected_env_files(variables: &Variables) -> Option<Vec<PathBuf>> {
    match variables.non_empty("COMPOSE_ENV_FILES") {
        Some(files) => Some(files.split(',').map(PathBuf::from).collect()),
        None => matches!(variables.get("COMPOSE_DISABLE_ENV_FILE"), Some("1" | "true")).then(Vec::new),
    }
}

pub(super) fn active_profiles(requested: &BTreeSet<String>, variables: &Variables) -> BTreeSet<String> {
    match variables.get("COMPOSE_PROFILES") {
        Some(names) if requested.is_empty() => names.split(',').map(|name| name.trim().to_owned()).collect(),
        _ => requested.clone(),
    }
}

/// Returns a directory's `.env`. Python projects often have a directory of that name.
pub(super) fn default_env_file(dir: &Path, host: &Host, is_preview: bool) -> Option<PathBuf> {
    let names = is_preview.then_some(".env.preview").into_iter().chain([".env"]);
    names.map(|name| dir.join(name)).find(|path| host.has_file(path))
}

/// Returns the file to read for variables or a secret. A preview prefers `FILE.preview`, because no
/// tenant can keep it from using production's credentials outside the cluster.
pub(super) fn credentials_file(path: &Path, host: &Host, variables: &mut Variables) -> PathBuf {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    if !variables.is_preview || name.contains("preview") {
        return path.to_owned();
    }

    let own = path.with_file_name(format!("{name}.preview"));
    // A forbidden link must fail, instead of selecting production's file.
    if host.inspect(&own).is_some() || host.check(&own).is_err() {
        return own;
    }

    if host.inspect(path).is_some() && !variables.ledger.ignores_files() {
        variables.warnings.insert(format!(
            "the preview reads {name}: if that has production's credentials, create {name}.preview beside it"
        ));
    }
    path.to_owned()
}

/// Removes the characters that Compose does not allow in a project name.
pub(super) fn normalize_name(name: &str) -> Option<String> {
    let mut name = name.to_ascii_lowercase();
    name.retain(|it| it.is_ascii_alphanumeric() || matches!(it, '_' | '-'));
    Some(name.trim_start_matches(['_', '-']).to_owned()).filter(|name| !name.is_empty())
}

fn first_existing(dir: &Path, host: &Host, names: &[&str]) -> Option<PathBuf> {
    names.iter().map(|name| dir.join(name)).find(|path| host.has_file(path))
}

fn not_found(names: &[&str], flag: &str) -> String {
    format!("no Compose file found (looked for {}): specify one with {flag}", names.join(", "))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::compose::Dialect;
    use crate::compose::testing::directory;

    #[test]
    fn confined_search_ignores_parent_directories() {
        let dir = directory(&[("compose.yaml", ""), ("shop/README", "")]);
        let (confined, shop) = (Host::confined(dir.path()).unwrap(), dir.path().join("shop"));
        let variables = Variables::new(BTreeMap::new(), Dialect::Compose);

        compose_files(&shop, &Host::Local, &variables).unwrap();
        compose_files(dir.path(), &confined, &variables).unwrap();
        assert!(compose_files(&shop, &confined, &variables).unwrap_err().contains("no Compose file"));
    }
}
