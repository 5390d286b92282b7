//! The operations that add, reboot, upgrade and remove hosts.

use std::time::SystemTime;

use anyhow::{Context as _, Result};

use super::cluster::Api;
use super::remedies;
use super::run::Operator;
use super::violation::Rule;
use crate::life::{INSTALL, SERVERS, logins, until};

/// The images that every host has, each with the name of a job that runs it.
const BASE_IMAGES: [(&str, &str); 2] = [("run-postgres", "postgres:17"), ("run-app", "app:base")];

impl Operator<'_> {
    pub(super) fn spare_hosts(&self) -> Vec<usize> {
        SERVERS.into_iter().filter(|host| !self.members.contains(host)).collect()
    }

    /// Adds one host, or as many as a cluster of three needs.
    pub(super) fn add_hosts(&mut self) -> Result<()> {
        let mut hosts = self.spare_hosts();
        hosts.truncate(3_usize.saturating_sub(self.members.len()).max(1));

        self.insist(&format!("shoal node add {INSTALL} {}", logins(&hosts)))?;
        self.members.extend(hosts);
        self.check_members()
    }

    pub(super) fn reboot_host(&mut self, host: usize) -> Result<()> {
        let force = if self.api().overview()?.managers() < 3 { "--force" } else { "" };
        self.stage.site.on(host, "touch /run/booted")?;

        self.insist(&format!("shoal cluster reboot --yes {force} h{host}"))?;

        let has_rebooted = until("the host", || self.stage.site.on(host, "ls /run"))?;
        Rule::Truth.require(!has_rebooted.contains("booted"), || format!("h{host} has not rebooted"))
    }

    pub(super) fn upgrade(&mut self) -> Result<()> {
        self.stage.use_cli("current")?;
        self.insist(&format!("shoal cluster upgrade {INSTALL}"))?;

        for host in self.present() {
            let version = until("the version", || self.stage.site.get(host, "/version"))?.to_string();
            let is_current = version.contains(env!("CARGO_PKG_VERSION"));
            Rule::Truth.require(is_current, || format!("h{host} was not upgraded: {version}"))?;
        }
        Ok(())
    }

    pub(super) fn replace_host(&mut self, host: usize) -> Result<()> {
        let new = *self.spare_hosts().first().context("no spare host is left")?;
        let printed = self.retire(host, Some(new))?;
        self.check_uninstalled(host, &printed)
    }

    pub(super) fn remove_host(&mut self, host: usize) -> Result<()> {
        let printed = self.retire(host, None)?;
        self.check_uninstalled(host, &printed)
    }

    pub(super) fn lose_host(&mut self, host: usize) -> Result<()> {
        if self.revision.project.has_volume_replicas {
            self.await_replicas(host)?;
        }

        // The lab has no registry, so the cluster counts on an image only where it has run.
        for (job, image) in BASE_IMAGES {
            self.execute(&format!("shoal service create --mode global-job --name {job} {image} true"))?;
        }

        self.stage.cut_power(host)?;
        self.await_loss(host)?;

        // The cluster recovers each volume from its newest copy.
        let mut copies = Vec::new();
        for volume in self.volumes_on(host)? {
            let backed_up_at = self.good_backups(&volume.name)?.first().map(|backup| backup.created_at.0);
            copies.push((volume.replicated_at(host).max(backed_up_at), volume.name));
        }

        // A removal refuses to restore a backup that is older than the copy which a move has left.
        let mut printed = String::new();
        for command in remedies::restores_of_moved_copies(&self.execute("shoal volume ls")?.text()) {
            printed += &self.insist_undisturbed(&format!("{command} --yes"))?;
        }

        printed += &self.retire(host, self.spare_hosts().first().copied())?;
        for (copied_at, name) in copies {
            if printed.contains(&name) {
                self.ledger.announce_loss(copied_at.unwrap_or(self.backups_since), SystemTime::now());
            }
        }

        for (job, _) in BASE_IMAGES {
            self.insist(&format!("shoal service rm {job}"))?;
        }
        self.stage.reinstall(host)
    }

    /// Removes a node or replaces it with `new`, and returns what the command has printed.
    fn retire(&mut self, host: usize, new: Option<usize>) -> Result<String> {
        let mut remaining = self.members.clone();
        remaining.remove(&host);
        self.visitors.set_hosts(&remaining);
        remaining.extend(new);

        let script = match new {
            Some(new) => format!("shoal node replace {INSTALL} h{host} {}", logins(&[new])),
            None => format!("shoal node rm --yes h{host}"),
        };
        let is_gone = |operator: &Self| {
            let api = Api { hosts: remaining.clone(), ..operator.api() };
            let is_uninstalled = || operator.absent == Some(host) || operator.installation(host).is_empty();
            Ok(api.overview()?.state_of(host).is_none() && is_uninstalled())
        };
        let printed = self.insist_until(&script, is_gone)?;

        self.members = remaining;
        self.absent = None;
        self.check_members()?;
        Ok(printed)
    }

    /// Checks that each member has one node, and lets the visitors use them.
    fn check_members(&self) -> Result<()> {
        self.visitors.set_hosts(&self.members);

        let expected: Vec<_> = self.members.iter().map(|host| format!("h{host}")).collect();
        let mut listed: Vec<_> = self.api().overview()?.nodes.into_iter().map(|node| node.name).collect();
        listed.sort();

        Rule::Truth
            .require(listed == expected, || format!("the nodes are {listed:?} instead of {expected:?}"))
    }

    /// Lists what a host has of Shoal and its tasks.
    fn installation(&self, host: usize) -> String {
        let list = format!(
            "docker ps --quiet; cd {}/engine
            ls -d /usr/lib/shoal /var/lib/shoal shoal-replicas volumes/shoal-* 2>/dev/null || true",
            self.stage.site.lab.host(host).dir().display()
        );
        self.stage.site.on(host, &list).unwrap_or_else(|error| format!("{error:#}"))
    }

    /// If a fault has kept the command from the host, the command must have said so. The operator
    /// then installs the host anew.
    fn check_uninstalled(&self, host: usize, printed: &str) -> Result<()> {
        let left = self.installation(host);
        if left.is_empty() {
            return Ok(());
        }

        let is_announced = !self.is_undisturbed && printed.contains("leave the host as it is");
        Rule::Leftovers.require(is_announced, || format!("h{host} still has: {left}"))?;

        self.note(&format!("reinstalling h{host}, which still has: {left}"));
        until("the host to lose power", || self.stage.cut_power(host))?;
        self.stage.reinstall(host)
    }
}
