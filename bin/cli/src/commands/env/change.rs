//! Changes the variables of a stack, and releases its running code with them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_api_types::v1::operations::PutVariables;
use shoal_api_types::v1::{FieldChange, Release, StoredStack};
use shoal_api_types::{Service, ServiceSpec};
use shoal_model::Backoff;
use shoal_model::variables::{self, Key, Variables};
use shoal_stack::compose::Project;
use shoal_stack::deploy::edit::Editor;
use shoal_stack::deploy::record::Record;
use shoal_stack::deploy::replay::{Replay, Replayed};
use shoal_stack::deploy::variables::{containing_replaced, data_warnings};
use shoal_stack::objects::list_in_stack;
use shoal_stack::submission::{Options, Submission};
use tokio::time::{Instant, sleep};

use crate::args::ConvergeArgs;
use crate::client::Client;
use crate::commands::plan::render;
use crate::commands::stack::code::Code;
use crate::commands::stack::deploy::release;
use crate::error::{CliError, Outcome};
use crate::output;
use crate::progress::{POLL_MAX, time_limit};

/// The number of times that other edits and releases may come first.
const ATTEMPTS_MAX: usize = 20;
/// The name of the replica count in a list of changes.
const REPLICAS: &str = "deploy.replicas";
const RETRY: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));

/// New values by name. `None` removes a variable.
pub(crate) type Values = BTreeMap<String, Option<String>>;

pub(crate) struct Change<'a> {
    pub(crate) stack: String,
    /// Empty if only the pending variables are released.
    pub(crate) values: Values,
    pub(crate) path: Option<&'a str>,
    /// Whether to leave out what the live release does not use. A file can have personal tokens.
    pub(crate) omits_unused: bool,
    /// Set if the change is released at once.
    pub(crate) release: Option<&'a ConvergeArgs>,
}

pub(super) fn too_old() -> CliError {
    CliError::failed("the cluster stores no variables: upgrade it to Shoal 0.5")
}

fn list(keys: &BTreeSet<Key>) -> String {
    variables::names(keys).join(", ")
}

impl Change<'_> {
    /// Applies the change to the newest variables, so that it undoes no other edit.
    pub(crate) async fn run(&self, client: &Client) -> Outcome {
        let (mut attempt, mut backoff) = (1, RETRY);
        loop {
            match Box::pin(self.attempt(client)).await {
                Err(error) if error.is_outdated() && attempt < ATTEMPTS_MAX => {
                    sleep(backoff.next_delay()).await
                }
                result => return result,
            }
            attempt += 1;
        }
    }

    async fn attempt(&self, client: &Client) -> Outcome {
        let stack = &self.stack;
        let record = self.settled_record(client).await?;
        let services: Vec<Service> = list_in_stack(client, "/services?", stack).await?;

        let live = record.stack.live_release.as_ref();
        let is_stack_file = live.map_or_else(
            || record.stack.settings.is_none() && !services.is_empty(),
            |it| it.project.is_none(),
        );
        if is_stack_file {
            return Err(CliError::Failed(format!(
                "{stack} was deployed from a stack file, which has no stored variables: `shoal env` is for `shoal deploy`"
            )));
        }

        let settings = record.stack.settings.clone().unwrap_or_default();
        let replay = match live {
            Some(live) => Replay::open(client, stack, live.number, settings).await?,
            None => None,
        };
        let (mut variables, named) = self.edited(&record, replay.as_ref())?;
        variables.is_complete |= services.is_empty() && record.stack.settings.is_none();

        let stale = containing_replaced(&record.variables, &variables);
        if !stale.is_empty() {
            client.warn_once(&format!("the earlier value is still a part of {}: set that too", list(&stale)));
        }

        let Some((live, replay)) = live.zip(replay) else {
            let reason = live.map_or_else(
                || format!("{stack} runs no release that could be updated"),
                |it| format!("release {} has not stored its Compose files", it.number),
            );
            return self.store(client, &record, &variables, &named, Some(reason)).await;
        };

        // Invalid values are rejected even if they are only stored.
        let replayed = replay.render(&variables)?;
        let (used, unused): (BTreeSet<Key>, BTreeSet<Key>) =
            named.iter().cloned().partition(|it| replay.usage.has(it));
        let unused =
            BTreeSet::from_iter(unused.into_iter().filter(|key| used.iter().all(|it| it.name != key.name)));
        if !unused.is_empty() && self.values.values().all(Option::is_some) {
            print_status!("warning: release {} does not use {}", live.number, list(&unused));
        }

        let is_blocked = if self.values.is_empty() {
            !replayed.held.is_empty()
        } else {
            !replayed.held.is_disjoint(&named)
        };
        if is_blocked {
            let reason =
                format!("a change of {} needs a build, or files of the checkout", list(&replayed.held));
            return self.store(client, &record, &variables, &named, Some(reason)).await;
        }

        let mut changed = replay.variables.difference(&variables);
        changed.retain(|key| replay.usage.has(key) && !replayed.held.contains(key));
        // A failed release or a direct change can have left other values in the services.
        let has_drifted = live.drift.iter().flat_map(|it| &it.fields).any(is_variable);
        let differs = !changed.is_empty() || !record.stack.pending.is_empty() || has_drifted;
        let is_concerned = differs && (self.values.is_empty() || !used.is_empty());

        let undone = undone_changes(&record.stack, live).join(", ");
        match self.release {
            Some(_) if is_concerned && !replayed.unset.is_empty() => Err(CliError::Failed(format!(
                "the project still uses {}: remove that from its files first, or set an empty value\nNothing was changed.",
                Vec::from_iter(replayed.unset).join(", ")
            ))),
            Some(_) if is_concerned && !undone.is_empty() => {
                let reason =
                    format!("a release would undo the changes of {undone} since release {}", live.number);
                self.store(client, &record, &variables, &named, Some(reason)).await
            }
            Some(flags) if is_concerned => {
                let deployment =
                    Deployment { record: &record, live, services: &services, variables: &variables };
                Box::pin(deployment.release(client, replayed, flags)).await
            }
            _ => {
                let reason = is_concerned.then(|| "--no-deploy was given".to_owned());
                self.store(client, &record, &variables, &named, reason).await
            }
        }
    }

    /// Waits for a release in progress, whose result decides which code has to be rendered.
    async fn settled_record(&self, client: &Client) -> Outcome<Record> {
        let started = Instant::now();
        let mut awaited = None;

        loop {
            let record = Record::fetch(client, &self.stack, &self.stack).await?;
            if record.is_legacy {
                return Err(too_old());
            }
            let Some((release, flags)) = record.unfinished_release().zip(self.release) else {
                return Ok(record);
            };

            let number = release.number;
            if release.phase == "awaiting_promotion"
                || time_limit(flags).is_some_and(|it| started.elapsed() > it)
            {
                return Err(CliError::Failed(format!(
                    "release {number} of {} is in progress: finish or cancel it, or pass --no-deploy\nNothing was changed.",
                    self.stack
                )));
            }

            if awaited.replace(number) != Some(number) {
                print_status!("Waiting for release {number} of {} to end", self.stack);
            }
            sleep(POLL_MAX).await;
        }
    }

    fn edited(&self, record: &Record, replay: Option<&Replay>) -> Outcome<(Variables, BTreeSet<Key>)> {
        let editor = Editor { stored: &record.variables, usage: replay.map(|it| &it.usage), path: self.path };

        let (values, omitted): (Values, Values) = self
            .values
            .clone()
            .into_iter()
            .partition(|(name, _)| !self.omits_unused || editor.would_use(name));
        if !omitted.is_empty() {
            let names = Vec::from_iter(omitted.into_keys()).join(", ");
            let note = format!("the project does not use {names}: `shoal env set` stores them nevertheless");
            if values.is_empty() {
                return Err(CliError::Failed(format!("{note}\nNothing was changed.")));
            }
            print_status!("Leaving out some variables, because {note}.");
        }

        if values.is_empty() {
            return Ok((record.variables.clone(), BTreeSet::new()));
        }
        editor.apply(&values).map_err(|error| CliError::Usage(error.to_string()))
    }

    /// Stores the variables without a release. `pending` is why the services do not get them.
    async fn store(
        &self,
        client: &Client,
        record: &Record,
        variables: &Variables,
        named: &BTreeSet<Key>,
        pending: Option<String>,
    ) -> Outcome {
        let stack = &self.stack;
        if self.values.is_empty() {
            let Some(reason) = pending else {
                output::print(&format!("{stack} has no pending variables"));
                return Ok(());
            };
            return Err(CliError::Failed(format!(
                "failed to apply the variables, because {reason}: run `shoal deploy -p {stack}`"
            )));
        }

        client.call(PutVariables { name: stack.clone(), request: record.replacement(variables) }).await?;
        let verb = if self.values.values().all(Option::is_none) { "removed" } else { "stored" };
        output::print(&format!("{verb} {} in {stack}", list(named)));

        if let Some(reason) = pending {
            print_status!("The change is pending until the next deployment, because {reason}.");
        }
        report_first_edit(stack, &record.variables, variables);
        Ok(())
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

fn report_first_edit(stack: &str, before: &Variables, after: &Variables) {
    if after.is_only_source() && !before.is_only_source() {
        print_status!("From now on, the deployments of {stack} ignore .env and other untracked files.");
    }
}

/// A release of the live code with other variables.
struct Deployment<'a> {
    record: &'a Record,
    live: &'a Release,
    services: &'a [Service],
    variables: &'a Variables,
}

impl Deployment<'_> {
    async fn release(&self, client: &Client, replayed: Replayed, flags: &ConvergeArgs) -> Outcome {
        let Self { record, live, services, variables } = self;
        let Replayed { mut project, input, .. } = replayed;

        let deployed = Vec::from_iter(services.iter().map(|service| service.spec().clone()));
        keep_scale(&mut project, live, &deployed);
        let warnings = [data_warnings(&project, &deployed), std::mem::take(&mut project.warnings)];
        warnings.iter().flatten().for_each(|warning| client.warn_once(warning));

        let code = Code::of_release(live);
        let options = Options {
            commit: code.commit,
            code: Some(code.details),
            variables: Some(record.replacement(variables)),
            input: Some(input),
            settings: record.stack.settings.clone(),
            expected_release: Some(record.stack.latest_release),
            keep_images: true,
            ..Options::default()
        };
        let submission = Submission::prepare(client, &live.stack, project, options).await?;

        let mut forecast = submission.plan(client).await?.forecast.unwrap_or_default();
        forecast.objects.retain(|object| object.kind != "release");
        if forecast.has_changes {
            output::print_verbatim(&render::render(&forecast, false, render::is_colored()));
        }

        release(client, &submission, flags).await?;
        report_first_edit(&live.stack, &record.variables, variables);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::objects::fixture;

    #[test]
    fn direct_change_of_a_service_is_not_undone() {
        let undone = |field: &str, latest_release| {
            let live: Release =
                fixture(json!({"Number": 1, "Drift": [{"Name": "web", "Fields": [{"Field": field}]}]}));
            let stack = StoredStack { latest_release, pending: vec!["A".into()], ..StoredStack::default() };
            !undone_changes(&stack, &live).is_empty()
        };

        assert!(undone("image", 1) && undone("image", 2) && undone("environment.A", 1));
        assert!(!undone("deploy.replicas", 1) && !undone("environment.A", 2));
    }
}
