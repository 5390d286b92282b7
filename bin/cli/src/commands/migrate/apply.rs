//! Performs the steps of a migration.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use serde_json::Value;
use shoal_api_types::v1::Engine;

use super::network_cleanup;
use super::plan::{Group, NodeLabels, join};
use super::service::{image, replicas};
use super::standby::{is_standby, owner, released, replacement};
use super::state::{Clusters, Side, hostname, id, is_ready, is_running, may_run, name};
use super::steps::{Guard, Step, steps};
use crate::client::{Client, encode, filters};
use crate::commands::service::registry_headers;
use crate::error::{CliError, ClientError, Outcome};
use crate::objects::get_list;
use crate::output::{self, number, text};
use crate::spec::json::edit_map;

pub(super) const POLL: Duration = Duration::from_millis(100);
/// How long services must appear stopped. An orchestrator may still act on the previous spec for a
/// moment after it has accepted a new one.
const SETTLE: Duration = Duration::from_millis(300);
/// How long a created container is assumed to be starting. One that never starts may be kept in
/// the task history.
const START_GRACE: Duration = Duration::from_secs(10);
/// Interval between progress messages during a wait.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of attempts to update an object whose version keeps changing.
const UPDATE_ATTEMPTS: u32 = 20;

/// One invocation of `shoal import-swarm`.
pub(super) struct Run {
    pub(super) clusters: Clusters,
    /// Random ID with which this run marks the services that it writes.
    pub(super) id: String,
    pub(super) timeout: Duration,
    pub(super) with_registry_auth: bool,
}

impl Run {
    /// Polls until `obstacle` returns `None`. Other values are the reason for the wait.
    pub(super) async fn wait(&self, mut obstacle: impl AsyncFnMut() -> Outcome<Option<String>>) -> Outcome {
        let (started, mut report_at) = (Instant::now(), REPORT_INTERVAL);
        while let Some(obstacle) = obstacle().await? {
            if started.elapsed() >= self.timeout {
                return Err(CliError::NotConverged(format!("timed out waiting for {obstacle}")));
            }
            if started.elapsed() >= report_at {
                print_status!("waiting for {obstacle}");
                report_at += REPORT_INTERVAL;
            }
            tokio::time::sleep(POLL.max(started.elapsed() / 50)).await;
        }
        Ok(())
    }

    pub(super) async fn add_labels(&self, node: &NodeLabels) -> Outcome {
        let edit = |spec: &Value| {
            let mut spec = spec.clone();
            edit_map(&mut spec, "Labels", &node.labels, &[]);
            Some(spec)
        };
        update(
            self.clusters.client(self.clusters.to),
            &format!("/nodes/{}", encode(&node.id)),
            "",
            &[],
            edit,
        )
        .await?;
        Ok(())
    }

    pub(super) async fn migrate(&self, group: &Group) -> Outcome {
        let (to, stacks) = (self.clusters.to, join(&group.stacks, ", "));
        let mut stopped_at = None;
        for step in steps(group, to, &self.id) {
            if matches!(step, Step::Begin) {
                output::print(&format!("stopping {stacks} in {}", to.other()));
                stopped_at = Some(Instant::now());
            }
            let Err(error) = self.perform(group, step).await else { continue };
            let back = if to == Side::Shoal { "with" } else { "without" };
            let message = match stopped_at {
                None => format!("{error}\nThis run has not stopped {stacks}."),
                Some(_) => format!(
                    "{error}\nServices of {stacks} may be down. Run the command again to continue, or {back} \
                     --back to return them to {}.",
                    to.other()
                ),
            };
            return Err(match error {
                CliError::NotConverged(_) => CliError::NotConverged(message),
                _ => CliError::Failed(message),
            });
        }
        let seconds = stopped_at.map_or(0.0, |at| at.elapsed().as_secs_f64());
        output::print(&format!("moved {stacks} to {to} in {seconds:.1} s"));
        Ok(())
    }

    async fn perform(&self, group: &Group, step: Step) -> Outcome {
        match step {
            Step::Write { side, name, guard, spec } => self.write(side, &name, &guard, &spec).await,
            Step::Release { side, name } => {
                let edit = |spec: &Value| (owner(spec) == Some(&self.id)).then(|| released(spec));
                let client = self.clusters.client(side);
                update(client, &service_path(&name), "&resolveImage=changed", &[], edit).await?;
                Ok(())
            }
            Step::PinVolumes => {
                for request in &group.pins {
                    self.owned_services(group).await?;
                    request.send(&self.clusters.shoal).await?;
                }
                Ok(())
            }
            Step::Begin => Ok(()),
            Step::AwaitStop => self.await_stop(group).await,
            Step::MoveNetworks => self.move_networks(group).await,
            Step::AwaitStart => self.await_start(group).await,
        }
    }

    async fn write(&self, side: Side, name: &str, guard: &Guard, spec: &Value) -> Outcome {
        let client = self.clusters.client(side);
        // Images are resolved and credentials sent before the downtime begins.
        let is_staging = side == self.clusters.to && !matches!(guard, Guard::Owned);
        let headers = registry_headers(self.with_registry_auth && is_staging, image(spec))?;
        let query = if is_staging { "&resolveImage=always" } else { "&resolveImage=changed" };
        let written = if matches!(guard, Guard::Absent) {
            client.post_with("/services/create", &headers, spec).await.map(|_| true)
        } else {
            let edit =
                |current: &Value| guard.admits(Some(current), &self.id).then(|| replacement(current, spec));
            update(client, &service_path(name), query, &headers, edit).await
        };
        match written {
            Ok(true) => Ok(()),
            Ok(false) => Err(interference(name, side)),
            Err(error) => Err(CliError::Failed(format!("failed to write service {name} to {side}: {error}"))),
        }
    }

    /// Returns the IDs of the group's standby services in the target. Fails if this run has lost one.
    async fn owned_services(&self, group: &Group) -> Outcome<Vec<String>> {
        let to = self.clusters.to;
        let services: Vec<Value> = get_list(self.clusters.client(to), "/services").await?;
        let owned = |wanted: &str| {
            let service = services.iter().find(|service| name(service) == wanted);
            let service = service.filter(|it| Guard::Owned.admits(Some(&it["Spec"]), &self.id));
            service.map(|service| id(service).to_owned()).ok_or_else(|| interference(wanted, to))
        };
        group.starting().map(|(member, _)| owned(member.name())).collect()
    }

    async fn await_stop(&self, group: &Group) -> Outcome {
        let started = Instant::now();
        self.wait(async || {
            let is_settled = started.elapsed() >= SETTLE;
            // The target may still be stopping these services after a migration in the other direction.
            let mut ids: BTreeSet<String> = self.owned_services(group).await?.into_iter().collect();
            ids.extend(group.members.iter().map(|member| id(&member.source).to_owned()));
            for side in [Side::Swarm, Side::Shoal] {
                if let Some(task) = self.unstopped_task(side, &ids).await? {
                    return Ok(Some(task));
                }
            }
            // Swarm can report a task as ended, or delete it, while its container is still stopping.
            // Only the engines know.
            let engines = self.clusters.engines().await?;
            let has_container = |engine: &&Engine| {
                let starting = engine.starting_services.iter().filter(|_| started.elapsed() < START_GRACE);
                engine.services.iter().chain(starting).any(|service| ids.contains(service))
            };
            if let Some(engine) = engines.iter().find(has_container) {
                return Ok(Some(format!("containers on host {} to stop", engine.node)));
            }
            let responds = |host: &&String| engines.iter().any(|it| it.node == **host && it.error.is_empty());
            Ok(match group.hosts.iter().find(|host| !responds(host)) {
                Some(host) => Some(format!("host {host} to confirm that its containers have stopped")),
                None => (!is_settled).then(|| "the tasks to stop".to_owned()),
            })
        })
        .await
    }

    /// Describes a task of these services that may still run on a reachable node.
    async fn unstopped_task(&self, side: Side, services: &BTreeSet<String>) -> Outcome<Option<String>> {
        let client = self.clusters.client(side);
        let (nodes, tasks): (Vec<Value>, Vec<Value>) =
            (get_list(client, "/nodes").await?, get_list(client, "/tasks").await?);
        let tasks = tasks.iter().filter(|task| may_run(task) && services.contains(text(task, "/ServiceID")));
        let mut tasks = tasks.map(|task| (task, nodes.iter().find(|node| node["ID"] == task["NodeID"])));
        Ok(tasks.find(|(_, node)| node.is_none_or(is_ready)).map(|(task, node)| {
            format!("{side} task {} on {} to stop", id(task), node.map_or("no host", hostname))
        }))
    }

    /// An engine cannot have two networks with one name, so each is removed before it is created.
    async fn move_networks(&self, group: &Group) -> Outcome {
        let to = self.clusters.to;
        for (name, network) in &group.networks {
            let Some(id) = &network.source else { continue };
            self.wait(async || {
                self.owned_services(group).await?;
                if to == Side::Shoal {
                    network_cleanup::trigger(&self.clusters.swarm, id).await?;
                }
                match self.clusters.client(to.other()).delete(&format!("/networks/{}", encode(id))).await {
                    Err(error) if !error.is_not_found() => {
                        Ok(Some(format!("{} to remove network {name}: {error}", to.other())))
                    }
                    _ => Ok(None),
                }
            })
            .await?;
        }
        let new =
            || group.networks.iter().filter_map(|(name, network)| Some((name, network.create.as_ref()?)));
        if new().next().is_none() {
            return Ok(());
        }
        self.wait(async || {
            self.owned_services(group).await?;
            Ok(self.clusters.engines().await?.iter().find_map(|engine| {
                let (name, _) = new().find(|(name, _)| engine.networks.contains(name))?;
                Some(format!(
                    "network {name} to be removed from the engine of host {} (restart Docker there if it stays)",
                    engine.node
                ))
            }))
        })
        .await?;
        for (name, request) in new() {
            let created = self.clusters.client(to).post("/networks/create", request).await;
            created.map_err(|error| {
                CliError::Failed(format!("failed to create network {name} in {to}: {error}"))
            })?;
        }
        Ok(())
    }

    async fn await_start(&self, group: &Group) -> Outcome {
        self.wait(async || {
            for (member, definition) in group.starting() {
                let obstacle =
                    self.unstarted(member.name(), &definition.spec, definition.facts.running).await?;
                if obstacle.is_some() {
                    return Ok(obstacle);
                }
            }
            Ok(None)
        })
        .await
    }

    /// Waits for a service that an earlier run has started, and removes that run's mark.
    pub(super) async fn confirm_start(&self, name: &str, running: usize) -> Outcome {
        let (client, path) = (self.clusters.client(self.clusters.to), service_path(name));
        let service = client.get(&path).await?;
        self.wait(async || self.unstarted(name, &service["Spec"], running).await).await?;
        let edit = |spec: &Value| (!is_standby(spec) && owner(spec).is_some()).then(|| released(spec));
        update(client, &path, "&resolveImage=changed", &[], edit).await?;
        Ok(())
    }

    /// Describes a service if it runs fewer tasks in the target than `before`, the number in the source.
    async fn unstarted(&self, name: &str, spec: &Value, before: usize) -> Outcome<Option<String>> {
        let path = format!("/tasks?{}", filters(&[("service", &[name])]));
        let tasks: Vec<Value> = get_list(self.clusters.client(self.clusters.to), &path).await?;
        let desired: Vec<&Value> = tasks.iter().filter(|task| task["DesiredState"] == "running").collect();
        // The number of a global service's tasks depends on the nodes of the cluster.
        let wanted = replicas(spec)
            .map_or_else(|| desired.len().max(1), |replicas| usize::try_from(replicas).unwrap_or(usize::MAX))
            .min(before);
        let running = desired.iter().filter(|task| is_running(task)).count();
        let failed = tasks.iter().filter(|task| !text(task, "/Status/Err").is_empty());
        let latest = failed.max_by_key(|task| text(task, "/CreatedAt"));
        let cause = latest.map(|task| format!(": {}", text(task, "/Status/Err"))).unwrap_or_default();
        Ok((running < wanted).then(|| format!("{name} to start ({running} of {wanted} tasks){cause}")))
    }
}

pub(super) fn service_path(name: &str) -> String {
    format!("/services/{}", encode(name))
}

fn interference(service: &str, side: Side) -> CliError {
    CliError::Failed(format!(
        "service {service} was changed in {side} by a user or another `shoal import-swarm`"
    ))
}

/// Replaces the spec of the object at `path` with the result of `edit`. Returns `false` if that is
/// `None`. The version check makes this atomic, and is retried because Swarm also changes versions.
pub(super) async fn update(
    client: &Client,
    path: &str,
    query: &str,
    headers: &[(&str, String)],
    edit: impl Fn(&Value) -> Option<Value>,
) -> Result<bool, ClientError> {
    let mut attempt = 1;
    loop {
        let object = client.get(path).await?;
        let Some(spec) = edit(&object["Spec"]) else { return Ok(false) };
        let version = number(&object, "/Version/Index").unwrap_or_default();
        match client.post_with(&format!("{path}/update?version={version}{query}"), headers, &spec).await {
            Err(error) if attempt < UPDATE_ATTEMPTS && error.to_string().contains("out of sequence") => {
                tokio::time::sleep(Duration::from_millis(10) * attempt).await;
                attempt += 1;
            }
            result => return result.map(|_| true),
        }
    }
}
