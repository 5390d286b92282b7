//! Compares the secrets that are not in the repository with their deployed versions.

use std::collections::{BTreeMap, BTreeSet};

use shoal_api_types::v1::operations::InspectStack;
use shoal_api_types::{Content as Version, Service, ServiceSpec};

use super::spec::{host_data, is_data_volume};
use crate::api::{Transport, call};
use crate::compose::{Content, ContentSource, Kind, Project};
use crate::objects::list_in_stack;
use crate::{Error, Result, versions};

/// How the data on this machine relates to a deployed secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Local {
    Missing,
    Same,
    Different,
}

/// The deployed versions of a project's local secrets, by key.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LocalSecrets(BTreeMap<String, Compared>);

#[derive(Debug, Clone, PartialEq, Eq)]
struct Compared {
    /// The ID of the deployed version.
    deployed: String,
    newest: String,
    local: Local,
}

impl LocalSecrets {
    /// Looks up the secrets under the names that they have in `project`. Without `deployed` specs, it
    /// compares the newest versions.
    pub async fn compare(api: &dyn Transport, project: &Project, deployed: &[ServiceSpec]) -> Result<Self> {
        let mut secrets = BTreeMap::new();

        for content in project.contents.iter().filter(|content| content.is_local) {
            let versions = versions::all(api, Kind::Secret.noun(), &content.name).await?;

            // The newest version can be that of a release that has failed.
            let in_use =
                versions.iter().position(|it| deployed.iter().any(|spec| spec.uses_content(it.id())));
            let relevant = &versions[in_use.unwrap_or(0)..];
            let Some((newest, deployed)) = versions.first().zip(relevant.first()) else { continue };

            let local = compare_data(api, project, content, relevant).await?;
            let compared =
                Compared { deployed: deployed.id().to_owned(), newest: newest.id().to_owned(), local };
            secrets.insert(content.key.clone(), compared);
        }
        Ok(Self(secrets))
    }

    /// Returns whether no secret has got a version with other data since the comparison.
    pub async fn still_holds(&self, api: &dyn Transport, project: &Project) -> Result<bool> {
        let Self(now) = Self::compare(api, project, &[]).await?;

        Ok(now.iter().all(|(key, now)| match self.0.get(key) {
            Some(before) => before.newest == now.newest,
            None => now.local == Local::Same,
        }))
    }

    /// Returns the keys of the secrets that have other data on this machine.
    pub fn differing(&self) -> impl Iterator<Item = &str> {
        self.with(Local::Different)
    }

    /// Returns the keys of the secrets that have the same data on this machine.
    pub fn equal(&self) -> impl Iterator<Item = &str> {
        self.with(Local::Same)
    }

    /// Returns whether the secret with this key is deployed.
    pub fn has(&self, key: &str) -> bool {
        self.0.contains_key(key)
    }

    fn with(&self, wanted: Local) -> impl Iterator<Item = &str> {
        self.0.iter().filter(move |(_, it)| it.local == wanted).map(|(key, _)| key.as_str())
    }

    /// Makes the project use the deployed versions, except for those that it `replaces`.
    pub fn apply(&self, project: &mut Project, replaces: bool) {
        for content in project.contents.iter_mut().filter(|content| content.is_local) {
            if let Some(Compared { deployed, local, .. }) = self.0.get(&content.key)
                && !(replaces && *local == Local::Different)
            {
                content.source = ContentSource::Deployed(deployed.clone());
            }
        }
    }
}

/// `versions` starts with the deployed one. A rotation by a user does not make the file outdated.
async fn compare_data(
    api: &dyn Transport,
    project: &Project,
    content: &Content,
    versions: &[Version],
) -> Result<Local> {
    let data = match &content.source {
        ContentSource::File(path) if !project.host.has_file(path) => None,
        ContentSource::Unset(_) => None,
        _ => content.data(&project.host)?,
    };
    let Some(data) = data else { return Ok(Local::Missing) };

    let from_file = versions.iter().find(|it| !versions::is_rotated_by_user(it));
    for version in versions.first().into_iter().chain(from_file) {
        if versions::has_data(api, Kind::Secret.noun(), version, &data).await? {
            return Ok(Local::Same);
        }
    }
    Ok(Local::Different)
}

/// Returns the IDs of the secrets that stay when a project's stack is removed without its volumes. A
/// database still expects its password, and other checkouts do not have the secret's file. Call this
/// before the releases are removed.
pub async fn kept_for_volumes(api: &dyn Transport, stack: &str) -> Result<BTreeSet<String>> {
    let kind = match call(api, InspectStack { name: stack.to_owned() }).await {
        // Version 0.4 has no records.
        Err(Error::Rejected { status: 404, .. }) => String::new(),
        record => record?.kind,
    };

    let services: Vec<Service> = list_in_stack(api, "/services?", stack).await?;
    let mut mounts = services.iter().flat_map(|service| service.spec().mounts());
    let has_data = mounts.any(|mount| is_data_volume(mount) || host_data(mount).is_some());
    if !matches!(kind.as_str(), "original" | "copy") || !has_data && !services.is_empty() {
        return Ok(BTreeSet::new());
    }

    let secrets: Vec<Version> = list_in_stack(api, "/secrets?", stack).await?;
    let is_in_use = |id: &String| services.is_empty() || services.iter().any(|it| it.spec().uses_content(id));
    Ok(secrets.iter().map(|secret| secret.id().to_owned()).filter(is_in_use).collect())
}
