//! Splits writes into atomic steps (`Step`), each with a limited write count and size.

use shoal_state::plan::Step;
use shoal_state::store::{Expect, Write};

/// Maximum number of writes per step.
pub(crate) const WRITES_PER_STEP: usize = 256;
/// Maximum size of a step in bytes, unless a single atomic group of writes is larger. A log entry
/// holds several steps.
pub(crate) const BYTES_PER_STEP: usize = 128 << 10;

/// Collects writes that share the same preconditions into steps.
pub(crate) struct Batch {
    base: Vec<Expect>,
    most: usize,
    open: Step,
    bytes: usize,
    full: Vec<Step>,
}

impl Batch {
    /// Creates a batch whose steps have at most `most` writes and the preconditions `base`.
    pub(crate) fn new(base: Vec<Expect>, most: usize) -> Self {
        Self { base, most, open: Step::default(), bytes: 0, full: Vec::new() }
    }

    /// Adds writes that must stay in one step, with their additional preconditions.
    pub(crate) fn add(&mut self, expects: impl IntoIterator<Item = Expect>, writes: Vec<Write>) {
        // A write of a whole object has no size bound, so it gets its own step.
        let bytes: usize = writes.iter().map(|write| write.bytes_max().unwrap_or(BYTES_PER_STEP)).sum();
        let is_full =
            self.open.writes.len() + writes.len() > self.most || self.bytes + bytes > BYTES_PER_STEP;
        if !self.open.writes.is_empty() && is_full {
            self.full.push(std::mem::take(&mut self.open));
            self.bytes = 0;
        }
        if self.open.writes.is_empty() {
            self.open.expects.clone_from(&self.base);
        }
        self.open.expects.extend(expects);
        self.open.writes.extend(writes);
        self.bytes += bytes;
    }

    pub(crate) fn finish(mut self) -> Vec<Step> {
        if !self.open.writes.is_empty() {
            self.full.push(self.open);
        }
        self.full
    }
}
