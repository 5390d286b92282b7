//! Reads files as Traefik's container sees them.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use hyper::Method;
use shoal_stack::traefik::{Contents, Origin, Traefik, is_configuration};

use crate::client::{Client, encode};
use crate::host::Host;
use crate::output::text;

const FILE_BYTES_MAX: u64 = 16 << 20;
/// Maximum depth of directories, which also ends a cycle of links.
const DEPTH_MAX: usize = 8;

/// Texts by their paths in the container.
type Texts = BTreeMap<String, String>;

pub(super) struct Files<'a> {
    pub(super) client: &'a Client,
    pub(super) traefik: Traefik<'a>,
    /// The container of a running task.
    pub(super) container: Option<&'a str>,
    /// Paths in the container, each with the local copy that the user supplies.
    pub(super) copies: &'a [(String, String)],
}

/// Returns the rest of `path` if it is `base` or below it.
fn below<'a>(path: &'a str, base: &str) -> Option<&'a str> {
    path.strip_prefix(base.trim_end_matches('/')).filter(|rest| rest.is_empty() || rest.starts_with('/'))
}

impl Files<'_> {
    /// Returns a file, or the configuration files in a directory.
    pub(super) async fn read(&self, path: &str) -> Contents {
        self.try_read(path).await.map_err(|error| error.to_string())
    }

    async fn try_read(&self, path: &str) -> io::Result<Texts> {
        let mut sources = self.traefik.mounts();
        sources
            .extend(self.copies.iter().map(|(target, copy)| (self.traefik.path(target), Origin::Bind(copy))));

        let outer = sources.iter().rfind(|(target, _)| below(path, target).is_some());
        let mut texts = match outer {
            Some((target, origin)) => self.read_source(target, *origin, path).await?,
            None => self.read_container(path).await?.unwrap_or_default(),
        };

        for (target, origin) in &sources {
            let is_file = matches!(origin, Origin::Config(_) | Origin::Secret);
            if below(target, path).is_some_and(|rest| !rest.is_empty())
                && (!is_file || is_configuration(target))
            {
                texts.extend(self.read_source(target, *origin, target).await?);
            }
        }
        texts.retain(|name, _| name == path || is_configuration(name));
        Ok(texts)
    }

    /// Reads `path` from the mount or the supplied copy at `target`.
    async fn read_source(&self, target: &str, origin: Origin<'_>, path: &str) -> io::Result<Texts> {
        let is_copy = self.copies.iter().any(|(supplied, _)| self.traefik.path(supplied) == target);
        let is_local = self.container.is_none() && matches!(self.client.host(), Host::Unix(_));

        match origin {
            Origin::Config(id) => {
                let config =
                    self.client.get(&format!("/configs/{}", encode(id))).await.map_err(io::Error::other)?;
                if self.container.is_none() || config["Spec"]["Templating"].is_null() {
                    let data = STANDARD.decode(text(&config, "/Spec/Data")).map_err(io::Error::other)?;
                    return Ok([(target.to_owned(), read_text(&data[..])?)].into());
                }
            }
            Origin::Bind(source) if is_copy || is_local => {
                // If the source itself is missing, it is on another host.
                std::fs::metadata(source).map_err(|error| io::Error::other(format!("{source}: {error}")))?;
                let local = format!("{source}{}", below(path, target).unwrap_or_default());
                let local = Path::new(&local);
                return if local.try_exists()? { read_local(local, path, 0) } else { Ok(Texts::new()) };
            }
            Origin::Bind(_) | Origin::Secret | Origin::Volume => {}
        }

        match self.read_container(path).await? {
            Some(texts) if origin == Origin::Secret && texts.values().all(String::is_empty) => {
                Err(io::Error::other(format!("{target} is a secret")))
            }
            Some(texts) => Ok(texts),
            None => Err(io::Error::other(format!("no running task has mounted {target}"))),
        }
    }

    /// Returns `None` if no task runs.
    async fn read_container(&self, path: &str) -> io::Result<Option<Texts>> {
        let Some(container) = self.container.map(|id| format!("/containers/{}", encode(id))) else {
            return Ok(None);
        };
        let request = format!("{container}/archive?path={}", encode(path));

        match self.client.send(Method::GET, &request, &[], Bytes::new()).await {
            Ok(response) => unpack(&response.body[..], path).map(Some),
            Err(error) if error.is_not_found() => {
                // The status is the same if the container is gone.
                self.client.get(&format!("{container}/json")).await.map_err(io::Error::other)?;
                Ok(Some(Texts::new()))
            }
            Err(error) => Err(io::Error::other(error)),
        }
    }
}

fn read_text(reader: impl Read) -> io::Result<String> {
    let text = io::read_to_string(reader.take(FILE_BYTES_MAX + 1))?;
    if text.len() as u64 > FILE_BYTES_MAX { Err(io::ErrorKind::FileTooLarge.into()) } else { Ok(text) }
}

fn read_local(local: &Path, path: &str, depth: usize) -> io::Result<Texts> {
    if local.is_file() {
        return Ok([(path.to_owned(), read_text(std::fs::File::open(local)?)?)].into());
    }
    if depth > DEPTH_MAX {
        return Err(io::Error::other("too many levels of directories"));
    }

    let mut texts = Texts::new();
    for entry in std::fs::read_dir(local)? {
        let entry = entry?;
        let name = format!("{path}/{}", entry.file_name().to_string_lossy());
        if is_configuration(&name) || entry.path().is_dir() {
            texts.extend(read_local(&entry.path(), &name, depth + 1)?);
        }
    }
    Ok(texts)
}

/// Reads the archive of `path`, whose entries start with the last part of that path.
fn unpack(bytes: &[u8], path: &str) -> io::Result<Texts> {
    let parent = path.rsplit_once('/').unwrap_or_default().0;
    let mut archive = tar::Archive::new(bytes);

    let mut texts = Texts::new();
    for entry in archive.entries()? {
        let entry = entry?;
        let name = format!("{parent}/{}", String::from_utf8_lossy(&entry.path_bytes()));
        let kind = entry.header().entry_type();
        if kind.is_dir() || name != path && !is_configuration(&name) {
            continue;
        }

        if !kind.is_file() {
            return Err(io::Error::other(format!("{name} is not a regular file")));
        }
        texts.insert(name, read_text(entry)?);
    }
    Ok(texts)
}
