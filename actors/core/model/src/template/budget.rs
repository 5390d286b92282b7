//! Limits the memory and time used to parse and evaluate templates, with a single byte counter.

use std::fmt;

use super::Problem;

/// Cost of an element of the syntax tree or a variable, including spare capacity in its list.
pub(super) const NODE_COST: usize = 96;
/// Cost of evaluating one element, so that a loop without output also exhausts the budget.
pub(super) const STEP_COST: usize = 32;

/// Bytes that templates may still allocate, copy or scan. Freed memory is not added back.
#[derive(Debug)]
pub(super) struct Budget {
    limit: usize,
    left: usize,
}

impl Budget {
    pub(super) const fn new(limit: usize) -> Self {
        Self { limit, left: limit }
    }

    /// Deducts `bytes` from the budget. Must be called before doing the work.
    pub(super) fn charge(&mut self, bytes: usize) -> Result<(), Problem> {
        self.left = self.left.checked_sub(bytes).ok_or(Problem::OverBudget(self.limit))?;
        Ok(())
    }
}

/// A string whose growth is charged to a budget.
pub(super) struct Output {
    text: String,
    bytes_max: usize,
}

impl Output {
    pub(super) const fn new(bytes_max: usize) -> Self {
        Self { text: String::new(), bytes_max }
    }

    pub(super) fn push(&mut self, budget: &mut Budget, text: &str) -> Result<(), Problem> {
        if self.text.len() + text.len() > self.bytes_max {
            return Err(Problem::TooLong(self.bytes_max));
        }
        budget.charge(text.len())?;
        self.text.push_str(text);
        Ok(())
    }

    /// Appends formatted text piece by piece, without building it first.
    pub(super) fn format(&mut self, budget: &mut Budget, text: fmt::Arguments<'_>) -> Result<(), Problem> {
        struct Writer<'a>(&'a mut Output, &'a mut Budget, Result<(), Problem>);
        impl fmt::Write for Writer<'_> {
            fn write_str(&mut self, text: &str) -> fmt::Result {
                self.2 = self.0.push(self.1, text);
                if self.2.is_ok() { Ok(()) } else { Err(fmt::Error) }
            }
        }
        let mut writer = Writer(self, budget, Ok(()));
        fmt::write(&mut writer, text).or(writer.2)
    }

    /// Returns the string after releasing its spare capacity, which was not charged.
    pub(super) fn finish(mut self) -> String {
        self.text.shrink_to_fit();
        self.text
    }
}
