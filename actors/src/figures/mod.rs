//! Figures: each node measures itself and its tasks, keeps that on its own disk, and tells every manager. So each of them can say what services
//! use, and a new leader has figures at once.

mod disk_watch;
mod meter;
mod recorder;
mod sampler;
mod traffic;
mod trend_watch;

use std::io;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use shoal_core::figures::{Board, NodeFigures, Plot, Point};
use shoal_core::model::{NodeId, Timestamp};

use crate::history::History;

pub use meter::GivenFigures;
pub(crate) use meter::{HostMeter, Meter};
pub(crate) use recorder::{Recorder, until_next};

/// Series on a node's disk: itself, its tasks, and at a manager the services. Each takes up to 900 KiB.
const SERIES_MAX: usize = 512;

/// Points of a plot.
const POINTS_MAX: usize = 1_000;

/// What is known here of figures.
#[derive(Debug)]
pub struct Figures {
    /// None where none is kept.
    history: Option<Mutex<History>>,
    /// Then no other thread is used: a seed would not repeat its run.
    is_simulated: bool,
    /// What the nodes told last, at a manager.
    board: Mutex<Board>,
}

impl Figures {
    /// A node whose file cannot be opened measures all the same: scaling and the rule for full disks need that.
    pub(crate) fn open(file: &Path, is_simulated: bool) -> Arc<Self> {
        let history = History::open(file, SERIES_MAX).inspect_err(|error| {
            tracing::warn!(%error, file = %file.display(), "no history is kept until the next start: it cannot be opened");
        });
        Arc::new(Self { history: history.ok().map(Mutex::new), is_simulated, board: Mutex::default() })
    }

    /// Use the file, which blocks. Where there is none the result is empty.
    async fn with_history<T: Default + Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&mut History) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let this = Arc::clone(self);
        let work = move || {
            this.history.as_ref().map_or_else(|| Ok(T::default()), |history| work(&mut history.lock()))
        };
        if self.is_simulated {
            work()
        } else {
            tokio::task::spawn_blocking(work).await.map_err(io::Error::other)?
        }
    }

    /// What the nodes told last, but for those that have fallen silent.
    #[must_use]
    pub fn board(&self, now: Timestamp) -> Board {
        let mut board = self.board.lock();
        board.forget(now);
        board.clone()
    }

    /// Take what another node measured.
    pub(crate) fn take(&self, node: NodeId, figures: NodeFigures, now: Timestamp) {
        if !self.board.lock().take(node, figures, now) {
            tracing::debug!(%node, "the node tells figures that cannot be");
        }
    }

    /// What was measured, as far as it is on this node's disk.
    pub(crate) async fn read(self: &Arc<Self>, plot: Plot) -> io::Result<Vec<Point>> {
        let points_max = (plot.points_max as usize).min(POINTS_MAX);
        self.with_history(move |history| {
            history.read(plot.subject, plot.figure, plot.from, plot.to, points_max)
        })
        .await
    }
}
