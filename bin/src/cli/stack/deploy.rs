//! `shoal stack deploy`: services begin in the order of their needs, and all are watched at once.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use serde_json::Value;
use tokio::sync::watch;

use super::{load, name_in, of_stack, profiles, warn, wrong};
use crate::cli::args::StackDeploy;
use crate::cli::client::{Client, encode};
use crate::cli::compose::{self, Condition, Content, ContentSource, Kind, Network, Project, Service};
use crate::cli::content;
use crate::cli::error::{CliError, Outcome};
use crate::cli::output::{self, number, text};
use crate::cli::progress::{Board, Goal, Stage, Watch, is_job, is_scheduled};
use crate::cli::service::registry_headers;
use crate::cli::spec::json::{edit_list, put};
use crate::cli::versions::{self, Version};

pub(super) async fn deploy(client: &Client, flags: &StackDeploy) -> Outcome {
    let mut loaded = load(&flags.files)?;
    let stack = flags.stack.clone().or_else(|| name_in(&loaded)).ok_or_else(|| {
        CliError::Usage(
            "the stack has no name: write `shoal stack deploy NAME`, or name: NAME in the file".into(),
        )
    })?;
    let is_name = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
    if stack.is_empty()
        || !stack.chars().all(is_name)
        || !stack.starts_with(|c: char| c.is_ascii_alphanumeric())
    {
        return Err(CliError::Usage(format!(
            "{stack:?} is no name of a stack: letters, digits, - and _ are wanted"
        )));
    }
    let project = compose::project(&mut loaded, &stack, &profiles(&flags.files)).map_err(wrong)?;
    warn(&loaded, &project.warnings);
    tokio::select! {
        biased;
        _ = tokio::signal::ctrl_c() => Err(CliError::NotConverged(format!(
            "no longer watching {stack}: services that had not begun do not begin. `shoal stack ps {stack}` shows the others."
        ))),
        done = perform(client, &stack, project, flags) => done,
    }
}

async fn perform(client: &Client, stack: &str, project: Project, flags: &StackDeploy) -> Outcome {
    if client.is_planning() && project.services.iter().any(|service| !service.needs.is_empty()) {
        say!(
            "warning: a plan changes all services at once: `shoal stack deploy` keeps the order of depends_on"
        );
    }
    networks(client, stack, &project.networks).await?;
    let versions = contents(client, &project.contents).await?;
    let before = of_stack(client, "/services?", stack).await?;
    if flags.prune {
        let kept: BTreeSet<&str> = project.services.iter().map(|service| service.name.as_str()).collect();
        for service in before.iter().filter(|service| !kept.contains(text(service, "/Spec/Name"))) {
            client.delete(&format!("/services/{}", encode(text(service, "/ID")))).await?;
            output::print(&format!("removed service {}", text(service, "/Spec/Name")));
        }
    }
    let before = before.iter().map(|service| (text(service, "/Spec/Name"), service)).collect();
    let run = Run { client, flags, before, versions, board: Board::new(flags.converge.quiet) };
    run.all(&project.services).await?;
    let services = client.get("/services").await?;
    let own = project.contents.iter().filter(|content| content.source != ContentSource::External);
    for content in own {
        versions::prune(client, content.kind.noun(), &content.name, &services).await?;
    }
    Ok(())
}

async fn networks(client: &Client, stack: &str, wanted: &[Network]) -> Outcome {
    let there = of_stack(client, "/networks?", stack).await?;
    for network in wanted {
        let name = &network.name;
        match &network.body {
            Some(body) if !there.iter().any(|one| text(one, "/Name") == name) => {
                client.post("/networks/create", body).await?;
                output::print(&format!("created network {name}"));
            }
            Some(_) => {}
            None => match client.get(&format!("/networks/{}", encode(name))).await {
                Err(error) if error.is_missing() => {
                    return Err(CliError::Failed(format!(
                        "the network {name} is external and is not there: `shoal network create {name}` makes it"
                    )));
                }
                found => drop(found?),
            },
        }
    }
    Ok(())
}

type Versions = BTreeMap<(Kind, String), Version>;

async fn contents(client: &Client, wanted: &[Content]) -> Outcome<Versions> {
    let mut all = Versions::new();
    for content in wanted {
        let (noun, name) = (content.kind.noun(), &content.name);
        let one = noun.trim_end_matches('s');
        let bytes = match &content.source {
            ContentSource::External => {
                let found = client.get(&format!("/{noun}/{}", encode(name))).await;
                let found = match found {
                    Err(error) if error.is_missing() => {
                        return Err(CliError::Failed(format!(
                            "the {one} {name} is external and is not there: `shoal {one} create {name} FILE` makes it"
                        )));
                    }
                    found => found?,
                };
                let id = text(&found, "/ID").to_owned();
                all.insert(
                    (content.kind, content.key.clone()),
                    Version { id, name: name.clone(), is_new: false },
                );
                continue;
            }
            ContentSource::File(path) => content::read(path)
                .map_err(|error| CliError::Usage(format!("{noun}.{}.file: {error}", content.key)))?,
            ContentSource::Text(text) => text.clone().into_bytes(),
        };
        let version = versions::keep(client, noun, name, &bytes, &content.body).await?;
        if version.is_new {
            output::print(&format!("created {one} {}", version.name));
        }
        all.insert((content.kind, content.key.clone()), version);
    }
    Ok(all)
}

/// How far each service is, by key.
type Stages<'a> = BTreeMap<&'a str, watch::Sender<Stage>>;

struct Run<'a> {
    client: &'a Client,
    flags: &'a StackDeploy,
    /// The stack's services as they were, by name.
    before: BTreeMap<&'a str, &'a Value>,
    versions: Versions,
    board: Board,
}

impl Run<'_> {
    /// Bring all services to what the file says.
    async fn all(&self, services: &[Service]) -> Outcome {
        let stages: Stages<'_> =
            services.iter().map(|service| (service.key.as_str(), watch::channel(Stage::Waiting).0)).collect();
        let begun = async {
            for stage in stages.values() {
                // The senders live as long as this does.
                let _ = stage.subscribe().wait_for(|stage| *stage != Stage::Waiting).await;
            }
        };
        let needs = || services.iter().flat_map(|service| &service.needs);
        let has_to_finish = |key: &String| needs().any(|need| need == (key, &Condition::Completed));
        let one = |service| self.one(service, &stages, has_to_finish(&service.key));
        let done = join_all(services.iter().map(one));
        tokio::pin!(done);
        let outcomes = if self.flags.converge.detach {
            tokio::select! {
                biased;
                outcomes = &mut done => outcomes,
                () = begun => return Ok(()),
            }
        } else {
            done.await
        };
        let failures: Vec<CliError> = outcomes.into_iter().filter_map(Result::err).collect();
        let mut failures = failures.into_iter();
        let Some(first) = failures.next() else { return Ok(()) };
        failures.for_each(|failure| say!("{failure}"));
        Err(first)
    }

    async fn one(&self, service: &Service, stages: &Stages<'_>, has_to_finish: bool) -> Outcome {
        let stage = &stages[service.key.as_str()];
        let outcome = self.begin_and_watch(service, stages, stage, has_to_finish).await;
        if outcome.is_err() {
            stage.send_replace(Stage::Failed);
        }
        outcome
    }

    async fn begin_and_watch(
        &self,
        service: &Service,
        stages: &Stages<'_>,
        stage: &watch::Sender<Stage>,
        has_to_finish: bool,
    ) -> Outcome {
        let name = &service.name;
        for (needed, condition) in service.needs.iter().filter(|_| !self.client.is_planning()) {
            let Some(needed_stage) = stages.get(needed.as_str()) else { continue };
            let wanted = match condition {
                Condition::Started => Stage::Started,
                Condition::Healthy => Stage::Healthy,
                Condition::Completed => Stage::Completed,
            };
            let mut changes = needed_stage.subscribe();
            let reached = changes.wait_for(|stage| *stage >= wanted).await;
            if reached.is_ok_and(|stage| *stage == Stage::Failed) {
                return Err(CliError::Failed(format!(
                    "{name} was not begun: it depends on {needed}, which failed"
                )));
            }
        }
        let (id, is_changed) = self.apply(service).await?;
        stage.send_if_modified(|stage| {
            let is_first = *stage == Stage::Waiting;
            *stage = Stage::Begun.max(*stage);
            is_first
        });
        if self.client.is_planning() || is_scheduled(&service.spec) {
            return Ok(());
        }
        let goal = match (has_to_finish || is_job(&service.spec), is_changed) {
            (true, _) => Goal::Finished,
            (false, true) => Goal::Stable,
            (false, false) => Goal::Reached,
        };
        let watch = Watch::new(self.client, &id, name, &self.flags.converge).on(&self.board).telling(stage);
        let watch = if self.before.contains_key(name.as_str()) { watch } else { watch.of_new_service() };
        watch.until(goal).await
    }

    /// Create or change a service. It tells its id, and whether there was anything to do.
    async fn apply(&self, service: &Service) -> Outcome<(String, bool)> {
        let mut spec = service.spec.clone();
        for kind in [Kind::Secret, Kind::Config] {
            let grants = service.grants.iter().filter(|grant| grant.kind == kind).filter_map(|grant| {
                let version = self.versions.get(&(kind, grant.key.clone()))?;
                Some(versions::grant(kind.noun(), version, &grant.file))
            });
            let grants: Vec<Value> = grants.collect();
            edit_list(&mut spec, versions::names(kind.noun()).list, |list| list.extend(grants));
        }
        let image = text(&spec, "/TaskTemplate/ContainerSpec/Image");
        let headers = registry_headers(self.flags.with_registry_auth, image)?;
        let name = &service.name;
        let Some(before) = self.before.get(name.as_str()) else {
            let created = self.client.post_with("/services/create", &headers, &spec).await;
            let created = created.map_err(|error| CliError::Failed(format!("{name}: {error}")))?;
            self.board.print(&format!("created service {name}"));
            // The warning about a schedule applies to Docker's client only.
            if !is_scheduled(&spec) {
                self.warn(&created);
            }
            return Ok((text(&created, "/ID").to_owned(), true));
        };
        // What was asked for by hand stays, as long as the file says nothing of it.
        if !service.names_replicas
            && let Some(replicas) = number(before, "/Spec/Mode/Replicated/Replicas")
            && spec.pointer("/Mode/Replicated").is_some()
        {
            put(&mut spec, "Mode/Replicated/Replicas", replicas);
        }
        if let Some(forced) = number(before, "/Spec/TaskTemplate/ForceUpdate") {
            put(&mut spec, "TaskTemplate/ForceUpdate", forced);
        }
        let (id, version) = (text(before, "/ID"), number(before, "/Version/Index").unwrap_or_default());
        let path = format!("/services/{}/update?version={version}", encode(id));
        let updated = self.client.post_with(&path, &headers, &spec).await;
        self.warn(&updated.map_err(|error| CliError::Failed(format!("{name}: {error}")))?);
        let after = self.client.get(&format!("/services/{}", encode(id))).await?;
        let is_changed = after.get("Spec") != before.get("Spec");
        self.board.print(&format!("{} service {name}", if is_changed { "changed" } else { "unchanged" }));
        Ok((id.to_owned(), is_changed))
    }

    fn warn(&self, response: &Value) {
        for warning in output::items(&response["Warnings"]).iter().filter_map(Value::as_str) {
            self.board.above(&format!("warning: {warning}"));
        }
    }
}
