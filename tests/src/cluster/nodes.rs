//! Helpers to initialize a cluster and to join and inspect its nodes.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use serde_json::{Value, json};

use super::{Cluster, POLL};
use crate::lab::{DOCKER_TIMEOUT, NODE_PORT};
use crate::wait;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Runs tasks.
    Worker,
    /// Runs tasks and stores the cluster state.
    Manager,
}

impl Role {
    /// Returns the role's name in the CLI.
    pub fn name(self) -> &'static str {
        match self {
            Self::Worker => "worker",
            Self::Manager => "manager",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    pub id: String,
    /// Number of the lab host that runs the node, such as 2 for `h2`.
    pub host: usize,
    /// `ready`, `down` or `unknown`.
    pub state: String,
    /// `active`, `pause` or `drain`.
    pub availability: String,
    /// `manager` or `worker`.
    pub role: String,
    pub leader: bool,
    /// Reachability of a manager, or `None` for a worker.
    pub reachability: Option<String>,
}

impl Cluster<'_> {
    /// Initializes a cluster on `host`.
    pub fn init(&self, host: usize) -> Result<()> {
        let here = self.lab.host(host).address_with(NODE_PORT);
        let body = json!({"ListenAddr": format!("0.0.0.0:{NODE_PORT}"), "AdvertiseAddr": here});
        self.api(host).post("/swarm/init", &body).map(drop)
    }

    /// Returns the join token for `role`.
    ///
    /// # Errors
    /// Returns an error if host `at` is not a manager.
    pub fn token(&self, at: usize, role: Role) -> Result<String> {
        let swarm = self.api(at).get("/swarm")?;
        let key = if role == Role::Manager { "Manager" } else { "Worker" };
        swarm["JoinTokens"][key].as_str().map(str::to_owned).context("the /swarm response has no join token")
    }

    /// Joins `host` to the cluster through the manager `via`. Returns the duration of the request.
    pub fn join(&self, host: usize, role: Role, via: usize) -> Result<Duration> {
        let body = json!({
            "ListenAddr": format!("0.0.0.0:{NODE_PORT}"),
            "AdvertiseAddr": self.lab.host(host).address_with(NODE_PORT),
            "RemoteAddrs": [self.lab.host(via).address_with(NODE_PORT)],
            "JoinToken": self.token(via, role)?,
        });
        let started = Instant::now();
        self.api_with_timeout(host, DOCKER_TIMEOUT).post("/swarm/join", &body)?;
        Ok(started.elapsed())
    }

    /// Lists all nodes through the manager on host `at`.
    pub fn nodes(&self, at: usize) -> Result<Vec<Node>> {
        let list = self.api(at).get("/nodes")?;
        list.as_array().context("expected a list of nodes")?.iter().map(node).collect()
    }

    /// Returns the node on `host`, as listed by the manager on host `at`. If several nodes have
    /// that hostname, as after a rejoin, prefers one that is not down.
    ///
    /// # Errors
    /// Returns an error if the node is not listed.
    pub fn node(&self, at: usize, host: usize) -> Result<Node> {
        let mut nodes: Vec<_> = self.nodes(at)?.into_iter().filter(|node| node.host == host).collect();
        nodes.sort_by_key(|node| node.state == "down");
        nodes.into_iter().next().with_context(|| format!("h{host} is not in the node list of h{at}"))
    }

    /// Waits until manager `at` lists exactly `count` ready nodes.
    pub fn await_ready(&self, at: usize, count: usize) -> Result<Duration> {
        let what = format!("{count} ready nodes");
        let ((), took) = wait::until(&what, Duration::from_secs(60), POLL, || {
            let nodes = self.nodes(at)?;
            let ready = nodes.iter().filter(|node| node.state == "ready").count();
            wait::seen(ready == count, || format!("{nodes:?}"))
        })?;
        Ok(took)
    }

    /// Waits until manager `at` lists the node of `host` in `state`.
    pub fn await_state(&self, at: usize, host: usize, state: &str, limit: Duration) -> Result<Duration> {
        let what = format!("h{at} to report h{host} as {state}");
        let ((), took) = wait::until(&what, limit, Duration::from_millis(20), || {
            let node = self.node(at, host)?;
            wait::seen(node.state == state, || format!("{node:?}"))
        })?;
        Ok(took)
    }

    /// Sets a node's availability to `active`, `pause` or `drain`.
    pub fn set_availability(&self, host: usize, availability: &str) -> Result<()> {
        let args = ["node", "update", "--availability", availability, &format!("h{host}")];
        // Retry, because `docker node update` fails if the node changes between its read and its
        // write.
        wait::until(&format!("h{host} to be set to {availability}"), DOCKER_TIMEOUT, POLL, || {
            self.docker(1, &args)
        })
        .map(drop)
    }

    /// Returns the leader's host number according to manager `at`.
    ///
    /// # Errors
    /// Returns an error if there is no leader within 30 seconds.
    pub fn leader(&self, at: usize) -> Result<usize> {
        let (host, _) = wait::until("a leader", Duration::from_secs(30), POLL, || {
            let nodes = self.nodes(at)?;
            nodes
                .iter()
                .find(|node| node.leader)
                .map(|node| node.host)
                .with_context(|| format!("no leader among {nodes:?}"))
        })?;
        Ok(host)
    }
}

fn node(value: &Value) -> Result<Node> {
    let text = |value: &Value| value.as_str().map(str::to_lowercase);
    let name = value["Description"]["Hostname"].as_str().unwrap_or_default();
    let Some(host) = name.strip_prefix('h').and_then(|number| number.parse().ok()) else {
        bail!("expected a node with a hostname such as h1, got {value}");
    };
    let manager = &value["ManagerStatus"];
    Ok(Node {
        id: value["ID"].as_str().context("the node has no ID")?.to_owned(),
        host,
        state: text(&value["Status"]["State"]).context("the node has no state")?,
        availability: text(&value["Spec"]["Availability"]).unwrap_or_default(),
        role: text(&value["Spec"]["Role"]).unwrap_or_default(),
        leader: manager["Leader"].as_bool().unwrap_or(false),
        reachability: text(&manager["Reachability"]),
    })
}
