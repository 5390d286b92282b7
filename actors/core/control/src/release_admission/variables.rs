//! Keeps a rollback from bringing back a retired password without a question.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_model::release::{Release, ReleaseService};
use shoal_model::variables::{self, Variable, Variables};
use shoal_model::{Content, ContentKind, Grant, ServiceSpec};
use shoal_state::rollback::{Scope, restored_spec};
use shoal_state::stacks;
use shoal_state::store::State;

use super::error::RollbackError;

/// What a rollback does with the variables that have changed since its target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VariableChoice {
    Keep,
    Replace,
}

/// Returns the names of a project's variables and secrets that a rollback to `target` would change.
#[must_use]
pub fn differing_variables(state: &State, target: &Release) -> Vec<String> {
    let services = target.services.iter().filter(|_| target.project.is_some());
    let secrets = services.flat_map(|service| reverted_secrets(state, &service.spec));
    let secrets =
        BTreeSet::from_iter(secrets.map(|(_, content)| format!("the secret {}", content.spec.version().0)));

    differing_values(state, target).into_iter().chain(secrets).collect()
}

/// Returns the versions in use of the secrets that would return to those of `earlier`, by the position
/// of their grant.
fn reverted_secrets<'a>(state: &'a State, earlier: &ServiceSpec) -> Vec<(usize, &'a Arc<Content>)> {
    let Some(service) = state.service_named(&earlier.name) else { return Vec::new() };
    let restored = restored_spec(state, Some(&service.spec), earlier, Scope::Stack);

    let newer = |grant: &Grant| {
        let mounted = service.spec.task.container.grants.iter().find(|it| it.path() == grant.path())?;
        let (in_use, own) = (state.content(mounted.content)?, state.content(grant.content)?);

        let is_same_secret =
            grant.kind == ContentKind::Secret && in_use.spec.version().0 == own.spec.version().0;
        (is_same_secret && in_use.id != own.id).then_some(in_use)
    };
    restored.task.container.grants.iter().enumerate().filter_map(|(at, it)| Some((at, newer(it)?))).collect()
}

/// Gives the services of `target` the versions of their secrets that are in use.
pub fn keep_secrets(state: &State, target: &mut Release) {
    for service in &mut target.services {
        for (position, content) in reverted_secrets(state, &service.spec) {
            let grant = &mut Arc::make_mut(&mut Arc::make_mut(service).spec.task).container.grants[position];
            (grant.content, grant.name) = (content.id, content.spec.name.clone());
        }
    }
}

/// A release of version 0.4 does not list its variables, so those of its containers are compared.
fn differing_values(state: &State, target: &Release) -> Vec<String> {
    let stored = &stacks::record(state, &target.stack).variables;
    if let Some(input) = &target.input {
        return variables::names(&input.outdated(stored));
    }
    if target.project.is_none() || stacks::is_preview(state, &target.stack) {
        return Vec::new();
    }

    let changes = target.services.iter().flat_map(|service| changes(state, &service.spec));
    let mut names = Vec::from_iter(changes.map(|change| change.name.to_owned()));
    names.sort_unstable();
    names.dedup();
    names
}

/// Applies the user's choice to `target`. Returns the variables that match its specs, unless it is
/// not concerned with them.
pub(super) fn settle(
    state: &State,
    target: &mut Release,
    choice: Option<VariableChoice>,
) -> Result<Option<Variables>, RollbackError> {
    let names = differing_variables(state, target);
    let mut stored = Variables::clone(&stacks::record(state, &target.stack).variables);

    match (choice, &target.input) {
        _ if names.is_empty() => {}
        (Some(choice), _) if differing_values(state, target).is_empty() => {
            if choice == VariableChoice::Keep {
                keep_secrets(state, target);
            }
        }
        (Some(VariableChoice::Replace), Some(input)) => {
            stored.take(&input.variables, &input.outdated(&stored))
        }
        (Some(VariableChoice::Replace), None) => restore_values(state, target, &mut stored),
        (Some(VariableChoice::Keep), input) if input.as_ref().is_none_or(|it| it.files.is_none()) => {
            keep_environment(state, target);
            keep_secrets(state, target);
        }
        // Only a client can render the files again.
        (Some(VariableChoice::Keep) | None, _) => {
            return Err(RollbackError::Variables {
                stack: target.stack.clone(),
                number: target.number,
                names,
            });
        }
    }
    Ok(state.stacks().get(&target.stack).map(|_| stored))
}

/// Names the variables of a service that change, which includes those from the repository.
pub(super) fn environment_warning(state: &State, service: &ReleaseService) -> Option<String> {
    stacks::settings_of(state, &service.spec)?;
    let names = Vec::from_iter(changes(state, &service.spec).into_iter().map(|change| change.name));

    (!names.is_empty()).then(|| format!("{} gets the earlier values of {}", service.key, names.join(", ")))
}

/// A variable of a container that has another value in an earlier spec.
struct Change<'a> {
    name: &'a str,
    current: &'a str,
    earlier: &'a str,
}

fn changes<'a>(state: &'a State, earlier: &'a ServiceSpec) -> Vec<Change<'a>> {
    let Some(service) = state.service_named(&earlier.name) else { return Vec::new() };
    let current = environment(&service.spec);

    let change = |(name, earlier)| Some(Change { name, current: current.get(name)?, earlier });
    environment(earlier).into_iter().filter_map(change).filter(|it| it.current != it.earlier).collect()
}

fn environment(spec: &ServiceSpec) -> BTreeMap<&str, &str> {
    spec.task.container.env.iter().filter_map(|line| line.split_once('=')).collect()
}

fn keep_environment(state: &State, target: &mut Release) {
    target.input = None;

    for service in &mut target.services {
        let Some(deployed) = state.service_named(&service.spec.name) else { continue };
        let current = environment(&deployed.spec);

        for line in &mut Arc::make_mut(&mut Arc::make_mut(service).spec.task).container.env {
            if let Some((name, value)) =
                line.split_once('=').and_then(|(name, _)| current.get_key_value(name))
            {
                *line = format!("{name}={value}");
            }
        }
    }
}

/// Restores the values that a container has as a whole. The next deployment compares the others with
/// the services, because the variables are no longer complete.
fn restore_values(state: &State, target: &Release, stored: &mut Variables) {
    let changes = Vec::from_iter(target.services.iter().flat_map(|service| changes(state, &service.spec)));

    for (name, variable) in stored.sets.values_mut().flatten() {
        let candidates = || changes.iter().filter(|change| change.current == variable.value);
        // A short value such as `1` can be that of an unrelated variable.
        let found =
            candidates().find(|it| it.name == name).or_else(|| candidates().find(|it| it.current.len() >= 8));

        if let Some(change) = found {
            *variable = Variable { value: change.earlier.to_owned(), is_override: false };
        } else if changes.iter().any(|change| change.current.contains(&variable.value)) {
            variable.is_override = false;
        }
    }
    stored.is_complete = false;
}
