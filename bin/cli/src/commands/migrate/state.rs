//! The observed state of both clusters, which is the only input of a migration plan.

use std::fmt;

use serde_json::Value;
use shoal_api_types::v1::operations::{ListEngines, ListVolumeMoves, ListVolumes};
use shoal_api_types::v1::{Engine, Volume, VolumeMove};

use crate::client::Client;
use crate::error::{ClientError, Outcome};
use crate::objects::get_list;
use crate::output::text;

/// Networks that every engine has. Services refer to them by name in both clusters.
pub(super) const PREDEFINED_NETWORKS: [&str; 3] = ["host", "bridge", "none"];

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Side {
    Swarm,
    #[default]
    Shoal,
}

impl Side {
    pub(super) const fn other(self) -> Self {
        match self {
            Self::Swarm => Self::Shoal,
            Self::Shoal => Self::Swarm,
        }
    }
}

impl fmt::Display for Side {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// Clients for a manager of each cluster.
pub(super) struct Clusters {
    pub(super) swarm: Client,
    pub(super) shoal: Client,
    /// The cluster that receives the services.
    pub(super) to: Side,
}

impl Clusters {
    pub(super) const fn client(&self, side: Side) -> &Client {
        match side {
            Side::Swarm => &self.swarm,
            Side::Shoal => &self.shoal,
        }
    }

    pub(super) async fn engines(&self) -> Outcome<Vec<Engine>> {
        self.shoal.call(ListEngines {}).await
    }

    pub(super) async fn observe(&self) -> Outcome<Snapshot> {
        // The target is read first. If a concurrent run in the other direction has stopped a service
        // there, the source's list then includes every service that this run is about to start.
        let target = Cluster::read(self.client(self.to), self.to).await?;
        let source = Cluster::read(self.client(self.to.other()), self.to.other()).await?;
        // A move that ends between these requests has already changed its pins.
        let moves = self.shoal.call(ListVolumeMoves {}).await?;
        let volumes = self.shoal.call(ListVolumes {}).await?;
        Ok(Snapshot { source, target, volumes, moves, engines: self.engines().await? })
    }
}

#[derive(Debug, Clone, Default)]
pub(super) struct Snapshot {
    pub(super) source: Cluster,
    pub(super) target: Cluster,
    /// The volumes of all hosts. Swarm does not track them, so Shoal's list serves both directions.
    pub(super) volumes: Vec<Volume>,
    pub(super) moves: Vec<VolumeMove>,
    pub(super) engines: Vec<Engine>,
}

impl Snapshot {
    pub(super) fn volume(&self, name: &str) -> Option<&Volume> {
        self.volumes.iter().find(|volume| volume.name == name)
    }

    /// Returns whether the engine of a host can be queried.
    pub(super) fn has_engine(&self, host: &str) -> bool {
        self.engines.iter().any(|engine| engine.node == host && engine.error.is_empty())
    }
}

/// One cluster's objects, as JSON so that fields that this version does not know are migrated too.
#[derive(Debug, Clone, Default)]
pub(super) struct Cluster {
    pub(super) side: Side,
    /// ID of the node that serves the API.
    pub(super) own_node: String,
    /// The response to `GET /swarm`.
    pub(super) settings: Value,
    pub(super) nodes: Vec<Value>,
    pub(super) services: Vec<Value>,
    pub(super) tasks: Vec<Value>,
    /// The networks that services can use, including the predefined ones.
    pub(super) networks: Vec<Value>,
    pub(super) secrets: Vec<Value>,
    pub(super) configs: Vec<Value>,
}

impl Cluster {
    async fn read(client: &Client, side: Side) -> Outcome<Self> {
        let services = get_list(client, "/services").await?;
        let mut networks: Vec<Value> = get_list(client, "/networks").await?;
        networks.retain(|network| network["Scope"] == "swarm" && network["Ingress"] != true);
        for name in PREDEFINED_NETWORKS {
            match client.get(&format!("/networks/{name}?scope=swarm")).await {
                Err(ClientError::Rejected { status: 404, .. }) => {}
                found => networks.push(found?),
            }
        }
        Ok(Self {
            side,
            own_node: text(&client.get("/info").await?, "/Swarm/NodeID").to_owned(),
            settings: client.get("/swarm").await?,
            nodes: get_list(client, "/nodes").await?,
            services,
            tasks: get_list(client, "/tasks").await?,
            networks,
            secrets: get_list(client, "/secrets").await?,
            configs: get_list(client, "/configs").await?,
        })
    }

    pub(super) fn service(&self, wanted: &str) -> Option<&Value> {
        self.services.iter().find(|service| name(service) == wanted)
    }

    pub(super) fn tasks_of<'a>(&'a self, service: &'a Value) -> impl Iterator<Item = &'a Value> {
        self.tasks.iter().filter(move |task| task["ServiceID"] == service["ID"])
    }

    pub(super) fn network(&self, id_or_name: &str) -> Option<&Value> {
        self.networks.iter().find(|network| network["Id"] == id_or_name || network["Name"] == id_or_name)
    }

    /// Returns the secrets or the configs, depending on `noun`.
    pub(super) fn contents(&self, noun: &str) -> &[Value] {
        if noun == "secrets" { &self.secrets } else { &self.configs }
    }

    pub(super) fn node(&self, id: &str) -> Option<&Value> {
        self.nodes.iter().find(|node| node["ID"] == id)
    }

    pub(super) fn ready_nodes(&self) -> impl Iterator<Item = &Value> {
        self.nodes.iter().filter(|node| is_ready(node))
    }

    /// Returns the node of a host, unless it is down or several nodes have this hostname.
    pub(super) fn node_on(&self, host: &str) -> Option<&Value> {
        let mut nodes = self.ready_nodes().filter(|node| hostname(node) == host);
        nodes.next().filter(|_| nodes.next().is_none())
    }

    pub(super) fn host_of(&self, task: &Value) -> Option<&str> {
        self.node(text(task, "/NodeID")).map(hostname)
    }
}

pub(super) fn id(object: &Value) -> &str {
    text(object, "/ID")
}

/// Returns the name of a service, secret or config.
pub(super) fn name(object: &Value) -> &str {
    text(object, "/Spec/Name")
}

pub(super) fn hostname(node: &Value) -> &str {
    text(node, "/Description/Hostname")
}

pub(super) fn is_ready(node: &Value) -> bool {
    node["Status"]["State"] == "ready"
}

pub(super) fn is_active(node: &Value) -> bool {
    node["Spec"]["Availability"] == "active"
}

pub(super) fn is_running(task: &Value) -> bool {
    task["Status"]["State"] == "running"
}

/// Returns whether a task has a container that runs, or may still get one.
pub(super) fn may_run(task: &Value) -> bool {
    match text(task, "/Status/State") {
        "complete" | "shutdown" | "failed" | "rejected" | "remove" | "orphaned" => false,
        "new" | "allocated" | "pending" => {
            let is_wanted = !matches!(text(task, "/DesiredState"), "shutdown" | "remove");
            is_wanted && !super::standby::is_unschedulable(&task["Spec"])
        }
        _ => true,
    }
}
