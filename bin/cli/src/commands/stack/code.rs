//! Names the code of a release, and keeps an outdated checkout from undoing another release.

use std::collections::BTreeSet;
use std::path::Path;

use shoal_api_types::v1::{Release, ReleaseCode};

use crate::git::Git;
use crate::output::sanitize;

/// The variables in which CI systems provide the commit that they build.
const COMMIT_VARIABLES: [&str; 3] = ["GIT_COMMIT", "GITHUB_SHA", "CI_COMMIT_SHA"];
/// The variables in which CI systems name the person who has started a job.
const ACTOR_VARIABLES: [&str; 2] = ["GITHUB_ACTOR", "GITLAB_USER_LOGIN"];
const USER_VARIABLES: [&str; 3] = ["SUDO_USER", "USER", "USERNAME"];
/// The cluster accepts 255 bytes.
const TEXT_BYTES_MAX: usize = 200;

/// The code that a command deploys.
#[derive(Clone, Default)]
pub(crate) struct Code {
    pub(crate) commit: Option<String>,
    pub(crate) details: ReleaseCode,
}

impl Code {
    /// Describes a user's checkout. `local_files` are untracked by design.
    pub(crate) fn of_checkout(directory: &Path, local_files: &BTreeSet<String>) -> Self {
        let git = Git::in_repository(directory);
        let person = person(git.as_ref());

        let Some((git, head)) = git.as_ref().and_then(|git| Some((git, git.head()?))) else {
            let commit =
                COMMIT_VARIABLES.iter().filter_map(|name| std::env::var(name).ok()).find(|it| is_hash(it));
            return Self { commit, details: ReleaseCode { person, ..ReleaseCode::default() } };
        };

        let has_uncommitted_changes = git.has_changes(local_files).unwrap_or(true);
        let details = ReleaseCode { subject: printable(&head.subject), has_uncommitted_changes, person };
        Self { commit: Some(head.hash), details }
    }

    /// Describes the checkout of a Git source, which has only decrypted files as changes.
    pub(crate) fn of_source(directory: &Path, commit: Option<String>) -> Self {
        let details = Git::in_repository(directory).and_then(|git| git.head()).map(|head| ReleaseCode {
            subject: printable(&head.subject),
            has_uncommitted_changes: false,
            person: printable(&head.author),
        });
        Self { commit, details: details.unwrap_or_default() }
    }

    /// Describes a release that this user renders again.
    pub(crate) fn of_release(release: &Release) -> Self {
        let details = ReleaseCode { person: current_person(), ..release.code.clone().unwrap_or_default() };

        Self { commit: Some(release.commit.clone()).filter(|it| !it.is_empty()), details }
    }
}

/// Returns who runs a command that needs no checkout.
pub(crate) fn current_person() -> String {
    person(std::env::current_dir().ok().and_then(|directory| Git::in_repository(&directory)).as_ref())
}

fn person(git: Option<&Git>) -> String {
    let first_of =
        |names: &[&str]| names.iter().filter_map(|it| std::env::var(it).ok()).find(|it| !it.is_empty());
    let name = first_of(&ACTOR_VARIABLES).or_else(|| git?.user_name()).or_else(|| first_of(&USER_VARIABLES));

    printable(&name.unwrap_or_default())
}

fn printable(text: &str) -> String {
    let mut text = text.replace(char::is_control, " ");
    text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
    text
}

fn is_hash(text: &str) -> bool {
    (1..=64).contains(&text.len()) && text.bytes().all(|it| it.is_ascii_hexdigit())
}

/// Whether a checkout has the commit of the live release.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Ancestry {
    /// Also if the release has no commit.
    Included,
    Missing,
    /// Holds the reason.
    Unknown(&'static str),
}

pub(crate) fn ancestry(directory: &Path, own: &Code, live: &Release) -> Ancestry {
    if !is_hash(&live.commit) || own.commit.as_ref() == Some(&live.commit) {
        return Ancestry::Included;
    }

    match Git::in_repository(directory) {
        None => Ancestry::Unknown("this directory is not a Git checkout"),
        Some(git) if git.contains(&live.commit) => Ancestry::Included,
        Some(git) if git.head().is_none() => Ancestry::Unknown("Git finds no commit here"),
        Some(git) if git.is_shallow() => Ancestry::Unknown("this clone is shallow"),
        Some(_) => Ancestry::Missing,
    }
}

/// Returns a release's commit with its subject, such as `1f3a9c20 "Fix the login"`.
pub(crate) fn describe_commit(release: &Release) -> String {
    let code = release.code.clone().unwrap_or_default();
    let subject = if code.subject.is_empty() { String::new() } else { format!(" {:?}", code.subject) };

    sanitize(&format!("{:.8}{subject}", release.commit))
}
