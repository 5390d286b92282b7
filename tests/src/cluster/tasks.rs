//! Services and their tasks, as the cluster and the engines tell.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::{Value, json};

use super::{Cluster, POLL};
use crate::{engine, wait};

/// A change of a few tasks one after the other, on a busy machine.
const CHANGE_MAX: Duration = Duration::from_secs(90);

/// An address as the API shows it for tasks and services, without the length of its prefix.
pub fn bare(address: &Value) -> Result<&str> {
    let address = address.as_str().context("no address")?;
    Ok(address.split('/').next().unwrap_or_default())
}

impl Cluster<'_> {
    /// The first virtual address of a service.
    pub fn virtual_address(&self, service: &str) -> Result<String> {
        let found = self.api(1).get(&format!("/services/{service}"))?;
        Ok(bare(&found["Endpoint"]["VirtualIPs"][0]["Addr"])?.to_owned())
    }

    /// Create a service of sleeping tasks, and do not wait for it.
    pub fn create(&self, at: usize, name: &str, replicas: usize, more: &[&str]) -> Result<String> {
        let replicas = replicas.to_string();
        let mut args = vec!["service", "create", "--init", "--detach", "--no-resolve-image", "--name", name];
        args.extend(["--replicas", &replicas, "--stop-grace-period", "1s"]);
        args.extend(more);
        args.extend(["busybox:latest", "sleep", "1d"]);
        self.docker(at, &args)
    }

    /// Update a service with these flags, as [`Self::change`] does.
    ///
    /// # Errors
    /// As [`Self::change`].
    pub fn update(&self, at: usize, service: &str, flags: &[&str]) -> Result<()> {
        self.change(at, service, &[&["service", "update", "--no-resolve-image"], flags, &[service]].concat())
    }

    /// Change a service by a command of `docker`, and wait until all is as asked. Docker's client alone would watch for five
    /// seconds more whether it stays so.
    ///
    /// # Errors
    /// It is refused, or not done in time: the message has the service's status.
    pub fn change(&self, at: usize, service: &str, args: &[&str]) -> Result<()> {
        let (verb, rest) = args.split_at_checked(2).context("no command")?;
        self.docker(at, &[verb, &["--detach"], rest].concat())?;
        let filter = crate::http::encode(&json!({"name": [service]}).to_string());
        let path = format!("/services?status=true&filters={filter}");
        let result = wait::until(&format!("{service} being as asked"), CHANGE_MAX, POLL, || {
            let list = self.api(at).get(&path)?;
            let named = |found: &&Value| found["Spec"]["Name"] == service;
            let found =
                list.as_array().and_then(|list| list.iter().find(named)).context("no such service")?;
            let (update, count) = (&found["UpdateStatus"]["State"], &found["ServiceStatus"]);
            let is_under_way = ["updating", "rollback_started"].iter().any(|state| update == state);
            let is_done = !is_under_way && count["RunningTasks"] == count["DesiredTasks"];
            wait::seen(is_done, || format!("update {update}, {count}"))
        });
        result.map(drop).with_context(|| self.why(service))
    }

    /// How many tasks of a service run on each host, as the engines say. A host without an engine has none.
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

    /// Wait until exactly so many tasks of a service run, on hosts other than `not_on`.
    ///
    /// # Errors
    /// They do not in time: the message has the number on each host, and the tasks' status messages.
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
            wait::seen(running.values().sum::<usize>() == count, || format!("{running:?}"))
        });
        let ((), took) = result.with_context(|| self.why(service))?;
        Ok(took)
    }

    /// Wait until a host runs no task of a service.
    ///
    /// # Errors
    /// It still does when the time is over.
    pub fn await_none_on(&self, service: &str, host: usize, limit: Duration) -> Result<Duration> {
        let result = wait::until(&format!("no {service} on h{host}"), limit, POLL, || {
            let running = self.running(service)?;
            wait::seen(!running.contains_key(&host), || format!("{running:?}"))
        });
        let ((), took) = result.with_context(|| self.why(service))?;
        Ok(took)
    }

    /// The tasks of a service, newest last.
    pub fn tasks(&self, at: usize, service: &str) -> Result<Vec<Value>> {
        let filter = crate::http::encode(&json!({"service": [service]}).to_string());
        let list = self.api(at).get(&format!("/tasks?filters={filter}"))?;
        list.as_array().cloned().context("no list of tasks")
    }

    /// The tasks that are running and should keep running, according to h1.
    pub fn running_tasks(&self, service: &str) -> Result<Vec<Value>> {
        let mut tasks = self.tasks(1, service)?;
        tasks.retain(|task| task["Status"]["State"] == "running" && task["DesiredState"] == "running");
        Ok(tasks)
    }

    /// Waits until h1 knows of exactly `count` running tasks.
    pub fn await_tasks(&self, service: &str, count: usize) -> Result<()> {
        self.await_running_tasks(service, |tasks| tasks.len() == count)
    }

    /// Waits until h1 knows of exactly `count` running tasks, none of them on `host`. Until then,
    /// an original task is kept if its node returns.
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
        let result = wait::until(&format!("the running tasks of {service}"), CHANGE_MAX, POLL * 2, || {
            let tasks = self.running_tasks(service)?;
            wait::seen(is_expected(&tasks), || format!("{} tasks", tasks.len()))
        });
        result.map(drop).with_context(|| self.why(service))
    }

    /// The status messages of a service's tasks, for a message about a failure.
    pub fn why(&self, service: &str) -> String {
        let Some(at) = (1..=self.lab.size()).find(|&host| self.nodes(host).is_ok()) else {
            return "no manager answers".to_owned();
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
