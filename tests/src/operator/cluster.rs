//! A client for the cluster's API, and its response types.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, anyhow};
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer};

use super::project::STACK;
use crate::life::{Site, until};
use crate::protection::host_number;

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Overview {
    pub(super) leader: Option<String>,
    pub(super) nodes: Vec<Node>,
    pub(super) problems: Vec<Problem>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Node {
    pub(super) name: String,
    pub(super) role: String,
    pub(super) state: String,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Problem {
    pub(super) severity: String,
    pub(super) message: String,
    #[serde(default)]
    pub(super) remedy: String,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Volume {
    pub(super) name: String,
    #[serde(default)]
    pub(super) services: Vec<String>,
    /// The nodes whose engines have a volume of this name.
    pub(super) copies: Vec<Place>,
    #[serde(default)]
    pub(super) pins: Vec<Place>,
    #[serde(default)]
    pub(super) replicas: Vec<Replica>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Place {
    pub(super) node: String,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Replica {
    pub(super) node: String,
    pub(super) is_local: bool,
    pub(super) status: Work,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Work {
    pub(super) succeeded_at: Option<Time>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Backup {
    #[serde(rename = "ID")]
    pub(super) id: String,
    pub(super) volume: String,
    pub(super) created_at: Time,
    pub(super) is_consistent: bool,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Release {
    pub(super) number: u64,
}

/// A time in the format of RFC 3339.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Time(pub(super) SystemTime);

impl<'de> Deserialize<'de> for Time {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let time: jiff::Timestamp = String::deserialize(deserializer)?.parse().map_err(D::Error::custom)?;
        let millis = u64::try_from(time.as_millisecond()).map_err(D::Error::custom)?;

        Ok(Self(SystemTime::UNIX_EPOCH + Duration::from_millis(millis)))
    }
}

impl Overview {
    pub(super) fn managers(&self) -> usize {
        self.nodes.iter().filter(|node| node.role != "worker").count()
    }

    pub(super) fn state_of(&self, host: usize) -> Option<&str> {
        self.nodes.iter().find(|node| host_number(&node.name) == Some(host)).map(|node| node.state.as_str())
    }
}

impl Volume {
    pub(super) fn host(&self) -> Option<usize> {
        host_number(&self.pins.first()?.node)
    }

    /// Returns the time of the newest replica that is not on `lost`.
    pub(super) fn replicated_at(&self, lost: usize) -> Option<SystemTime> {
        let remote = self.replicas.iter().filter(|it| !it.is_local && host_number(&it.node) != Some(lost));
        remote.filter_map(|replica| replica.status.succeeded_at).max().map(|time| time.0)
    }
}

/// A client that asks any of these hosts.
pub(super) struct Api<'a> {
    pub(super) site: &'a Site<'a>,
    pub(super) hosts: BTreeSet<usize>,
}

impl Api<'_> {
    fn try_get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        let mut failure = anyhow!("the cluster has no hosts");

        for &host in &self.hosts {
            match self.site.get(host, &format!("/shoal/v1/{path}")) {
                Ok(value) => {
                    return T::deserialize(&value).with_context(|| format!("invalid {path}: {value}"));
                }
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        until(path, || self.try_get(path))
    }

    /// Unlike the other requests, this one is not retried.
    pub(super) fn try_overview(&self) -> Result<Overview> {
        self.try_get("overview")
    }

    pub(super) fn overview(&self) -> Result<Overview> {
        self.get("overview")
    }

    pub(super) fn all_volumes(&self) -> Result<Vec<Volume>> {
        self.get("volumes")
    }

    /// Returns the volumes that tie the stack's services to hosts.
    pub(super) fn volumes(&self) -> Result<Vec<Volume>> {
        let prefix = format!("{STACK}_");

        let mut volumes = self.all_volumes()?;
        volumes.retain(|it| !it.pins.is_empty() && it.services.iter().any(|name| name.starts_with(&prefix)));
        Ok(volumes)
    }

    /// Returns the backups of a volume, newest first.
    pub(super) fn backups(&self, volume: &str) -> Result<Vec<Backup>> {
        let mut backups: Vec<Backup> = self.get(&format!("volume-backups?volume={volume}"))?;
        backups.sort_by_key(|backup| std::cmp::Reverse(backup.created_at));
        Ok(backups)
    }

    pub(super) fn last_release(&self) -> Result<u64> {
        let releases: Vec<Release> = self.get(&format!("stacks/{STACK}/releases"))?;
        releases.iter().map(|release| release.number).max().context("the stack has no release")
    }
}
