//! Limits the memory that a project can expand to, and the time that this takes.

use std::time::{Duration, Instant};

/// Maximum size of a project after expanding aliases, variables, `extends` and included files.
const BYTES_MAX: usize = 16 << 20;

/// Tracks the memory allocated while loading and converting a project. A few lines can expand
/// exponentially through references, so limits on single files or values are not enough.
#[derive(Debug, Clone)]
pub(crate) struct Budget {
    spent: usize,
    bytes_max: usize,
    deadline: Option<Instant>,
}

impl Default for Budget {
    fn default() -> Self {
        Self { spent: 0, bytes_max: BYTES_MAX, deadline: None }
    }
}

impl Budget {
    pub(crate) fn new(bytes_max: usize, timeout: Duration) -> Self {
        Self { spent: 0, bytes_max, deadline: Some(Instant::now() + timeout) }
    }

    pub(crate) fn spend(&mut self, bytes: usize) -> Result<(), String> {
        self.spent = self.spent.saturating_add(bytes);
        if self.spent > self.bytes_max {
            return Err(format!(
                "the stack expands to more than {} MiB: reduce its aliases, variables and included files",
                self.bytes_max >> 20
            ));
        }
        if self.deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            return Err("the stack takes too long to load: reduce its size and its aliases".to_owned());
        }
        Ok(())
    }
}
