//! Helpers to manage services and to inspect their tasks through the cluster and the engines.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::{Value, json};

use super::{Cluster, POLL};
use crate::{engine, wait};

/// Timeout for a change that replaces a few tasks sequentially on a busy machine.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(90);

/// Strips the prefix length from a task or service address returned by the API.
pub fn bare(address: &Value) -> Result<&str> {
    let address = address.as_str().context("expected an IP address string in the API response")?;
    Ok(address.split('/').next().unwrap_or_default())
}

impl Cluster<'_> {
    /// Returns the first virtual IP of a service.
    pub fn virtual_address(&self, service: &str) -> Result<String> {
        let found = self.api(1).get(&format!("/services/{service}"))?;
        Ok(bare(&found["Endpoint"]["VirtualIPs"][0]["Addr"])?.to_owned())
    }

    /// Creates a service of sleeping tasks without waiting for them to start.
    pub fn create(&self, at: usize, name: &str, replicas: usize, more: &[&str]) -> Result<String> {
        let replicas = replicas.to_string();
        let mut args = vec!["service", "create", "--init", "--detach", "--no-resolve-image", "--name", name];
        args.extend(["--replicas", &replicas, "--stop-grace-period", "1s"]);
        args.extend(more);
        args.extend(["busybox:latest", "sleep", "1d"]);
        self.docker(at, &args)
    }

    /// Runs `docker service update` with `flags` and waits like [`Self::change`].
    ///
    /// # Errors
    /// See [`Self::change`].
    pub fn update(&self, at: usize, service: &str, flags: &[&str]) -> Result<()> {
        self.change(at, service, &[&["service", "update", "--no-resolve-image"], flags, &[service]].concat())
    }

    /// Runs a `docker` command that changes a service and waits until the service converges. This
    /// avoids the Docker CLI's extra five-second stability check.
    ///
    /// # Errors
    /// Returns an error if the command fails or the wait times out. A timeout includes the
    /// service's status.
    pub fn change(&self, at: usize, service: &str, args: &[&str]) -> Result<()> {
        let (subcommand, rest) =
            args.split_at_checked(2).context("expected a command such as `service update`")?;
        self.docker(at, &[subcommand, &["--detach"], rest].concat())?;
        let filter = crate::http::encode(&json!({"name": [service]}).to_string());
        let path = format!("/services?status=true&filters={filter}");
        let result = wait::until(&format!("{service} to converge"), CHANGE_TIMEOUT, POLL, || {
            let list = self.api(at).get(&path)?;
            let named = |found: &&Value| found["Spec"]["Name"] == service;
            let found = list
                .as_array()
                .and_then(|list| list.iter().find(named))
                .context("the service is not in the service list")?;
            let (update, count) = (&found["UpdateStatus"]["State"], &found["ServiceStatus"]);
            let is_under_way = ["updating", "rollback_started"].iter().any(|state| update == state);
            let is_done = !is_under_way && count["RunningTasks"] == count["DesiredTasks"];
            wait::seen(is_done, || format!("update state {update}, task counts {count}"))
        });
        result.map(drop).with_context(|| self.why(service))
    }

    /// Counts the running containers of a service per host. Skips hosts whose engine is down.
    pub fn running(&self, service: &str) -> Result<BTreeMap<usize, usize>> {
        let mut counts = BTreeMap::new();
        for host in self.lab.hosts().iter().filter(|host| host.has_engine()) {
            let containers = engine::running(&host.engine())?;
            let count = containers.iter().filter(|container| container.service == service).count();
            if count > 0 {
                counts.insert(host.number(), count);
            }
        }
        Ok(counts)
    }

    /// Waits until exactly `count` containers of a service run on hosts other than `not_on`.
    ///
    /// # Errors
    /// On timeout, returns an error with the count per host and the tasks' status messages.
    pub fn await_running(
        &self,
        service: &str,
        count: usize,
        not_on: &[usize],
        limit: Duration,
    ) -> Result<Duration> {
        let what = format!("{count} running tasks of {service}");
        let result = wait::until(&what, limit, POLL, || {
            let mut running = self.running(service)?;
            running.retain(|host, _| !not_on.contains(host));
            wait::seen(running.values().sum::<usize>() == count, || {
                format!("containers per host: {running:?}")
            })
        });
        let ((), took) = result.with_context(|| self.why(service))?;
        Ok(took)
    }

    /// Waits until `host` runs no container of the service.
    ///
    /// # Errors
    /// Returns an error on timeout.
    pub fn await_none_on(&self, service: &str, host: usize, limit: Duration) -> Result<Duration> {
        let result = wait::until(&format!("{service} to stop on h{host}"), limit, POLL, || {
            let running = self.running(service)?;
            wait::seen(!running.contains_key(&host), || format!("containers per host: {running:?}"))
        });
        let ((), took) = result.with_context(|| self.why(service))?;
        Ok(took)
    }

    /// Lists the tasks of a service through manager `at`.
    pub fn tasks(&self, at: usize, service: &str) -> Result<Vec<Value>> {
        let filter = crate::http::encode(&json!({"service": [service]}).to_string());
        let list = self.api(at).get(&format!("/tasks?filters={filter}"))?;
        list.as_array().cloned().context("expected a list of tasks")
    }

    /// Returns the service's tasks whose observed and desired states are both `running`, as listed
    /// by h1.
    pub fn running_tasks(&self, service: &str) -> Result<Vec<Value>> {
        let mut tasks = self.tasks(1, service)?;
        tasks.retain(|task| task["Status"]["State"] == "running" && task["DesiredState"] == "running");
        Ok(tasks)
    }

    /// Waits until h1 lists exactly `count` running tasks of the service.
    pub fn await_tasks(&self, service: &str, count: usize) -> Result<()> {
        self.await_running_tasks(service, |tasks| tasks.len() == count)
    }

    /// Waits until h1 lists exactly `count` running tasks, none of them on `host`. Call this before
    /// restoring a failed host, because a node that returns earlier keeps its original task.
    pub fn await_replaced(&self, service: &str, count: usize, host: usize) -> Result<()> {
        let node = self.node(1, host)?.id;
        self.await_running_tasks(service, |tasks| {
            tasks.len() == count && tasks.iter().all(|task| task["NodeID"] != node)
        })
    }

    /// Runs `create` while all other nodes are paused, so that each of the services starts on
    /// `host` without being constrained to it.
    pub fn place_on<T>(
        &self,
        host: usize,
        services: &[&str],
        create: impl FnOnce() -> Result<T>,
    ) -> Result<()> {
        let others: Vec<_> = self.nodes(1)?.iter().map(|node| node.host).filter(|it| *it != host).collect();
        others.iter().try_for_each(|&other| self.set_availability(other, "pause"))?;
        create()?;
        services
            .iter()
            .try_for_each(|service| self.await_running_tasks(service, |tasks| !tasks.is_empty()))?;
        others.iter().try_for_each(|&other| self.set_availability(other, "active"))
    }

    fn await_running_tasks(&self, service: &str, is_expected: impl Fn(&[Value]) -> bool) -> Result<()> {
        let result =
            wait::until(&format!("the running tasks of {service}"), CHANGE_TIMEOUT, POLL * 2, || {
                let tasks = self.running_tasks(service)?;
                wait::seen(is_expected(&tasks), || format!("{} running tasks", tasks.len()))
            });
        result.map(drop).with_context(|| self.why(service))
    }

    /// Formats the status of a service's tasks for a failure message.
    pub fn why(&self, service: &str) -> String {
        let Some(at) = (1..=self.lab.size()).find(|&host| self.nodes(host).is_ok()) else {
            return "failed to list the tasks: no manager responds".to_owned();
        };
        let args = [
            "service",
            "ps",
            "--no-trunc",
            "--format",
            "{{.Name}} {{.Node}} {{.CurrentState}} {{.Error}}",
            service,
        ];
        match self.try_docker(at, &args) {
            Ok(output) => format!("service ps {service} on h{at}:\n{}", output.text()),
            Err(error) => format!("service ps {service} on h{at}: {error:#}"),
        }
    }
}

/// Returns the sorted IDs of the running containers, by host number.
pub fn containers(cluster: &Cluster<'_>) -> Result<BTreeMap<usize, Vec<String>>> {
    let mut all = BTreeMap::new();
    for host in cluster.lab.hosts() {
        let mut ids: Vec<_> =
            engine::running(&host.engine())?.into_iter().map(|container| container.id).collect();
        ids.sort_unstable();
        all.insert(host.number(), ids);
    }
    Ok(all)
}
