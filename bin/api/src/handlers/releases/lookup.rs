//! Finds stacks and their releases.

use std::collections::BTreeMap;

use shoal_model::Quoted;
use shoal_model::labels::stack_of;
use shoal_model::release::Release;
use shoal_state::store::State;

use crate::http::error::HttpError;

/// Returns the number of services of each stack that has services or releases.
pub(super) fn service_counts(state: &State) -> BTreeMap<&str, u64> {
    let mut counts: BTreeMap<_, _> = state.releases().stacks().map(|stack| (stack, 0)).collect();
    for stack in state.regular_services().filter_map(|service| stack_of(&service.spec.labels)) {
        *counts.entry(stack).or_default() += 1;
    }
    counts
}

pub(super) fn require_stack(state: &State, stack: &str) -> Result<(), HttpError> {
    if state.releases().latest(stack).is_some() || service_counts(state).contains_key(stack) {
        return Ok(());
    }
    Err(HttpError::not_found(format!("stack {stack} not found")))
}

pub(super) fn resolve<'a>(state: &'a State, stack: &str, number: &str) -> Result<&'a Release, HttpError> {
    require_stack(state, stack)?;

    let found = match number.parse() {
        Ok(number) => state.releases().numbered(stack, number),
        Err(_) if number == "latest" => state.releases().latest(stack),
        Err(_) => {
            let problem = format!("invalid release {}: expected a number or latest", Quoted(number));
            return Err(HttpError::invalid(problem));
        }
    };
    Ok(found.ok_or_else(|| HttpError::not_found(format!("release {number} of stack {stack} not found")))?)
}
