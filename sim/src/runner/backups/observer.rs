//! Acts as the application in both clusters, and checks what they store, report and delete.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use shoal_model::Timestamp;
use shoal_state::store::State;
use tokio::time::Instant;

use super::site::{Site, VOLUME};
use crate::checkers::{RowHistory, Timeline, wrong_deletions};
use crate::engine::containers::Engine;
use crate::engine::replica_store::archived_row;
use crate::hooks::wall_ms;
use crate::storage::repository::{Change, SimRepository, StoredSnapshot};

/// Time after a takeover within which the former writer may finish its running work.
const HANDOVER_TIME: Duration = Duration::from_secs(15);

/// The observations of one cluster, which are independent of its state.
#[derive(Default)]
pub(super) struct Observed {
    pub(super) timeline: Timeline,
    pub(super) clock_lead: Duration,
    /// Whether an operator has allowed it to write to the repository.
    pub(super) is_writer: bool,
    pub(super) deposed_at: Option<Instant>,
    /// Every snapshot that it has stored, including the deleted ones.
    stored: Vec<StoredSnapshot>,
}

impl Observed {
    pub(super) fn now(&self) -> Timestamp {
        Timestamp(wall_ms()).plus(self.clock_lead)
    }

    fn find(&self, id: &str) -> Option<&StoredSnapshot> {
        self.stored.iter().find(|stored| stored.snapshot.id.starts_with(id))
    }
}

pub(super) struct Observer {
    engines: Vec<Engine>,
    repository: SimRepository,
    sites: [Observed; 2],
    pub(super) history: RowHistory,
    /// The last rows of the copies whose deletion the operator has just confirmed.
    pub(super) confirmed: BTreeSet<u64>,
    /// Whether the application has nothing to write, so that backups find no changes.
    pub(super) is_idle: bool,
}

impl Observer {
    pub(super) fn new(engines: Vec<Engine>, repository: SimRepository) -> Self {
        Self {
            engines,
            repository,
            sites: Default::default(),
            history: RowHistory::default(),
            confirmed: BTreeSet::new(),
            is_idle: false,
        }
    }

    pub(super) fn site(&mut self, site: Site) -> &mut Observed {
        &mut self.sites[site as usize]
    }

    /// Returns the last row in a snapshot that either cluster has stored.
    pub(super) fn row_in(&self, id: &str) -> anyhow::Result<u64> {
        let stored = self.sites.iter().find_map(|site| site.find(id));
        stored
            .and_then(|it| archived_row(&it.content))
            .with_context(|| format!("backup {id} was never stored"))
    }

    /// Makes each running container append a row.
    pub(super) fn write(&mut self) -> anyhow::Result<()> {
        for engine in self.engines.iter().filter(|engine| !self.is_idle && engine.users_of(VOLUME) > 0) {
            let site = &mut self.sites[Site::of(engine.host) as usize];
            let Some(expected) = site.timeline.last_row() else { continue };

            let row = self.history.append(expected);
            let found = engine.volumes.append(VOLUME, row);
            ensure!(
                found == expected,
                "the volume on h{} ends with row {found}, not {expected}",
                engine.host
            );
            site.timeline.record(site.now(), Some(row));
        }
        Ok(())
    }

    /// Checks everything that has happened to the repository and the volumes since the last call.
    pub(super) fn check(&mut self) -> anyhow::Result<()> {
        for change in self.repository.take_changes() {
            self.check_change(change)?;
        }

        let wrong = wrong_deletions(&self.repository.take_deletions());
        ensure!(wrong.is_empty(), "{}", wrong.join("; "));

        let backups = self.repository.stored().into_iter().filter_map(|it| archived_row(&it.content));
        let held = self.engines.iter().flat_map(|engine| engine.volumes.last_rows()).chain(backups);
        self.history.check_copies(held.collect(), &self.confirmed)
    }

    fn check_change(&mut self, Change { host, stored, removed }: Change) -> anyhow::Result<()> {
        let site = &mut self.sites[Site::of(host) as usize];
        let is_finishing = site.deposed_at.is_some_and(|at| at.elapsed() < HANDOVER_TIME);
        ensure!(
            site.is_writer || is_finishing,
            "h{host} changed the repository, but its cluster is not the writer"
        );
        ensure!(
            removed.iter().all(|id| site.find(id).is_some()),
            "h{host} deleted a backup of the other cluster"
        );

        let Some(stored) = stored else { return Ok(()) };
        if stored.snapshot.volume.is_some() {
            let row = archived_row(&stored.content).context("a backup has an invalid archive")?;
            self.history.check_backup(&site.timeline, row, stored.snapshot.at)?;
        }
        site.stored.push(stored);
        Ok(())
    }

    /// Checks the backup that a cluster reports as good. If the volume has not changed, the reported
    /// time is later than that of the snapshot.
    pub(super) fn check_report(&self, site: Site, state: &State) -> anyhow::Result<()> {
        let record = state.protection().of(VOLUME);
        let Some(at) = record.backups.succeeded_at else { return Ok(()) };
        let last = record.last_snapshot.as_ref().context("a backup is reported without a snapshot")?;
        let row = self.row_in(&last.id)?;

        let mut remaining = self.repository.stored().into_iter().filter_map(|it| archived_row(&it.content));
        ensure!(
            remaining.any(|other| self.history.contains(other, row)),
            "{site:?} reports a backup with row {row}, which the repository no longer has"
        );
        self.history.check_backup(&self.sites[site as usize].timeline, row, at)
    }
}
