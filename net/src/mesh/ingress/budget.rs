//! The memory that clients can make the ingress hold, by client.
//!
//! Each connection (`ledger`) and each request (`account`) has a [`Charge`]. Its amount is an
//! estimate of the buffers in this process and in the kernel.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;

use crate::limits::shares::{FairLimit, FairPermit};
use crate::mesh::permits::{ConnectionPermit, Source};

/// The budget is this fraction of the process's memory limit. The rest is for routes, published
/// ports, the allocator and errors of the estimates.
const MEMORY_DIVISOR: u64 = 4;
/// Charges change in these steps, so that ordinary requests do not lock the budget.
pub(super) const STEP_BYTES: usize = 16 << 10;
/// Maximum number of one client's stalled transfers. One HTTP/2 connection cannot reach it.
pub(super) const STALLS_MAX: usize = 192;
/// How long buffered data may wait before its transfer counts as stalled.
pub(super) const STALL_DELAY: Duration = Duration::from_secs(1);

pub(super) struct Budget {
    pub(super) bytes: Arc<FairLimit<Source>>,
    stalls: Arc<FairLimit<Source>>,
}

impl Budget {
    pub(super) fn within(memory_limit: u64) -> Self {
        let bytes = usize::try_from(memory_limit / MEMORY_DIVISOR).unwrap_or(usize::MAX);
        Self {
            bytes: Arc::new(FairLimit::new((bytes, bytes))),
            stalls: Arc::new(FairLimit::new((usize::MAX, STALLS_MAX))),
        }
    }

    /// Returns `None` if the budget is spent and no client holds more than `owner` would. `alarm`
    /// is notified when the charge or `sockets` is evicted.
    pub(super) fn charge(
        &self,
        owner: Source,
        bytes: usize,
        sockets: Option<ConnectionPermit>,
        alarm: &Arc<Notify>,
    ) -> Option<Charge> {
        let memory = self.bytes.take_amount(owner, in_steps(bytes))?;
        memory.report_to(alarm);
        if let Some(sockets) = &sockets {
            sockets.fair.report_to(alarm);
        }
        Some(Charge { owner, memory, sockets, stall: None })
    }
}

fn in_steps(bytes: usize) -> usize {
    bytes - bytes % STEP_BYTES
}

/// The memory that one connection or request holds.
pub(super) struct Charge {
    owner: Source,
    memory: FairPermit<Source>,
    sockets: Option<ConnectionPermit>,
    stall: Option<FairPermit<Source>>,
}

impl Charge {
    pub(super) fn owner(&self) -> Source {
        self.owner
    }

    pub(super) fn resize(&mut self, bytes: usize) {
        self.memory.resize(in_steps(bytes));
    }

    pub(super) fn transfer(&mut self, owner: Source) {
        self.owner = owner;
        self.memory.transfer(owner);
        if let Some(sockets) = &mut self.sockets {
            sockets.fair.transfer(owner);
        }
    }

    /// Evicts the charge if its owner has too many stalled ones.
    pub(super) fn set_stalled(&mut self, budget: &Budget, is_stalled: bool) {
        if !is_stalled {
            self.stall = None;
        } else if self.stall.is_none() {
            self.stall = budget.stalls.take(self.owner);
            if self.stall.is_none() {
                self.memory.evict();
            }
        }
    }

    pub(super) fn is_evicted(&self) -> bool {
        self.memory.is_evicted() || self.sockets.as_ref().is_some_and(|it| it.fair.is_evicted())
    }
}
