//! Reads a repository with the `git` program.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use shoal_model::Quoted;
use tokio::process::Command;

use super::failure::Failure;
use super::plan::Heads;
use crate::commands::source::config::Config;
use crate::{platform, process};

const LIST_TIMEOUT: Duration = Duration::from_secs(30);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(240);
const HEADS_BYTES_MAX: u64 = 1 << 20;
/// The listing of about 100,000 files.
const TREE_BYTES_MAX: u64 = 16 << 20;
const CHECKOUT_BYTES_MAX: u64 = 2 << 30;
const BRANCHES_MAX: usize = 100;
const BRANCH_BYTES_MAX: usize = 255;
const BRANCH_PREFIX: &str = "refs/heads/";

/// Git cannot limit a download, so the shell limits each file to 1 GiB, in blocks of 512 bytes.
const LIMITED_GIT: &str = r#"umask 022 && ulimit -c 0 && ulimit -f 2097152 && exec git "$@""#;
const SETTINGS: [&str; 6] = [
    "core.hooksPath=/dev/null",
    "maintenance.auto=false",
    // Keeps the download in one file, to which the limit applies.
    "fetch.unpackLimit=1",
    "fetch.recurseSubmodules=no",
    "http.lowSpeedLimit=1",
    "http.lowSpeedTime=60",
];
/// `printf` is built into the shell, so the token is never the argument of a process.
const CREDENTIAL_HELPER: &str =
    r#"!f() { printf 'username=%s\npassword=%s\n' "$SOURCE_USER" "$SOURCE_TOKEN"; }; f"#;
const SSH: &str = "ssh -F /dev/null -o BatchMode=yes -o ConnectTimeout=20 -o ServerAliveInterval=20 \
    -o StrictHostKeyChecking=yes -o UpdateHostKeys=no -o GlobalKnownHostsFile=/dev/null \
    -o UserKnownHostsFile=\"$SOURCE_KEYS/known_hosts\" -o IdentitiesOnly=yes -i \"$SOURCE_KEYS/ssh_key\"";

pub(super) struct Repository<'a> {
    config: &'a Config,
    keys: PathBuf,
}

impl<'a> Repository<'a> {
    /// Writes the files that Git needs for authentication to the directory `keys`.
    pub(super) fn new(config: &'a Config, keys: &Path) -> io::Result<Self> {
        let files = [
            ("ssh_key", &config.ssh_key),
            ("known_hosts", &config.known_hosts),
            ("ca.pem", &config.ca_certificate),
        ];
        for (name, content) in files {
            if let Some(content) = content {
                // ssh rejects a key with carriage returns or without a final newline.
                let mut file = platform::create_private(&keys.join(name))?;
                writeln!(file, "{}", content.trim().replace('\r', ""))?;
            }
        }

        Ok(Self { config, keys: keys.to_owned() })
    }

    /// Lists the branches that the source follows.
    pub(super) async fn heads(&self) -> Result<Heads, Failure> {
        let Config { url, branch, is_previews, .. } = self.config;
        let failed = |cause: String| Failure::Temporary(format!("failed to poll {url}: {cause}"));

        let mut git = self.git(&self.keys);
        git.args(["ls-remote", "--heads", "--"]).arg(url).arg(format!("{BRANCH_PREFIX}{branch}"));
        let listing = process::run(&mut git, &[], HEADS_BYTES_MAX, LIST_TIMEOUT).await.map_err(failed)?;
        let mut heads: Heads = String::from_utf8_lossy(&listing).lines().filter_map(parse_head).collect();
        heads.retain(|name, _| *is_previews || name == branch);

        if heads.is_empty() && !is_previews {
            let other = self.default_branch().await.filter(|it| it != branch);
            let hint = other.map(|it| format!("; for its default branch, use --branch {}", Quoted(&it)));
            return Err(failed(format!("it has no branch {}{}", Quoted(branch), hint.unwrap_or_default())));
        }
        if heads.len() > BRANCHES_MAX {
            return Err(failed(format!("more than {BRANCHES_MAX} branches match: delete some of them")));
        }
        Ok(heads)
    }

    async fn default_branch(&self) -> Option<String> {
        let mut git = self.git(&self.keys);
        git.args(["ls-remote", "--symref", "--"]).arg(&self.config.url).arg("HEAD");
        let listing = process::run(&mut git, &[], HEADS_BYTES_MAX, LIST_TIMEOUT).await.ok()?;

        let listing = String::from_utf8_lossy(&listing);
        let (name, _) = listing.strip_prefix("ref: refs/heads/")?.split_once('\t')?;
        Some(name.to_owned())
    }

    /// Fetches one commit without its history into the empty directory `root`.
    pub(super) async fn check_out(&self, commit: &str, root: &Path) -> Result<(), Failure> {
        let failed = |cause: String| Failure::Temporary(format!("failed to fetch commit {commit}: {cause}"));
        let format = if commit.len() == 64 { "--object-format=sha256" } else { "--object-format=sha1" };
        let url = self.config.url.as_str();

        self.run(root, &["init", "--quiet", "--template=", format]).await.map_err(failed)?;
        self.run(root, &["fetch", "--quiet", "--depth=1", "--no-tags", "--", url, commit])
            .await
            .map_err(failed)?;

        let tree = self.run(root, &["ls-tree", "-r", "-t", "--long", commit]).await;
        let tree = tree.map_err(|cause| Failure::Broken(format!("failed to list the files: {cause}")))?;
        check_tree(&String::from_utf8_lossy(&tree))?;

        self.run(root, &["checkout", "--quiet", "--detach", commit]).await.map_err(failed)?;
        Ok(())
    }

    async fn run(&self, root: &Path, arguments: &[&str]) -> Result<Vec<u8>, String> {
        process::run(self.git(root).args(arguments), &[], TREE_BYTES_MAX, COMMAND_TIMEOUT).await
    }

    pub(super) fn git(&self, directory: &Path) -> Command {
        let mut git = Command::new("sh");
        git.args(["-c", LIMITED_GIT, "git"]).current_dir(directory);
        git.args(SETTINGS.into_iter().flat_map(|setting| ["-c", setting]));
        git.env("GIT_CONFIG_NOSYSTEM", "1")
            .env("GIT_CONFIG_GLOBAL", "/dev/null")
            .env("GIT_TERMINAL_PROMPT", "0");
        git.env("GIT_SSH_COMMAND", SSH).env("SOURCE_KEYS", &self.keys);

        if self.config.ca_certificate.is_some() {
            git.env("GIT_SSL_CAINFO", self.keys.join("ca.pem"));
        }
        if let Some(token) = &self.config.token {
            // The target of a redirect to another server does not get the token.
            let origin = Vec::from_iter(self.config.url.split('/').take(3)).join("/");
            git.arg("-c").arg(format!("credential.{origin}.helper={CREDENTIAL_HELPER}"));
            git.env("SOURCE_USER", self.config.username.as_deref().unwrap_or("x-access-token"));
            git.env("SOURCE_TOKEN", token.trim());
        }
        git
    }
}

fn parse_head(line: &str) -> Option<(String, String)> {
    let (commit, reference) = line.split_once('\t')?;
    let branch = reference.strip_prefix(BRANCH_PREFIX)?;

    let is_hash = matches!(commit.len(), 40 | 64) && commit.bytes().all(|it| it.is_ascii_hexdigit());
    // Git matches a pattern against the end of a name, so it also lists `x/refs/heads/main`.
    let is_match = !branch.contains(BRANCH_PREFIX);
    (is_hash && is_match && branch.len() <= BRANCH_BYTES_MAX).then(|| (branch.to_owned(), commit.to_owned()))
}

/// Checks the output of `git ls-tree --long`. A small download can expand to any size.
fn check_tree(listing: &str) -> Result<(), Failure> {
    let mut bytes = 0_u64;
    for (details, _) in listing.lines().filter_map(|line| line.split_once('\t')) {
        let size = details.rsplit(' ').next().and_then(|size| size.parse::<u64>().ok());
        bytes = bytes.saturating_add(size.unwrap_or(0));
    }

    if bytes > CHECKOUT_BYTES_MAX {
        return Err(Failure::Broken(format!(
            "the files exceed {} GiB: deploy from CI",
            CHECKOUT_BYTES_MAX >> 30
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oversized_tree_is_rejected() {
        let file = "100644 blob 0a1b 1073741824\tlarge\n";

        assert_eq!(check_tree(&file.repeat(2)), Ok(()));
        assert!(matches!(check_tree(&file.repeat(3)), Err(Failure::Broken(_))));
    }
}
