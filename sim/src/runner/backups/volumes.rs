//! The operator's commands on volumes. They call the same functions as the API's handlers.

use std::cell::Cell;
use std::collections::BTreeSet;

use anyhow::{Context as _, bail, ensure};
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use shoal_actors::api::EngineApi as _;
use shoal_control::volume_protection::{Wanted, new_restore, select_backup};
use shoal_model::labels::VOLUME_REPLICAS;
use shoal_model::{NodeId, RestoreId, Service, ServiceId};
use shoal_state::protection::{self, DrillOptions, Group, RestoreRequest, RestoreResult, RestoreWrite};
use shoal_state::storage::{VolumeRemoval, plan_removal};
use shoal_state::store::Write;
use tokio::time::sleep;

use super::site::{Site, VOLUME, service};
use super::{Operator, SECOND, retry};
use crate::address::host_number;
use crate::engine::containers::Engine;

const DEFAULT: Wanted<'static> = Wanted { volume: VOLUME, id: None, whole_group: true };

impl Operator {
    fn engines(&self, site: Site) -> impl Iterator<Item = &Engine> {
        self.world.hosts.iter().map(|host| &host.engine).filter(move |engine| Site::of(engine.host) == site)
    }

    fn engine_of(&self, site: Site, node: NodeId) -> anyhow::Result<&Engine> {
        let host = self.state(site)?.node(node).and_then(|node| host_number(node.hostname()));
        Ok(&self.world.hosts[host.context("the node has no host")? - 1].engine)
    }

    pub(super) fn last_row(&self, site: Site) -> anyhow::Result<u64> {
        self.observer.borrow_mut().site(site).timeline.last_row().context("the application is stopped")
    }

    /// Lets the application continue from a row, or stops it.
    fn continue_from(&self, site: Site, row: Option<u64>) {
        let now = self.now(site);
        self.observer.borrow_mut().site(site).timeline.record(now, row);
    }

    /// Waits until only a task on the current data runs, and returns its last row.
    async fn await_task(&self, site: Site) -> anyhow::Result<u64> {
        retry("the task", async || {
            let state = self.state(site)?;
            let group = Group::of(&state, VOLUME).context("the volume is not pinned")?;
            let is_current =
                state.protection().takeover(VOLUME).is_none() && group.stamp_of(VOLUME).is_some();
            ensure!(is_current, "the data is not in place: {:?}", state.protection().of(VOLUME));

            let source = self.engine_of(site, group.source)?;
            for engine in self.engines(site) {
                let users = engine.users_of(VOLUME);
                ensure!(
                    users == usize::from(engine.host == source.host),
                    "h{} has {users} tasks",
                    engine.host
                );
            }
            Ok(source.volumes.last_row(VOLUME))
        })
        .await
    }

    /// Waits until the default backup has `row`, and no row that the data in use lacks.
    pub(super) async fn await_default(&self, site: Site, row: u64) -> anyhow::Result<()> {
        if site != self.writer {
            return Ok(());
        }
        retry("a default backup of the data in use", async || {
            let inventory = self.repository(site)?.inventory().await?;
            let state = self.state(site)?;
            let selected = select_backup(&inventory, &state, DEFAULT, self.now(site))?;
            let in_use = self.last_row(site)?;

            let observer = self.observer.borrow();
            let found = observer.row_in(&selected[0].id)?;
            ensure!(
                observer.history.contains(found, row) && observer.history.contains(in_use, found),
                "expected a row from {row} to {in_use}, found {found}: {:?}",
                state.protection().of(VOLUME)
            );
            Ok(())
        })
        .await
    }

    /// Creates the service, which must find `last_row`, and lets it write.
    pub(super) async fn deploy(&mut self, site: Site, last_row: u64) -> anyhow::Result<()> {
        let service = Service::new(ServiceId::random(&mut self.rng), service(self.world.options.seed));
        self.write(site, vec![Write::ServiceCreate(Box::new(service))]).await?;

        self.continue_from(site, Some(last_row));
        self.await_task(site).await?;
        sleep(SECOND).await;
        Ok(())
    }

    /// Has the leader replace the volume with a random backup of either cluster.
    pub(super) async fn restore(&mut self, site: Site) -> anyhow::Result<()> {
        let nodes: Vec<_> = self.state(site)?.nodes().map(|node| node.id).collect();
        let node = *nodes.choose(&mut self.rng).context("there is no node")?;
        let attempts = Cell::new(u128::from(self.rng.random::<u64>()));

        self.continue_from(site, None);
        let row = retry("the restore", async || {
            let mut snapshots = self.repository(site)?.inventory().await?.snapshots;
            snapshots.retain(|snapshot| snapshot.volume.is_some());
            let snapshot = snapshots.choose(&mut self.rng.clone()).context("there is no backup")?;
            let row = self.observer.borrow().row_in(&snapshot.id)?;

            let id = RestoreId::from_u128(attempts.replace(attempts.get() + 1));
            let backup = Some(snapshot.id.clone());
            let request =
                RestoreRequest { volume: VOLUME.to_owned(), backup, node, new_name: None, is_forced: true };
            let restore = new_restore(&self.state(site)?, id, request, [VOLUME.to_owned()].into())?;
            self.write(site, vec![RestoreWrite::Start(Box::new(restore)).into()]).await?;

            match self.await_restore(site, id).await? {
                RestoreResult::Succeeded(_) => Ok(row),
                RestoreResult::Failed(cause) => bail!(cause),
            }
        })
        .await?;

        self.await_task(site).await?;
        self.continue_from(site, Some(row));
        self.await_default(site, row).await
    }

    async fn await_restore(&self, site: Site, id: RestoreId) -> anyhow::Result<RestoreResult> {
        retry("the end of the restore", async || {
            let state = self.state(site)?;
            state.protection().restores.get(&id).and_then(|it| it.result.clone()).context("it has not ended")
        })
        .await
    }

    pub(super) async fn promote(&self, site: Site) -> anyhow::Result<()> {
        if !VOLUME_REPLICAS.is_set(&service(self.world.options.seed).labels) {
            return Ok(());
        }

        self.continue_from(site, None);
        retry("the promotion", async || {
            let state = self.state(site)?;
            let chosen = protection::promotion(&state, VOLUME, None, true)?;
            self.commit(site, protection::promote(&state, &chosen, self.now(site))).await
        })
        .await?;

        let row = self.await_task(site).await?;
        self.continue_from(site, Some(row));
        self.await_default(site, row).await
    }

    /// Requires that a drill passes on the data of the backup that it names, and leaves nothing.
    pub(super) async fn drill(&self, site: Site) -> anyhow::Result<()> {
        let started_at = self.now(site);
        retry("the request for a drill", async || {
            self.write(site, protection::request_drill(&self.state(site)?, VOLUME, DrillOptions::default())?)
                .await
        })
        .await?;

        let result = retry("the drill", async || {
            ensure!(self.engines(site).all(|it| it.volumes.scratch() == 0), "a scratch volume remains");
            let drills = self.state(site)?.protection().of(VOLUME).drills.clone();
            let result = drills.last.filter(|last| last.requested_at >= Some(started_at));
            result.with_context(|| format!("there is no result: {:?}", drills.status))
        })
        .await?;

        let row = self.observer.borrow().row_in(&result.backup)?;
        let is_checked = self.engines(site).any(|engine| engine.volumes.drilled_rows().contains(&row));
        ensure!(result.failure.is_none() && is_checked, "the drill has not checked row {row}: {result:?}");
        Ok(())
    }

    pub(super) async fn clean_up(&self, site: Site) -> anyhow::Result<()> {
        let state = self.state(site)?;
        ensure!(plan_removal(&state, VOLUME, None).is_err(), "the volume in use can be removed");

        for (name, _) in state.volumes().filter(|(name, _)| name.contains(".repl")) {
            self.remove(site, name).await?;
        }
        Ok(())
    }

    pub(super) async fn start_over(&mut self, site: Site) -> anyhow::Result<()> {
        self.remove_service(site).await?;
        let confirmed = self.remove(site, VOLUME).await?;
        self.deploy(site, 0).await?;

        // The earlier confirmation does not cover the new data. The observer notices a deletion.
        let last_row = self.remove_service(site).await?;
        let _ = self.leader(site)?.remove_volume(&confirmed).await;
        self.deploy(site, last_row).await
    }

    /// Returns the last row that the service has written.
    async fn remove_service(&self, site: Site) -> anyhow::Result<u64> {
        let last_row = self.last_row(site)?;
        self.continue_from(site, None);

        let id = self.state(site)?.service_named(VOLUME).context("there is no service")?.id;
        self.write(site, vec![Write::ServiceRemove(id)]).await.map(|()| last_row)
    }

    /// Confirms the deletion of the copies that the cluster lists, and of no others.
    async fn remove(&self, site: Site, name: &str) -> anyhow::Result<VolumeRemoval> {
        let removal = retry("the removal", async || {
            let removal = plan_removal(&self.state(site)?, name, None)?;
            let mut rows = BTreeSet::new();
            for node in removal.copies.keys() {
                rows.insert(self.engine_of(site, *node)?.volumes.last_row(name));
            }
            for node in &removal.replicas {
                rows.extend(self.engine_of(site, *node)?.volumes.replicated_row(name));
            }

            self.observer.borrow_mut().confirmed.extend(rows);
            self.leader(site)?.remove_volume(&removal).await?;
            Ok(removal)
        })
        .await?;

        let mut observer = self.observer.borrow_mut();
        observer.check()?;
        observer.confirmed.clear();
        Ok(removal)
    }
}
