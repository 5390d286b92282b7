//! Limits the memory that a project can expand to.

/// Maximum size of a project after expanding aliases, variables, `extends` and included files.
const BYTES_MAX: usize = 16 << 20;

/// Tracks the memory allocated while loading and converting a project. A few lines can expand
/// exponentially through references, so limits on single files or values are not enough.
#[derive(Debug, Default, Clone)]
pub(crate) struct Budget {
    spent: usize,
}

impl Budget {
    pub(crate) fn spend(&mut self, bytes: usize) -> Result<(), String> {
        self.spent = self.spent.saturating_add(bytes);
        if self.spent > BYTES_MAX {
            return Err(format!(
                "the stack expands to more than {} MiB: reduce its aliases, variables and included files",
                BYTES_MAX >> 20
            ));
        }
        Ok(())
    }
}
