//! Changes the variables or the host names of a stack, and renders its running code with them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use shoal_api_types::v1::operations::PutVariables;
use shoal_api_types::v1::{FieldChange, Release, ReleaseCode, StoredStack};
use shoal_api_types::{Service, ServiceSpec};
use shoal_model::variables::{self, Key, Variables};

use super::edit::{EditError, Editor};
use super::record::Record;
use super::replay::{Replay, Replayed};
use super::settings::check_removed_routes;
use super::variables::{containing_replaced, data_warnings};
use crate::Error;
use crate::api::{Transport, compute};
use crate::compose::{Project, VariableFile, parse_variables};
use crate::objects::list_in_stack;
use crate::submission::{Options, Submission};

/// The name of the replica count in a list of changes.
const REPLICAS: &str = "deploy.replicas";

/// New values by name. `None` removes a variable.
pub type Values = BTreeMap<String, Option<String>>;

/// Why a change is not possible.
#[derive(Debug, thiserror::Error)]
pub enum ChangeError {
    #[error(transparent)]
    Variable(#[from] EditError),
    /// A host name is invalid.
    #[error("{0}")]
    Route(String),
    #[error(transparent)]
    Other(#[from] Error),
}

type Result<T> = std::result::Result<T, ChangeError>;

fn failed<T>(message: String) -> Result<T> {
    Err(Error::Failed(message).into())
}

/// An edit that needs no checkout. Without values and routes, it releases the pending variables.
#[derive(Default)]
pub struct Change {
    pub stack: String,
    pub values: Values,
    /// The only set of variables to consider.
    pub path: Option<String>,
    /// Whether a name that has different values in several sets is changed in all of them.
    pub is_everywhere: bool,
    /// Whether to leave out what the live release does not use. A file can have personal tokens.
    pub omits_unused: bool,
    /// Values of `shoal deploy --route`.
    pub routes: Vec<String>,
    /// Whether the values are only stored, although they could be released.
    pub is_deferred: bool,
    /// The name of the person for the release's history. May be empty.
    pub person: String,
    /// The time for loading the release's files. A server sets it, because a tenant has written them.
    pub time_limit: Option<Duration>,
}

/// What a change amounts to. Its request fails if the stack has changed since its record was read.
pub struct Prepared {
    pub action: Action,
    /// The variables that the user has named, separated by commas.
    pub names: String,
    /// Whether deployments ignore untracked files from this change on.
    pub is_first_edit: bool,
}

pub enum Action {
    /// No variable is pending.
    Nothing,
    Store {
        operation: PutVariables,
        /// Why the services do not get the values, if they use them.
        pending: Option<String>,
    },
    Release(Box<Submission>),
}

fn list(keys: &BTreeSet<Key>) -> String {
    variables::names(keys).join(", ")
}

/// Returns the variables in the text of a file like `.env`.
///
/// # Errors
/// Returns the number of the line, if the problem has one, and a message without any value.
pub fn values_of_file(text: &str) -> std::result::Result<Values, (Option<usize>, String)> {
    let VariableFile { values, is_incomplete } =
        parse_variables(text).map_err(|(line, it)| (Some(line), it))?;

    // The name of such a variable can be the end of a password.
    if is_incomplete {
        let problem =
            "a value has a $ before a variable that the file does not set: put that value in single quotes";
        return Err((None, problem.to_owned()));
    }
    if values.is_empty() {
        return Err((None, "it has no variables: expected lines of NAME=VALUE".to_owned()));
    }
    Ok(values.into_iter().map(|(name, value)| (name, Some(value))).collect())
}

/// The stack as it was read, and its variables after the change.
struct Edited<'a> {
    record: &'a Record,
    deployed: &'a [ServiceSpec],
    variables: Variables,
    named: BTreeSet<Key>,
}

impl Change {
    /// Decides whether the change is released or only stored. Writes nothing.
    ///
    /// # Errors
    /// Fails if the change is invalid, or if it can be neither released nor stored.
    pub async fn prepare(&self, api: &dyn Transport, record: &Record) -> Result<Prepared> {
        let stack = &self.stack;
        let services: Vec<Service> = list_in_stack(api, "/services?", stack).await?;
        let deployed = Vec::from_iter(services.iter().map(|service| service.spec().clone()));

        let (live, settings) = (record.stack.live_release.as_ref(), record.stack.settings.as_ref());
        if live.map_or_else(|| settings.is_none() && !deployed.is_empty(), |it| it.project.is_none()) {
            return failed(format!(
                "{stack} was deployed from a stack file, which has no stored variables: `shoal env` is for `shoal deploy`"
            ));
        }

        let replay = match live {
            Some(live) => {
                Replay::open(api, stack, live.number, settings.cloned().unwrap_or_default()).await?
            }
            None => None,
        };
        let (mut variables, named) = self.edit(api, record, replay.as_ref())?;
        variables.is_complete |= deployed.is_empty() && settings.is_none();

        let stale = containing_replaced(&record.variables, &variables);
        if !stale.is_empty() {
            api.warn(format!("the earlier value is still a part of {}: set that too", list(&stale)));
        }

        let edited = Edited { record, deployed: &deployed, variables, named };
        let action = match (live, replay) {
            (Some(live), Some(replay)) => Box::pin(self.decide(api, &edited, live, replay)).await?,
            (Some(live), None) => self
                .store(&edited, Some(format!("release {} has not stored its Compose files", live.number)))?,
            (None, _) => {
                self.store(&edited, Some(format!("{stack} runs no release that could be updated")))?
            }
        };

        let is_first_edit = edited.variables.is_only_source() && !record.variables.is_only_source();
        Ok(Prepared { action, names: list(&edited.named), is_first_edit })
    }

    fn edit(
        &self,
        api: &dyn Transport,
        record: &Record,
        replay: Option<&Replay>,
    ) -> Result<(Variables, BTreeSet<Key>)> {
        let editor = Editor {
            stored: &record.variables,
            usage: replay.map(|it| &it.usage),
            path: self.path.as_deref(),
        };

        let (values, omitted): (Values, Values) = self
            .values
            .clone()
            .into_iter()
            .partition(|(name, _)| !self.omits_unused || editor.would_use(name));
        if !omitted.is_empty() {
            let names = Vec::from_iter(omitted.into_keys()).join(", ");
            let note = format!("the project does not use {names}: `shoal env set` stores them nevertheless");
            if values.is_empty() {
                return failed(format!("{note}\nNothing was changed."));
            }
            api.warn(format!("leaving out some variables, because {note}"));
        }

        if values.is_empty() {
            return Ok((record.variables.clone(), BTreeSet::new()));
        }

        match editor.apply(&values) {
            Err(EditError::Ambiguous { paths, .. }) if self.is_everywhere => {
                let (mut variables, mut named) = (record.variables.clone(), BTreeSet::new());
                for path in &paths {
                    let (edited, keys) =
                        Editor { stored: &variables, path: Some(path), ..editor }.apply(&values)?;
                    variables = edited;
                    named.extend(keys);
                }
                Ok((variables, named))
            }
            result => Ok(result?),
        }
    }

    async fn decide(
        &self,
        api: &dyn Transport,
        edited: &Edited<'_>,
        live: &Release,
        replay: Replay,
    ) -> Result<Action> {
        let Edited { record, deployed, variables, named } = edited;
        let (old_settings, changes_routes) = (replay.settings().clone(), !self.routes.is_empty());

        // Invalid values are rejected even if they are only stored.
        let (replay, hosts, replayed) = self.render(api, edited, replay).await?;
        check_removed_routes(&replayed.project, &self.routes).map_err(ChangeError::Route)?;
        if changes_routes && *replay.settings() == old_settings {
            return Err(ChangeError::Route("the stack has these host names already".to_owned()));
        }

        let (used, mut unused): (BTreeSet<Key>, BTreeSet<Key>) =
            named.iter().cloned().partition(|it| replay.usage.has(it));
        unused.retain(|key| used.iter().all(|it| it.name != key.name));
        if !unused.is_empty() && self.values.values().all(Option::is_some) {
            api.warn(format!("release {} does not use {}", live.number, list(&unused)));
        }

        let applies_pending = self.values.is_empty() && !changes_routes;
        if applies_pending && !replayed.held.is_empty() || !replayed.held.is_disjoint(named) {
            let reason =
                format!("a change of {} needs a build, or files of the checkout", list(&replayed.held));
            return self.store(edited, Some(reason));
        }

        let mut changed = replay.variables.difference(variables);
        changed.retain(|key| replay.usage.has(key) && !replayed.held.contains(key));
        // A failed release or a direct change can have left other values in the services.
        let has_drifted = live.drift.iter().flat_map(|it| &it.fields).any(is_variable);
        let differs = !changed.is_empty() || !record.stack.pending.is_empty() || has_drifted;

        if !changes_routes && !(differs && (applies_pending || !used.is_empty())) {
            return self.store(edited, None);
        }
        if self.is_deferred {
            return self.store(edited, Some("--no-deploy was given".to_owned()));
        }
        if !replayed.unset.is_empty() {
            return failed(format!(
                "the project still uses {}: remove that from its files first, or set an empty value\nNothing was changed.",
                Vec::from_iter(replayed.unset).join(", ")
            ));
        }

        let undone = undone_changes(&record.stack, live).join(", ");
        if !undone.is_empty() {
            let reason =
                format!("a release would undo the changes of {undone} since release {}", live.number);
            return self.store(edited, Some(reason));
        }

        changed.retain(|key| !named.contains(key));
        if !self.values.is_empty() && !changed.is_empty() {
            api.warn(format!("the release also applies the pending {}", list(&changed)));
        }

        let options = Options {
            granted_hosts: hosts,
            settings: Some(replay.settings().clone()),
            ..self.options(edited, live)
        };
        let Replayed { mut project, input, .. } = replayed;

        keep_scale(&mut project, live, deployed);
        let warnings = [data_warnings(&project, deployed), std::mem::take(&mut project.warnings)];
        warnings.into_iter().flatten().for_each(|warning| api.warn(warning));

        let submission =
            Submission::prepare(api, &self.stack, project, Options { input: Some(input), ..options }).await?;
        Ok(Action::Release(Box::new(submission)))
    }

    /// Also returns the hosts that the routes add.
    async fn render(
        &self,
        api: &dyn Transport,
        edited: &Edited<'_>,
        mut replay: Replay,
    ) -> Result<(Replay, Vec<String>, Replayed)> {
        // Someone may have saved variables in order to release them later.
        let is_for_routes = self.values.is_empty() && !self.routes.is_empty();
        let variables = if is_for_routes { &replay.variables } else { &edited.variables }.clone();
        let (deployed, routes, time_limit) = (edited.deployed.to_vec(), self.routes.clone(), self.time_limit);

        let render = move || {
            replay.deadline = time_limit.map(|limit| Instant::now() + limit);
            let hosts = replay.change_routes(&deployed, &routes)?.map_err(ChangeError::Route)?;
            let replayed = replay.render(&variables)?;
            Ok((replay, hosts, replayed))
        };
        compute(api, render).await?
    }

    fn options(&self, Edited { record, variables, .. }: &Edited<'_>, live: &Release) -> Options {
        Options {
            commit: Some(live.commit.clone()).filter(|it| !it.is_empty()),
            code: Some(ReleaseCode { person: self.person.clone(), ..live.code.clone().unwrap_or_default() }),
            variables: Some(record.replacement(variables)),
            expected_release: Some(record.stack.latest_release),
            keep_images: true,
            ..Options::default()
        }
    }

    /// `pending` is why the services do not get the change. Only variables can wait for a deployment.
    fn store(&self, edited: &Edited<'_>, pending: Option<String>) -> Result<Action> {
        let stack = &self.stack;
        if !self.values.is_empty() {
            let request = edited.record.replacement(&edited.variables);
            return Ok(Action::Store { operation: PutVariables { name: stack.clone(), request }, pending });
        }

        let Some(reason) = pending else { return Ok(Action::Nothing) };
        let what = if self.routes.is_empty() { "apply the variables" } else { "change the host names" };
        let flags = String::from_iter(self.routes.iter().map(|route| format!(" --route {route}")));
        failed(format!("failed to {what}, because {reason}: run `shoal deploy -p {stack}{flags}`"))
    }
}

/// Returns the services that were changed after the `live` release, other than by scaling or by the
/// variables of a failed release.
fn undone_changes<'a>(stack: &StoredStack, live: &'a Release) -> Vec<&'a str> {
    let has_failed = stack.latest_release > live.number && !stack.pending.is_empty();
    let is_kept = |it: &FieldChange| it.field == REPLICAS || has_failed && is_variable(it);

    let changed = live.drift.iter().filter(|it| it.action == "remove" || !it.fields.iter().all(is_kept));
    changed.map(|service| service.name.as_str()).collect()
}

fn is_variable(change: &FieldChange) -> bool {
    change.field.starts_with("environment.")
}

/// Keeps the replica counts that users have set directly, unless a variable changes them.
fn keep_scale(project: &mut Project, live: &Release, deployed: &[ServiceSpec]) {
    for service in &mut project.services {
        let replicas = service.spec.mode.as_ref().and_then(|mode| mode.replicated.as_ref()?.replicas);
        let mut fields = live.drift.iter().filter(|it| it.name == service.key).flat_map(|it| &it.fields);

        if fields.any(|it| it.field == REPLICAS && it.from.parse().ok() == replicas)
            && let Some(spec) = deployed.iter().find(|it| it.name() == service.name)
        {
            service.spec.mode.clone_from(&spec.mode);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::api::decode;

    #[test]
    fn direct_change_of_a_service_is_not_undone() {
        let undone = |field: &str, latest_release| {
            let live: Release =
                decode(&json!({"Number": 1, "Drift": [{"Name": "web", "Fields": [{"Field": field}]}]}))
                    .unwrap();
            let stack = StoredStack { latest_release, pending: vec!["A".into()], ..StoredStack::default() };
            !undone_changes(&stack, &live).is_empty()
        };

        assert!(undone("image", 1) && undone("image", 2) && undone("environment.A", 1));
        assert!(!undone("deploy.replicas", 1) && !undone("environment.A", 2));
    }
}
