//! Stores on this machine which paths the user has agreed to send.
//!
//! The stack's settings cannot hold that, because all of its deployers and the cluster can write
//! them.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use shoal_api_types::SystemInfo;
use shoal_stack::compose::Host;
use shoal_stack::deploy::paths::UsedPath;

use crate::client::Client;
use crate::connection::docker_config_dir;
use crate::draft::{Draft, PRIVATE};
use crate::output::hex;

/// The place in Docker's configuration directory, which has a file for each [`Scope`].
const DIRECTORY: &str = "shoal/consent";

/// The deployments to which an answer applies.
#[derive(Clone, Serialize)]
pub(super) struct Scope {
    /// The CA that verifies the cluster, or else its address. A cluster can claim any ID.
    pub(super) server: String,
    pub(super) cluster_id: String,
    pub(super) stack: String,
    /// The project's resolved directory.
    pub(super) directory: PathBuf,
}

/// What a path referred to when the user agreed.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
struct Target {
    resolved: PathBuf,
    is_directory: bool,
}

impl Target {
    fn of(used: &UsedPath) -> Option<Self> {
        let resolved = used.local.canonicalize().ok()?;
        Some(Self { is_directory: resolved.is_dir(), resolved })
    }
}

/// The answers in one scope. The default has none, and stores none.
#[derive(Default)]
pub(super) struct Consents {
    file: Option<PathBuf>,
    targets: BTreeMap<String, Target>,
    is_changed: bool,
}

impl Consents {
    /// Returns no answers if the scope is unknown, so that the user is asked again.
    pub(super) async fn open(client: &Client, stack: &str, directory: &Path) -> Self {
        let info = client.get_as::<SystemInfo>("/info").await;
        let (Some(config), Ok(info), Ok(directory)) = (docker_config_dir(), info, directory.canonicalize())
        else {
            return Self::default();
        };

        let ca = client.tls_files().and_then(|files| files.ca.as_ref());
        let server = ca.map_or_else(|| client.host().to_string(), |ca| hex(&ca.data));
        let scope =
            Scope { server, cluster_id: info.cluster_id().to_owned(), stack: stack.to_owned(), directory };
        Self::read(&config, &scope)
    }

    pub(super) fn read(config: &Path, scope: &Scope) -> Self {
        let Ok(key) = serde_json::to_vec(scope) else { return Self::default() };
        let file = config.join(DIRECTORY).join(hex(digest(&SHA256, &key).as_ref()));

        let targets = Host::Local.read_data(&file).ok().and_then(|json| serde_json::from_slice(&json).ok());
        Self { file: Some(file), targets: targets.unwrap_or_default(), is_changed: false }
    }

    /// Returns the paths that have an answer, and still refer to the same file or directory.
    pub(super) fn among(&self, paths: &[UsedPath]) -> BTreeSet<String> {
        let is_given = |used: &&UsedPath| {
            self.targets.get(&used.path).is_some_and(|target| Target::of(used).as_ref() == Some(target))
        };
        paths.iter().filter(is_given).map(|used| used.path.clone()).collect()
    }

    /// Replaces all answers, so that none outlasts the use of its path.
    pub(super) fn replace<'a>(&mut self, paths: impl Iterator<Item = &'a UsedPath>) {
        let targets = paths.filter_map(|used| Some((used.path.clone(), Target::of(used)?))).collect();

        self.is_changed |= targets != self.targets;
        self.targets = targets;
    }

    pub(super) fn save(&self) -> io::Result<()> {
        let Some(file) = self.file.as_ref().filter(|_| self.is_changed) else { return Ok(()) };
        std::fs::create_dir_all(file.parent().unwrap_or(file))?;

        let mut draft = Draft::create(file, PRIVATE)?;
        draft.file().write_all(&serde_json::to_vec(&self.targets)?)?;
        draft.persist()
    }
}
