//! The operations that move the data or promote its replica.

use std::time::SystemTime;

use anyhow::{Context as _, Result, ensure};

use super::cluster::Volume;
use super::project::STACK;
use super::run::Operator;
use super::violation::Rule;
use crate::life::until;
use crate::protection::host_number;

impl Operator<'_> {
    /// Returns the volume of the store. It is `None` if the cluster does not list it as pinned.
    pub(super) fn data_volume(&self) -> Result<Option<Volume>> {
        let service = format!("{STACK}_{}", self.revision.data_service());
        Ok(self.api().volumes()?.into_iter().find(|volume| volume.services.contains(&service)))
    }

    pub(super) fn pinned_data(&self) -> Result<Volume> {
        self.data_volume()?.ok_or_else(|| Rule::Truth.violated("the volume of the data is no longer pinned"))
    }

    /// Returns the host of the data, or else that of a container of its service.
    pub(super) fn data_host(&self) -> Result<Option<usize>> {
        if let Some(volume) = self.data_volume()? {
            return Ok(volume.host());
        }

        let find = "pgrep -f '[/]app/app.py'";
        Ok(self.present().into_iter().find(|&host| self.stage.site.on(host, find).is_ok()))
    }

    /// Returns the member that follows the volume's host.
    pub(super) fn next_host(&self, volume: &Volume) -> Option<usize> {
        let (present, host) = (self.present(), volume.host()?);
        present.range(host + 1..).chain(present.range(..host)).next().copied()
    }

    pub(super) fn move_data(&mut self) -> Result<()> {
        let volume = self.pinned_data()?;
        let target = self.next_host(&volume).context("no other host is left")?;
        let has_moved = |operator: &Self| Ok(operator.data_host()? == Some(target));

        self.insist_until(&format!("shoal volume move {} h{target}", volume.name), has_moved)?;
        Rule::Truth.require(has_moved(self)?, || format!("{} has not moved to h{target}", volume.name))
    }

    pub(super) fn drain(&mut self, host: usize) -> Result<()> {
        self.insist(&format!("shoal node drain --with-volumes h{host}"))?;

        let left = self.stage.site.on(host, "pgrep -af '[/]app/app.py|bin/[p]ostgres' || true")?;
        Rule::Truth
            .require(left.is_empty() || !self.is_undisturbed, || format!("h{host} still runs {left}"))?;

        self.insist(&format!("shoal node update --availability active h{host}")).map(drop)
    }

    pub(super) fn fail_over(&mut self) -> Result<()> {
        let host = self.pinned_data()?.host().context("the volume has no host")?;
        self.await_replicas(host)?;

        self.stage.site.lab.cut(host)?;
        let lost_at = SystemTime::now();
        self.await_loss(host)?;

        let (volumes, mut printed) = (self.volumes_on(host)?, String::new());
        for volume in &volumes {
            let has_left =
                |operator: &Self| Ok(operator.volumes_on(host)?.iter().all(|it| it.name != volume.name));
            let copied_at = volume.replicated_at(host).context("the replica is gone")?;

            if !has_left(self)? {
                let script = format!("shoal volume failover --yes {}", volume.name);
                printed += &self.insist_until(&script, has_left)?;
            }
            self.ledger.announce_loss(copied_at, lost_at);
        }
        self.await_health()?;
        self.check_data()?;

        // The host returns with the old database still running.
        self.absent = None;
        self.visitors.set_hosts(&self.members);
        self.stage.site.lab.heal(host)?;

        self.await_set_aside(host, &volumes)?;
        if printed.contains("its later writes are lost") {
            self.ledger.announce_loss_at(host, lost_at..SystemTime::now());
        }
        Ok(())
    }

    /// Waits until a host that has returned no longer has these volumes under their names.
    fn await_set_aside(&self, host: usize, volumes: &[Volume]) -> Result<()> {
        let are_set_aside = || {
            let mut listed = self.api().all_volumes()?;
            listed.retain(|it| it.copies.iter().any(|copy| host_number(&copy.node) == Some(host)));

            for Volume { name, .. } in volumes {
                let is_copy = |it: &Volume| it.name.starts_with(&format!("{name}.replaced-"));
                ensure!(listed.iter().any(is_copy) && listed.iter().all(|it| it.name != *name), "{listed:?}");
            }
            Ok(())
        };

        until("the old copies to be set aside", are_set_aside)
            .map_err(|error| Rule::NoDeadEnd.violated(format!("{error:#}")))
    }

    pub(super) fn volumes_on(&self, host: usize) -> Result<Vec<Volume>> {
        let mut volumes = self.api().volumes()?;
        volumes.retain(|volume| volume.host() == Some(host));
        Ok(volumes)
    }

    /// Waits until each volume of a host has a new replica on another one.
    pub(super) fn await_replicas(&self, host: usize) -> Result<()> {
        let now = SystemTime::now();
        let are_current = || {
            let volumes = self.volumes_on(host)?;
            ensure!(volumes.iter().all(|volume| volume.replicated_at(host) > Some(now)), "{volumes:?}");
            Ok(())
        };

        until("the replicas", are_current).map_err(|error| Rule::NoDeadEnd.violated(format!("{error:#}")))
    }

    /// Waits until the cluster has noticed and reported that a host has just gone.
    pub(super) fn await_loss(&mut self, host: usize) -> Result<()> {
        let notifications = self.critical_notifications().len();
        self.absent = Some(host);
        self.visitors.set_hosts(&self.present());

        let is_reported = || {
            let state = self.api().try_overview()?.state_of(host).map(str::to_owned);
            ensure!(state.as_ref().is_some_and(|state| state.contains("down")), "it is {state:?}");

            let sent = self.critical_notifications().split_off(notifications).concat();
            ensure!(sent.contains(&format!("h{host}")), "no notification names it: {sent}");
            Ok(())
        };
        until("the loss of the host", is_reported).map_err(|error| Rule::Truth.violated(format!("{error:#}")))
    }
}
