//! Docker contexts, both in Docker's store and in the archive format of `docker context import`.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::path::{Path, PathBuf};

use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tempfile::NamedTempFile;

use super::tls::{FILE_BYTES_MAX, Pem, TlsFiles, read_limited};
use crate::error::{CliError, Outcome};
use crate::host::Host;
use crate::output::{hex, items, text};
use crate::platform::file_owner;

pub(crate) const EXTENSION: &str = ".dockercontext";
const METADATA_FILE: &str = "meta.json";
const TLS_DIRECTORY: &str = "tls/docker";
/// Metadata field with the addresses of all managers. Docker preserves fields that it does not know.
const MANAGERS_FIELD: &str = "ShoalManagers";
/// Metadata field with the last [`Observation`].
const OBSERVATION_FIELD: &str = "ShoalObservation";
/// The place in Docker's configuration directory for the updated metadata of archives. An archive
/// itself never changes, because it has the only copy of a user's key.
const ARCHIVE_UPDATES_DIRECTORY: &str = "shoal/contexts";

pub(crate) struct DockerContext {
    /// Addresses in the syntax of `DOCKER_HOST`. Docker uses only the first one.
    pub(crate) hosts: Vec<String>,
    pub(crate) tls: TlsFiles,
}

impl DockerContext {
    /// Loads an exported context if `name` looks like a path, and otherwise a context from the store
    /// in Docker's configuration directory.
    pub(crate) fn load(name: &str, config_dir: Option<&Path>) -> Outcome<Self> {
        Self::open(name, config_dir).map(|(context, _)| context)
    }

    /// Like [`Self::load`], but also returns the file to update, if the context follows the managers.
    pub(super) fn open(name: &str, config_dir: Option<&Path>) -> Outcome<(Self, Option<ContextFile>)> {
        if name.contains(std::path::is_separator) || name.ends_with(EXTENSION) {
            let archive = read_limited(name.as_ref()).map_err(|error| unusable(name, error))?;
            return Self::from_archive(name, &archive, config_dir);
        }
        let not_found = || {
            CliError::Usage(format!(
                "invalid context {name:?}: expected a name that `docker context ls` lists, or the path \
                 of a {EXTENSION} file"
            ))
        };
        let store = config_dir.ok_or_else(not_found)?.join("contexts");
        let id = store_id(name);
        let path = store.join("meta").join(&id).join(METADATA_FILE);
        let metadata = match read_metadata(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Err(not_found()),
            metadata => metadata.map_err(|error| unusable(name, error))?,
        };
        let tls = TlsFiles::in_directory(&store.join("tls").join(id).join("docker"))?;
        let context = Self { hosts: hosts(name, &metadata)?, tls };
        Ok((context, follows_managers(&metadata).then_some(ContextFile { path, initial: None })))
    }

    fn from_archive(
        name: &str,
        archive: &[u8],
        config_dir: Option<&Path>,
    ) -> Outcome<(Self, Option<ContextFile>)> {
        let invalid =
            || unusable(name, "expected a file from `shoal user create` or `docker context export`");
        let mut files = unpack(archive).map_err(|_| invalid())?;
        let metadata = files.remove(Path::new(METADATA_FILE)).ok_or_else(invalid)?;
        let tls = TlsFiles::collect(|file| {
            let data = files.remove(&Path::new(TLS_DIRECTORY).join(file));
            Ok(data.map(|data| Pem { origin: format!("{file} in {name}"), data }))
        })?;

        let metadata: Value = serde_json::from_slice(&metadata).map_err(|error| unusable(name, error))?;
        let file = config_dir.filter(|_| follows_managers(&metadata)).map(|dir| ContextFile {
            path: dir.join(ARCHIVE_UPDATES_DIRECTORY).join(hex(digest(&SHA256, archive).as_ref())),
            initial: Some(metadata.clone()),
        });
        let metadata = file.as_ref().and_then(ContextFile::read).unwrap_or(metadata);
        Ok((Self { hosts: hosts(name, &metadata)?, tls }, file))
    }

    fn metadata(&self, name: &str, description: &str) -> Value {
        json!({
            "Name": name,
            "Metadata": {"Description": description, MANAGERS_FIELD: self.hosts},
            "Endpoints": {"docker": {"Host": self.hosts.first(), "SkipTLSVerify": false}},
        })
    }

    /// Creates or replaces a context in Docker's store. Does not write TLS files.
    pub(crate) fn store(&self, name: &str, description: &str, config_dir: &Path) -> io::Result<()> {
        let dir = config_dir.join("contexts/meta").join(store_id(name));
        write_metadata(&dir.join(METADATA_FILE), &self.metadata(name, description))
    }

    /// Returns a tar archive that `docker context import` accepts. `managers` are the hosts that come
    /// from the cluster rather than from the user.
    pub(crate) fn to_archive(
        &self,
        name: &str,
        description: &str,
        managers: Vec<String>,
    ) -> io::Result<Vec<u8>> {
        let observation = Observation { managers: Some(managers), ..Observation::default() };
        let mut metadata = self.metadata(name, description);
        metadata["Metadata"][OBSERVATION_FIELD] = json!(observation);

        let mut archive = tar::Builder::new(Vec::new());
        let mut append = |path: &str, data: &[u8]| {
            let mut header = tar::Header::new_ustar();
            header.set_size(data.len() as u64);
            header.set_mode(0o600);
            archive.append_data(&mut header, path, data)
        };
        append(METADATA_FILE, metadata.to_string().as_bytes())?;
        for (file, pem) in TlsFiles::NAMES.into_iter().zip([&self.tls.ca, &self.tls.cert, &self.tls.key]) {
            if let Some(pem) = pem {
                append(&format!("{TLS_DIRECTORY}/{file}"), &pem.data)?;
            }
        }
        archive.into_inner()
    }
}

/// What a client last learned about its cluster.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Observation {
    /// The addresses of the managers.
    pub(super) managers: Option<Vec<String>>,
    /// The cluster's ID.
    pub(super) cluster: Option<String>,
    /// In seconds since the Unix epoch.
    pub(super) checked_at: u64,
}

impl Observation {
    /// Returns the `known` hosts that are listed because they were managers. The first one is in use.
    pub(super) fn managers(&self, known: &[Host]) -> Vec<Host> {
        match &self.managers {
            Some(managers) => {
                known.iter().filter(|host| managers.contains(&host.to_string())).cloned().collect()
            }
            // `cluster create` lists only managers, but the first may have another address in its label.
            None => known.iter().skip(1).filter(|host| matches!(host, Host::Ssh(_))).cloned().collect(),
        }
    }
}

/// The metadata of a context that follows the managers.
pub(super) struct ContextFile {
    path: PathBuf,
    /// The metadata in an archive, which applies while there is no valid file.
    initial: Option<Value>,
}

impl ContextFile {
    fn read(&self) -> Option<Value> {
        read_metadata(&self.path).ok().filter(follows_managers).or_else(|| self.initial.clone())
    }

    pub(super) fn observation(&self) -> Observation {
        let metadata = self.read().unwrap_or_default();
        Observation::deserialize(&metadata["Metadata"][OBSERVATION_FIELD]).unwrap_or_default()
    }

    /// Returns whether this user owns the file and can replace it. Under sudo, an update would take it
    /// from its owner.
    pub(super) fn is_writable(&self) -> bool {
        let existing = self.path.ancestors().find_map(|path| path.metadata().ok());
        let dir = self.path.ancestors().find(|path| path.is_dir());
        let created = dir.and_then(|dir| tempfile::tempfile_in(dir).ok()?.metadata().ok());
        let (Some(existing), Some(created)) = (existing, created) else { return false };

        let [owner, user] = [&existing, &created].map(|status| file_owner(status).map(|(user, _)| user));
        owner == user && !existing.permissions().readonly()
    }

    /// Replaces the hosts `before` with `hosts`. Does nothing if the context has meanwhile been removed
    /// or pointed at other hosts.
    pub(super) fn update(
        &self,
        before: &[Host],
        hosts: &[Host],
        observation: &Observation,
    ) -> io::Result<()> {
        let Some(mut metadata) = self.read() else { return Ok(()) };
        let is_same = before.iter().any(|host| listed(&metadata).contains(&host.to_string().as_str()));
        if !is_same || !self.is_writable() {
            return Ok(());
        }

        let hosts: Vec<String> = hosts.iter().map(Host::to_string).collect();
        metadata["Endpoints"]["docker"]["Host"] = json!(hosts.first());
        metadata["Metadata"][MANAGERS_FIELD] = json!(hosts);
        metadata["Metadata"][OBSERVATION_FIELD] = json!(observation);
        write_metadata(&self.path, &metadata)
    }
}

fn read_metadata(path: &Path) -> io::Result<Value> {
    Ok(serde_json::from_slice(&read_limited(path)?)?)
}

/// Replaces the file atomically, because other commands may be reading it.
fn write_metadata(path: &Path, metadata: &Value) -> io::Result<()> {
    let data = metadata.to_string();
    if data.len() as u64 > FILE_BYTES_MAX {
        return Err(ErrorKind::FileTooLarge.into());
    }

    let dir = path.parent().unwrap_or(path);
    std::fs::create_dir_all(dir)?;
    let mut file = NamedTempFile::new_in(dir)?;
    if let Ok(existing) = path.metadata() {
        file.as_file().set_permissions(existing.permissions())?;
    }

    file.write_all(data.as_bytes())?;
    file.as_file().sync_all()?;
    file.persist(path)?;
    Ok(())
}

/// Returns the name of a context's directories in Docker's store.
fn store_id(name: &str) -> String {
    hex(digest(&SHA256, name.as_bytes()).as_ref())
}

fn unpack(archive: &[u8]) -> io::Result<BTreeMap<PathBuf, Vec<u8>>> {
    let (mut files, mut remaining) = (BTreeMap::new(), FILE_BYTES_MAX);
    // `docker context export` omits the padding of the last file and the end marker.
    let padded = archive.chain(io::repeat(0).take(1024));
    for entry in tar::Archive::new(padded).entries()? {
        let (entry, mut data) = (entry?, Vec::new());
        let path = entry.path()?.into_owned();
        // Sparse entries can be much larger than the archive.
        remaining -= entry.take(remaining).read_to_end(&mut data)? as u64;
        files.insert(path, data);
    }
    Ok(files)
}

fn hosts(name: &str, metadata: &Value) -> Outcome<Vec<String>> {
    let host = text(metadata, "/Endpoints/docker/Host");
    if host.is_empty() {
        return Err(unusable(name, "it has no Docker endpoint"));
    }

    let managers = if follows_managers(metadata) { listed(metadata) } else { Vec::new() };
    let others = managers.into_iter().filter(|manager| *manager != host);
    Ok([host].into_iter().chain(others).map(str::to_owned).collect())
}

fn listed(metadata: &Value) -> Vec<&str> {
    items(&metadata["Metadata"][MANAGERS_FIELD]).iter().filter_map(Value::as_str).collect()
}

/// Returns whether the context stands for a cluster. A host from `docker context create` or `docker
/// context update` is not listed, and may be meant as one node or belong to another cluster.
fn follows_managers(metadata: &Value) -> bool {
    metadata["Endpoints"]["docker"]["Host"].as_str().is_some_and(|host| listed(metadata).contains(&host))
}

fn unusable(name: &str, why: impl std::fmt::Display) -> CliError {
    CliError::Failed(format!("failed to load the context {name}: {why}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn archive() -> Vec<u8> {
        let pem = |data: &str| Some(Pem { origin: String::new(), data: data.into() });
        let tls = TlsFiles { ca: pem("ca"), cert: pem("cert"), key: pem("key") };
        let hosts = vec!["tcp://a:1".into(), "tcp://b:1".into()];
        DockerContext { hosts, tls }.to_archive("ci", "", Vec::new()).unwrap()
    }

    #[test]
    fn archive_round_trips_with_or_without_padding() {
        let archive = archive();
        let unpadded = archive.iter().rposition(|byte| *byte != 0).unwrap() + 1;
        for length in [archive.len(), unpadded] {
            let (context, _) = DockerContext::from_archive("ci", &archive[..length], None).unwrap();
            assert_eq!(context.hosts, ["tcp://a:1", "tcp://b:1"]);
            assert_eq!(context.tls.key.unwrap().data, b"key");
        }
    }

    fn move_to_c(file: &ContextFile) {
        file.update(&[Host::Tls("a:1".into())], &[Host::Tls("c:1".into())], &Observation::default()).unwrap();
    }

    #[test]
    fn archive_uses_its_update_unless_that_is_damaged() {
        let dir = tempfile::tempdir().unwrap();
        let open = || DockerContext::from_archive("ci", &archive(), Some(dir.path())).unwrap();
        let file = open().1.unwrap();

        move_to_c(&file);
        assert_eq!(open().0.hosts, ["tcp://c:1"]);

        std::fs::write(&file.path, "[]").unwrap();
        assert_eq!(open().0.hosts, ["tcp://a:1", "tcp://b:1"]);
    }

    #[test]
    fn read_only_replaced_or_removed_context_is_not_updated() {
        let dir = tempfile::tempdir().unwrap();
        let open = || DockerContext::open("ci", Some(dir.path())).unwrap();
        let store = |host: &str| {
            let context = DockerContext { hosts: vec![host.into()], tls: TlsFiles::default() };
            context.store("ci", "", dir.path()).unwrap();
        };
        store("tcp://a:1");
        let file = open().1.unwrap();

        store("tcp://other:1");
        move_to_c(&file);
        assert_eq!(open().0.hosts, ["tcp://other:1"]);

        std::fs::remove_file(&file.path).unwrap();
        move_to_c(&file);
        assert!(!file.path.exists());

        store("tcp://a:1");
        let mut permissions = file.path.metadata().unwrap().permissions();
        permissions.set_readonly(true);
        std::fs::set_permissions(&file.path, permissions).unwrap();
        move_to_c(&file);
        assert_eq!(open().0.hosts, ["tcp://a:1"]);
    }

    #[test]
    fn other_files_are_rejected_without_being_quoted() {
        for content in ["", "secret", &"secret".repeat(500)] {
            let error =
                DockerContext::from_archive("ci", content.as_bytes(), None).err().unwrap().to_string();
            assert!(error.contains("shoal user create") && !error.contains("secret"), "{error}");
        }
    }

    #[test]
    fn managers_are_used_only_if_they_include_the_host() {
        let with_host = |host: &str| {
            let metadata =
                json!({"Metadata": {MANAGERS_FIELD: ["a", "b"]}, "Endpoints": {"docker": {"Host": host}}});
            hosts("ci", &metadata).unwrap()
        };
        assert_eq!(with_host("b"), ["b", "a"]);
        assert_eq!(with_host("c"), ["c"]);
    }
}
