//! `shoal stack deploy`: deploys services in dependency order and watches them concurrently.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use serde_json::Value;
use shoal_api_types::{NetworkCreated, ServiceCreated, ServiceSpec};
use shoal_stack::changes::{Changes, Deployed, Versions};
use shoal_stack::objects::check_name;
use tokio::sync::{Mutex, watch};

use super::{invalid, load, profiles, warn};
use crate::args::StackDeploy;
use crate::client::{Client, encode};
use crate::compose::{self, Condition, Project, Service};
use crate::error::{CliError, Outcome};
use crate::objects::decode;
use crate::progress::{Goal, ProgressDisplay, Stage, Watch, is_scheduled};
use crate::versions::Step;
use crate::{output, registry};

pub(super) async fn deploy(client: &Client, flags: &StackDeploy) -> Outcome {
    let mut loaded = load(&flags.files)?;
    let stack = flags.stack.clone().or_else(|| loaded.name()).ok_or_else(|| {
        CliError::Usage(
            "stack name is required: run `shoal stack deploy NAME`, or set name: NAME in the file".into(),
        )
    })?;
    check_name(&stack).map_err(CliError::Usage)?;
    let mut project = compose::project(&mut loaded, &stack, &profiles(&flags.files)).map_err(invalid)?;
    warn(&loaded, &project.warnings);
    if flags.with_registry_auth {
        for service in &mut project.services {
            service.registry_auth = registry::auth_for(service.image())?;
        }
    }
    tokio::select! {
        biased;
        _ = tokio::signal::ctrl_c() => Err(CliError::NotConverged(format!(
            "stopped watching {stack}: services that were still waiting will not be deployed. Run \
             `shoal stack ps {stack}` to see the others."
        ))),
        done = Box::pin(perform(client, &stack, project, flags)) => done,
    }
}

async fn perform(client: &Client, stack: &str, project: Project, flags: &StackDeploy) -> Outcome {
    let has_dependencies = project.services.iter().any(|service| !service.needs.is_empty());
    if has_dependencies && client.is_planning() {
        print_status!(
            "warning: a plan changes all services at once: use `shoal stack deploy` to follow the \
             order of depends_on"
        );
    } else if has_dependencies && flags.converge.detach {
        print_status!("warning: --detach deploys all services at once and does not wait for depends_on");
    }
    let changes = Changes::prepare(client, stack, project, flags.prune).await?;
    changes.validate(client).await?;
    if !flags.converge.detach && !client.is_planning() {
        changes.check_order()?;
    }

    for (network, request) in &changes.networks {
        let created = decode::<NetworkCreated>(&request.send(client).await?)?;
        output::print(&format!("created network {}", network.name));
        if !created.warning.is_empty() {
            print_status!("warning: network {}: {}", network.name, created.warning);
        }
    }
    let mut versions = Versions::new();
    for (content, step) in &changes.contents {
        let version = step.perform(client).await?;
        if matches!(step, Step::Create(_)) {
            output::print(&format!("created {} {}", content.kind.singular(), version.name));
        }
        versions.insert((content.kind, content.key.clone()), version);
    }
    for (name, request) in &changes.removals {
        request.send(client).await?;
        output::print(&format!("removed service {name}"));
    }
    let progress_display = ProgressDisplay::new(flags.converge.quiet);
    Run { client, flags, changes: &changes, versions, progress_display, turn: Mutex::new(()) }.all().await?;
    Ok(changes.prune_versions(client).await?)
}

/// Deployment stage of each service, by key.
type Stages<'a> = BTreeMap<&'a str, watch::Sender<Stage>>;

struct Run<'a> {
    client: &'a Client,
    flags: &'a StackDeploy,
    changes: &'a Changes,
    versions: Versions,
    progress_display: ProgressDisplay,
    /// Serializes the writes, so that they keep the order in which they were validated.
    turn: Mutex<()>,
}

impl Run<'_> {
    /// Deploys all services and, unless detached, waits for them.
    async fn all(&self) -> Outcome {
        let services = &self.changes.services;
        if self.flags.converge.detach {
            for service in services {
                self.apply(service).await?;
            }
            return Ok(());
        }
        let stages: Stages<'_> =
            services.iter().map(|service| (service.key.as_str(), watch::channel(Stage::Waiting).0)).collect();
        let needs = || services.iter().flat_map(|service| &service.needs);
        let must_complete = |key: &String| needs().any(|need| need == (key, &Condition::Completed));
        let one = |service| self.one(service, &stages, must_complete(&service.key));
        let outcomes = join_all(services.iter().map(one)).await;
        let failures: Vec<CliError> = outcomes.into_iter().filter_map(Result::err).collect();
        let mut failures = failures.into_iter();
        let Some(first) = failures.next() else { return Ok(()) };
        failures.for_each(|failure| print_status!("{failure}"));
        Err(first)
    }

    async fn one(&self, service: &Service, stages: &Stages<'_>, must_complete: bool) -> Outcome {
        let stage = &stages[service.key.as_str()];
        let outcome = self.deploy_and_watch(service, stages, stage, must_complete).await;
        if outcome.is_err() {
            stage.send_replace(Stage::Failed);
        }
        outcome
    }

    async fn deploy_and_watch(
        &self,
        service: &Service,
        stages: &Stages<'_>,
        stage: &watch::Sender<Stage>,
        must_complete: bool,
    ) -> Outcome {
        let name = &service.name;
        let needs = service.needs.iter().map(|(needed, condition)| match condition {
            Condition::Started => (needed, Stage::Started),
            Condition::Healthy => (needed, Stage::Healthy),
            Condition::Completed => (needed, Stage::Completed),
        });
        for (needed, wanted) in
            self.changes.port_owners(service).map(|key| (key, Stage::Submitted)).chain(needs)
        {
            let Some(needed_stage) = stages.get(needed.as_str()) else { continue };
            let mut changes = needed_stage.subscribe();
            let reached = changes.wait_for(|stage| *stage >= wanted).await;
            if reached.is_ok_and(|stage| *stage == Stage::Failed) {
                return Err(CliError::Failed(format!(
                    "{name} was not deployed: it depends on {needed}, which failed"
                )));
            }
        }
        let (id, is_changed) = self.apply(service).await?;
        stage.send_if_modified(|stage| {
            let is_first = *stage == Stage::Waiting;
            *stage = Stage::Submitted.max(*stage);
            is_first
        });
        let spec: ServiceSpec = decode(&service.spec)?;
        if is_scheduled(&spec) {
            return Ok(());
        }
        let goal = if must_complete || spec.is_job() { Goal::Finished } else { Goal::Stable };
        let watch = Watch::new(self.client, &id, name, &self.flags.converge)
            .on(&self.progress_display)
            .notifying(stage);
        let watch = if self.changes.existing.contains_key(name) { watch } else { watch.for_new_service() };
        let watch = if is_changed { watch } else { watch.of_unchanged_service() };
        watch.until(goal).await
    }

    /// Creates or updates a service. Returns its ID and whether it changed.
    async fn apply(&self, service: &Service) -> Outcome<(String, bool)> {
        let _permit = self.turn.lock().await;
        let name = &service.name;
        let rejected = |error| CliError::Failed(format!("{name}: {error}"));
        let Some(existing) = self.changes.existing.get(name) else {
            let request = self.changes.service_request(service, None, &self.versions);
            let created = request.send(self.client).await.map_err(rejected)?;
            self.progress_display.print(&format!("created service {name}"));
            self.warn(&created);
            return Ok((decode::<ServiceCreated>(&created)?.id, true));
        };
        // Fetch the service again, because it may have been scaled while its dependencies were
        // starting.
        let id = existing.id();
        let path = format!("/services/{}", encode(id));
        let before: Deployed = self.client.get_as(&path).await?;
        let request = self.changes.service_request(service, Some(&before), &self.versions);
        self.warn(&request.send(self.client).await.map_err(rejected)?);
        let after: Deployed = self.client.get_as(&path).await?;
        let is_changed =
            after.spec_json() != before.spec_json() || after.resolved_image != before.resolved_image;
        let is_rerun = after.job_iteration() != before.job_iteration() && !is_scheduled(after.spec());
        self.progress_display.print(&match (is_changed, is_rerun) {
            (true, _) => format!("changed service {name}"),
            (false, true) => format!("restarted job {name}"),
            (false, false) => format!("unchanged service {name}"),
        });
        Ok((id.to_owned(), is_changed || is_rerun))
    }

    fn warn(&self, response: &Value) {
        for warning in self.client.take_warnings(response) {
            self.progress_display.above(&format!("warning: {warning}"));
        }
    }
}
