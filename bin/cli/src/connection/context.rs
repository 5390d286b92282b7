//! Docker contexts, both in Docker's store and in the archive format of `docker context import`.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read as _};
use std::path::{Path, PathBuf};

use ring::digest::{SHA256, digest};
use serde_json::{Value, json};

use super::tls::{FILE_BYTES_MAX, Pem, TlsFiles, read_limited};
use crate::error::{CliError, Outcome};
use crate::output::{hex, items, text};

pub(crate) const EXTENSION: &str = ".dockercontext";
const METADATA_FILE: &str = "meta.json";
const TLS_DIRECTORY: &str = "tls/docker";
/// Metadata field with the addresses of all managers. Docker preserves fields that it does not know.
const MANAGERS_FIELD: &str = "ShoalManagers";

pub(crate) struct DockerContext {
    /// Addresses in the syntax of `DOCKER_HOST`. Docker uses only the first one.
    pub(crate) hosts: Vec<String>,
    pub(crate) tls: TlsFiles,
}

impl DockerContext {
    /// Loads an exported context if `name` looks like a path, and otherwise a context from the store
    /// in Docker's configuration directory.
    pub(crate) fn load(name: &str, config_dir: Option<&Path>) -> Outcome<Self> {
        if name.contains(std::path::is_separator) || name.ends_with(EXTENSION) {
            return Self::from_archive(name, &read_limited(name.as_ref()).map_err(|e| unusable(name, e))?);
        }
        let not_found = || {
            CliError::Usage(format!(
                "invalid context {name:?}: expected a name that `docker context ls` lists, or the path \
                 of a {EXTENSION} file"
            ))
        };
        let store = config_dir.ok_or_else(not_found)?.join("contexts");
        let id = store_id(name);
        let metadata = match read_limited(&store.join("meta").join(&id).join(METADATA_FILE)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Err(not_found()),
            metadata => metadata.map_err(|error| unusable(name, error))?,
        };
        let tls = TlsFiles::in_directory(&store.join("tls").join(id).join("docker"))?;
        Ok(Self { hosts: hosts(name, &metadata)?, tls })
    }

    fn from_archive(name: &str, archive: &[u8]) -> Outcome<Self> {
        let invalid =
            || unusable(name, "expected a file from `shoal user create` or `docker context export`");
        let mut files = unpack(archive).map_err(|_| invalid())?;
        let metadata = files.remove(Path::new(METADATA_FILE)).ok_or_else(invalid)?;
        let tls = TlsFiles::collect(|file| {
            let data = files.remove(&Path::new(TLS_DIRECTORY).join(file));
            Ok(data.map(|data| Pem { origin: format!("{file} in {name}"), data }))
        })?;
        Ok(Self { hosts: hosts(name, &metadata)?, tls })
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
        std::fs::create_dir_all(&dir)?;
        std::fs::write(dir.join(METADATA_FILE), self.metadata(name, description).to_string())
    }

    /// Returns a tar archive that `docker context import` accepts.
    pub(crate) fn to_archive(&self, name: &str, description: &str) -> io::Result<Vec<u8>> {
        let metadata = self.metadata(name, description);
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

fn hosts(name: &str, metadata: &[u8]) -> Outcome<Vec<String>> {
    let metadata: Value = serde_json::from_slice(metadata).map_err(|error| unusable(name, error))?;
    let host = text(&metadata, "/Endpoints/docker/Host");
    if host.is_empty() {
        return Err(unusable(name, "it has no Docker endpoint"));
    }
    let managers = items(&metadata["Metadata"][MANAGERS_FIELD]).iter().filter_map(Value::as_str);
    // After `docker context update`, an unlisted host may belong to another cluster.
    let is_listed = managers.clone().any(|manager| manager == host);
    let others = managers.filter(|manager| is_listed && *manager != host);
    Ok([host].into_iter().chain(others).map(str::to_owned).collect())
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
        DockerContext { hosts, tls }.to_archive("ci", "").unwrap()
    }

    #[test]
    fn archive_round_trips_with_or_without_padding() {
        let archive = archive();
        let unpadded = archive.iter().rposition(|byte| *byte != 0).unwrap() + 1;
        for length in [archive.len(), unpadded] {
            let context = DockerContext::from_archive("ci", &archive[..length]).unwrap();
            assert_eq!(context.hosts, ["tcp://a:1", "tcp://b:1"]);
            assert_eq!(context.tls.key.unwrap().data, b"key");
        }
    }

    #[test]
    fn other_files_are_rejected_without_being_quoted() {
        for content in ["", "secret", &"secret".repeat(500)] {
            let error = DockerContext::from_archive("ci", content.as_bytes()).err().unwrap().to_string();
            assert!(error.contains("shoal user create") && !error.contains("secret"), "{error}");
        }
    }

    #[test]
    fn managers_are_used_only_if_they_include_the_host() {
        let with_host = |host: &str| {
            let metadata =
                json!({"Metadata": {MANAGERS_FIELD: ["a", "b"]}, "Endpoints": {"docker": {"Host": host}}});
            hosts("ci", metadata.to_string().as_bytes()).unwrap()
        };
        assert_eq!(with_host("b"), ["b", "a"]);
        assert_eq!(with_host("c"), ["c"]);
    }
}
