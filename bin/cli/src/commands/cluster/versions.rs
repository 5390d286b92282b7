//! Decides which version of Shoal a cluster's hosts may get. Only adjacent minor versions run
//! together, so a cluster must be finalized before it gets the next one.

use shoal_api_types::{Map, Swarm, SystemVersion};
use shoal_model::labels::MIN_VERSION;
use shoal_model::version::ShoalVersion;

use crate::client::Client;
use crate::error::Outcome;

/// The known versions in a cluster.
#[derive(Debug, Clone, Copy)]
pub(super) struct Versions {
    /// The version to which the cluster was last finalized.
    pub(super) minimum: ShoalVersion,
    /// The version of one of its nodes.
    pub(super) running: ShoalVersion,
}

impl Versions {
    /// Returns the versions of a cluster that a node of `version` has created.
    pub(super) const fn created_by(version: ShoalVersion) -> Self {
        Self { minimum: version, running: version }
    }

    /// Asks the manager to which `client` is connected.
    pub(super) async fn fetch(client: &Client) -> Outcome<Self> {
        let cluster: Swarm = client.get_as("/swarm").await?;
        let server: SystemVersion = client.get_as("/version").await?;

        let minimum = minimum(cluster.spec.labels());
        let running = server.component("Shoal").and_then(|it| minor(it).ok()).unwrap_or(minimum);
        Ok(Self { minimum, running })
    }

    /// Checks that a node may run `new` in this cluster. The error is a problem and its remedy.
    pub(super) fn check(self, new: ShoalVersion) -> Result<(), String> {
        let Self { minimum, running } = self;
        if new < minimum {
            return Err(format!(
                "the cluster needs {minimum} or later, but the host would get {new}: specify a later \
                 version with --package"
            ));
        }

        running
            .check_runs_with(new)
            .map_err(|error| format!("{error}. Select the version with --package"))?;

        // Until then, the cluster can have nodes of the version before, which would be cut off.
        if new > running && minimum < running {
            return Err(format!(
                "{new} needs a cluster whose upgrade to {running} is finalized: upgrade all nodes to \
                 that version, and run `shoal cluster update --min-version {}`",
                running.numbers()
            ));
        }
        Ok(())
    }
}

/// Returns the minimum version in a cluster's labels. Clusters that 0.3 has created have none.
pub(super) fn minimum(labels: &Map) -> ShoalVersion {
    MIN_VERSION.stored(labels).unwrap_or(ShoalVersion::BASE)
}

/// Returns the first two numbers of a program's or a package's version.
pub(super) fn minor(version: &str) -> Result<ShoalVersion, String> {
    let mut numbers = version.split('.').map(|number| number.parse::<u8>().ok());
    match (numbers.next().flatten(), numbers.next().flatten()) {
        (Some(major), Some(minor)) => Ok(ShoalVersion::new(major, minor)),
        _ => Err(format!("invalid Shoal version {version:?}: expected a value such as 0.5.0")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_version_needs_a_finalized_cluster_and_none_is_skipped() {
        for (minimum, running, new, expected) in [
            (4, 4, 5, None),
            (4, 5, 4, None),
            // A restored backup can have any minimum version.
            (3, 5, 5, None),
            (3, 4, 5, Some("--min-version 0.4")),
            (4, 5, 6, Some("--min-version 0.5")),
            (3, 3, 5, Some("starting with version 0.4")),
            (5, 5, 7, Some("starting with version 0.6")),
            (3, 5, 3, Some("do not run together")),
            (5, 5, 4, Some("needs version 0.5 or later")),
        ] {
            let [minimum, running, new] = [minimum, running, new].map(|minor| ShoalVersion::new(0, minor));
            let problem = Versions { minimum, running }.check(new).err();

            assert_eq!(problem.is_some(), expected.is_some(), "{minimum}, {running}, {new}: {problem:?}");
            assert!(problem.iter().zip(expected).all(|(text, part)| text.contains(part)), "{problem:?}");
        }
    }
}
