//! Continues after an error, so that the Compose dialect reports all errors of a project at once.

use super::budget::Budget;
use super::dialect::Dialect;
use super::error::{ComposeError, ERRORS_MAX, Result};

/// Adds an error to `errors` if the work should continue after it, and otherwise returns it.
pub(super) fn recover<T>(
    result: Result<T>,
    errors: &mut Vec<ComposeError>,
    dialect: Dialect,
    budget: &mut Budget,
) -> Result<Option<T>> {
    match result {
        Err(error) if dialect.is_compose() && errors.len() < ERRORS_MAX && budget.spend(0).is_ok() => {
            errors.push(error);
            Ok(None)
        }
        result => result.map(Some),
    }
}

/// Lists the errors of both stages by line. A value that failed to load is not reported again, nor is
/// what its service lacks as a result.
pub(super) fn combine(of_loading: &[ComposeError], mut errors: Vec<ComposeError>) -> Vec<ComposeError> {
    errors.retain(|error| {
        !of_loading.iter().any(|it| it.location == error.location || it.is_below(&error.path))
    });
    errors.extend_from_slice(of_loading);

    errors.sort_by_key(|error| (error.location.file.clone(), error.location.line));
    // Each use of an anchor or of a base service repeats its errors.
    errors.dedup_by(|a, b| a.location == b.location && a.problem == b.problem && last_key(a) == last_key(b));
    errors
}

fn last_key(error: &ComposeError) -> Option<&str> {
    error.path.rsplit('.').next()
}
