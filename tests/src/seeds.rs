//! Selects the seeds of a generated test.

use std::ops::RangeInclusive;

use anyhow::{Context as _, Result};

/// Reads `N` or `FIRST-LAST` from an environment variable. The default is seed 1.
///
/// # Errors
/// Returns an error if the value has another form.
pub fn from_env(variable: &str) -> Result<RangeInclusive<u64>> {
    let text = std::env::var(variable).unwrap_or_else(|_| "1".to_owned());
    let (first, last) = text.split_once('-').unwrap_or((&text, &text));
    let invalid = || format!("invalid {variable} {text:?}: expected N or FIRST-LAST");
    Ok(first.parse().with_context(invalid)?..=last.parse().with_context(invalid)?)
}
