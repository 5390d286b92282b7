//! Translates user and group IDs between containers and the host of an engine with `userns-remap`.

use std::io;
use std::ops::Range;
use std::time::Duration;

use bollard::Docker;
use bollard::models::SystemInfo;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::call::{Failure, INSPECT_TIMEOUT, within};

/// Size of the range that is assumed if this process cannot see the engine's subordinate IDs.
const RANGE_SIZE_DEFAULT: u32 = 65_536;
/// How long a map is reused. Tasks that start together share one request, but an engine that has
/// restarted with other settings is asked again.
const CACHE_LIFETIME: Duration = Duration::from_secs(1);

/// The ranges of host IDs to which the container IDs from 0 upwards are mapped. Empty if both are
/// the same.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Ids(Vec<Range<u32>>);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct IdMap {
    pub(crate) users: Ids,
    pub(crate) groups: Ids,
}

impl Ids {
    /// Finds the ranges of the user whose first ID is `root` in the content of `/etc/subuid` or
    /// `/etc/subgid`.
    pub(crate) fn parse(file: &str, root: u32) -> Self {
        let entries: Vec<_> = file.lines().filter_map(parse_entry).collect();
        let owner = entries.iter().find(|(_, range)| range.start == root).map(|(name, _)| *name);
        let owned = entries.into_iter().filter(|(name, _)| Some(*name) == owner);
        let mut ranges: Vec<_> = owned.map(|(_, range)| range).collect();
        match ranges.first() {
            None => ranges.push(root..root.saturating_add(RANGE_SIZE_DEFAULT)),
            // Older engines sort the ranges.
            Some(first) if first.start != root => ranges.sort_by_key(|range| range.start),
            Some(_) => {}
        }
        Self(ranges)
    }

    pub(crate) fn to_host(&self, id: u32) -> io::Result<u32> {
        let mut offset = id;
        for range in &self.0 {
            match offset.checked_sub(range.end - range.start) {
                Some(rest) => offset = rest,
                None => return Ok(range.start + offset),
            }
        }
        self.unmapped(id, "add subordinate IDs for the engine, or use a lower ID")
    }

    pub(crate) fn to_container(&self, id: u32) -> io::Result<u32> {
        let mut first = 0_u32;
        for range in &self.0 {
            if range.contains(&id) {
                return Ok(first.saturating_add(id - range.start));
            }
            first = first.saturating_add(range.end - range.start);
        }
        self.unmapped(id, "change the owner to one of the engine's subordinate IDs")
    }

    fn unmapped(&self, id: u32, remedy: &str) -> io::Result<u32> {
        if self.0.is_empty() {
            return Ok(id);
        }
        let message =
            format!("user or group {id} is outside the range of the engine's userns-remap: {remedy}");
        Err(io::Error::new(io::ErrorKind::InvalidData, message))
    }
}

/// Parses a line of the form `NAME:START:COUNT`.
fn parse_entry(line: &str) -> Option<(&str, Range<u32>)> {
    let (name, range) = line.trim().split_once(':').filter(|(name, _)| !name.starts_with('#'))?;
    let (start, count) = range.split_once(':')?;
    let start: u32 = start.parse().ok()?;
    Some((name, start..start.saturating_add(count.parse().ok()?)))
}

impl IdMap {
    pub(crate) async fn of_engine(docker: &Docker) -> Result<Self, Failure> {
        let info = within(INSPECT_TIMEOUT, docker.info()).await?;
        let ids = |path: &str, root| Ids::parse(&std::fs::read_to_string(path).unwrap_or_default(), root);
        Ok(remapped_root(&info).map_or_else(Self::default, |(uid, gid)| Self {
            users: ids("/etc/subuid", uid),
            groups: ids("/etc/subgid", gid),
        }))
    }
}

/// Returns the host's user and group ID of a container's root. The API has them only in the name
/// of the engine's data directory, such as `/var/lib/docker/231072.231072`.
fn remapped_root(info: &SystemInfo) -> Option<(u32, u32)> {
    info.security_options.iter().flatten().find(|option| *option == "name=userns")?;
    let (uid, gid) = info.docker_root_dir.as_deref()?.rsplit('/').next()?.split_once('.')?;
    Some((uid.parse().ok()?, gid.parse().ok()?))
}

/// Keeps the engine's map briefly, because the engine runs several programs to answer `/info`.
#[derive(Default)]
pub(crate) struct IdMapCache(Mutex<Option<(Instant, IdMap)>>);

impl IdMapCache {
    pub(crate) async fn get(&self, docker: &Docker) -> Result<IdMap, Failure> {
        let mut cached = self.0.lock().await;
        if let Some((_, ids)) = cached.as_ref().filter(|(at, _)| at.elapsed() < CACHE_LIFETIME) {
            return Ok(ids.clone());
        }
        let ids = IdMap::of_engine(docker).await?;
        *cached = Some((Instant::now(), ids.clone()));
        Ok(ids)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_mapped_through_all_ranges_of_the_remapped_user() {
        let file = "#a:1:1\nother:100000:65536\nme:231072:100\nme:1000:1\n";
        for (root, pairs) in [
            (231_072, [(0, 231_072), (99, 231_171), (100, 1000)]),
            (1000, [(0, 1000), (1, 231_072), (100, 231_171)]),
            (500_000, [(0, 500_000), (70, 500_070), (65_535, 565_535)]),
        ] {
            let ids = Ids::parse(file, root);
            for (inside, host) in pairs {
                assert_eq!((ids.to_host(inside).unwrap(), ids.to_container(host).unwrap()), (host, inside));
            }
            assert!(ids.to_host(65_536).is_err() && ids.to_container(0).is_err());
        }
        assert_eq!((Ids::default().to_host(7).unwrap(), Ids::default().to_container(7).unwrap()), (7, 7));
    }

    #[test]
    fn data_directory_names_the_root_only_with_a_user_namespace() {
        let root = |option: &str| {
            remapped_root(&SystemInfo {
                security_options: Some(vec![option.to_owned()]),
                docker_root_dir: Some("/var/lib/docker/1.2".to_owned()),
                ..SystemInfo::default()
            })
        };
        assert_eq!((root("name=userns"), root("name=apparmor")), (Some((1, 2)), None));
    }
}
