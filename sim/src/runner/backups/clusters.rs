//! The operator's commands that concern a whole cluster or the repository, and the faults.

use anyhow::{Context as _, ensure};
use futures_util::stream;
use rand::RngExt as _;
use shoal_actors::api::BackupApi as _;
use shoal_actors::repository::{self, Repository};
use shoal_control::volume_protection::{Writer, select_cluster_backup};
use shoal_model::problems::ProblemKind;
use shoal_state::backup::{BackupKey, BackupWrite};
use shoal_state::protection::{Destination, ProtectionWrite, Work, WorkChange, problems, resume_backups};
use shoal_state::store::Write;
use tokio::time::Instant;

use super::site::{SPARE_HOST, Site, VOLUME};
use super::{Operator, SECOND, retry};
use crate::checkers::unfinished_backups;
use crate::faults::addresses;
use crate::storage::repository::DestinationFault;

impl Operator {
    pub(super) fn repository(&self, site: Site) -> anyhow::Result<Box<dyn Repository>> {
        let offsite = self.state(site)?.protection().offsite.clone().context("there is no destination")?;
        Ok(self.leader(site)?.open_repository(&offsite.destination, &offsite.key)?)
    }

    pub(super) async fn set_key(&mut self, site: Site) -> anyhow::Result<BackupKey> {
        let key = BackupKey(self.rng.random());
        let write = BackupWrite::Key { key: key.clone(), replaces: true };
        self.write(site, vec![Write::Backup(Box::new(write))]).await.map(|()| key)
    }

    pub(super) async fn set_up_production(&mut self) -> anyhow::Result<()> {
        let site = Site::Production;
        self.observer.borrow_mut().site(site).is_writer = true;

        let key = self.set_key(site).await?;
        let destination = Destination { url: "/backups".into(), ..Destination::default() };
        self.leader(site)?.check_destination(destination.clone(), key.clone()).await?;
        let write = ProtectionWrite::SetDestination { destination, key, verify_interval: 45 * SECOND };
        self.write(site, vec![write.into()]).await?;

        self.deploy(site, 0).await?;
        self.back_up(site).await?;
        self.await_retention().await
    }

    /// Follows the procedure for the loss of all hosts on the spare one, without the takeover.
    pub(super) async fn rehearse(&mut self) -> anyhow::Result<()> {
        let site = Site::Spare;
        self.world.fabric.network_faults(|faults| faults.split(&addresses(&[SPARE_HOST].into())));
        if self.rng.random_bool(0.5) {
            self.world.hosts[SPARE_HOST - 1].clock.set_offset(3_600_000);
            self.observer.borrow_mut().site(site).clock_lead = 3600 * SECOND;
        }
        self.world.start(SPARE_HOST).await?;

        let inventory = self.repository(Site::Production)?.inventory().await?;
        let id = &select_cluster_backup(&inventory, None, self.now(site))?.id;
        let stored = self.world.repository.stored().into_iter().find(|it| it.snapshot.id == *id);
        let content = stored.context("the backup is missing")?.content.to_vec();

        let production = self.state(Site::Production)?;
        let key = production.backup_key().context("there is no backup key")?.clone();
        let node = self.world.hosts[SPARE_HOST - 1].node().context("the node is not running")?;
        let backup = node.open_backup(Box::pin(stream::iter([Ok(content.into())])), key).await?;
        node.restore(backup, None).await?;

        self.write(site, production.nodes().map(|lost| Write::NodeRemove(lost.id)).collect()).await?;
        self.restore(site).await?;
        self.back_up(site).await
    }

    pub(super) async fn take_over(&mut self, site: Site) -> anyhow::Result<()> {
        self.request_backup(site.other()).await?;
        self.pause(SECOND).await;

        let last_row = self.last_row(site)?;
        self.observer.borrow_mut().site(site).is_writer = true;
        retry("the takeover", async || {
            repository::take_over(&*self.repository(site)?, &Writer::of(&self.state(site)?)).await?;
            self.write(site, resume_backups(&self.state(site)?)).await
        })
        .await?;

        self.writer = site;
        self.observer.borrow_mut().site(site.other()).is_writer = false;
        self.observer.borrow_mut().site(site.other()).deposed_at = Some(Instant::now());
        self.await_default(site, last_row).await
    }

    /// Unlike the API, this does not reject the request of a cluster that only reads.
    pub(super) async fn request_backup(&self, site: Site) -> anyhow::Result<()> {
        self.write(site, vec![Work::Backup(VOLUME.into()).write(WorkChange::Requested)]).await
    }

    /// Requires that the writer stores a backup, and that the other cluster reports why it does not.
    pub(super) async fn back_up(&self, site: Site) -> anyhow::Result<()> {
        let last_row = self.last_row(site)?;
        self.request_backup(site).await?;
        if site == self.writer {
            return self.await_default(site, last_row).await;
        }

        retry("the problem of the cluster that only reads", async || {
            let found = problems(&self.state(site)?, self.now(site));
            ensure!(found.iter().any(|it| it.kind == ProblemKind::DestinationReadOnly), "found {found:?}");
            Ok(())
        })
        .await
    }

    pub(super) async fn await_retention(&self) -> anyhow::Result<()> {
        self.world.repository.repair();
        self.request_backup(self.writer).await?;

        retry("the backups and their retention", async || {
            let unfinished = unfinished_backups(&self.state(self.writer)?, &self.world.repository.stored());
            unfinished.map_or(Ok(()), |problem| Err(anyhow::Error::msg(problem)))
        })
        .await
    }

    pub(super) async fn crash(&mut self, site: Site) -> anyhow::Result<()> {
        self.request_backup(site).await?;
        self.pause(2 * SECOND).await;

        let host = if site == Site::Spare { SPARE_HOST } else { self.rng.random_range(1..SPARE_HOST) };
        self.world.kill(host).await;
        self.pause(4 * SECOND).await;
        self.world.start(host).await?;
        retry("a leader", async || self.write(site, Vec::new()).await).await
    }

    pub(super) async fn disturb(&mut self, site: Site) -> anyhow::Result<()> {
        let faults = [DestinationFault::Unreachable, DestinationFault::Slow, DestinationFault::Flaky];
        let fault = faults[self.rng.random_range(0..faults.len())];
        self.world.repository.inject(fault, self.rng.random_range(SECOND..12 * SECOND));
        self.request_backup(site).await
    }
}
