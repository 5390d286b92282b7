//! Starts and controls the three systems. Each has servers on h1 to h3. Shoal and Consul also have
//! a worker or client agent on h4, and a second datacenter on h5.

use std::net::TcpStream;
use std::process::Child;
use std::time::Duration;

use anyhow::{Context as _, Result};
use serde_json::{Value, json};
use shoal_tests::cluster::{Cluster, POLL, Peer};
use shoal_tests::consul::{self, Agent};
use shoal_tests::lab::{Host, Lab, address};
use shoal_tests::{requirements, wait};

use super::client::{Client, Protocol};
use crate::results::SHOAL;

pub(crate) const SERVERS: [usize; 3] = [1, 2, 3];
pub(crate) const WORKER: usize = 4;
pub(crate) const REMOTE: usize = 5;
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);
/// Time for the start's temporary allocations to be released.
const SETTLE: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Kind {
    Shoal,
    Consul,
    Etcd,
}

impl Kind {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Shoal => SHOAL,
            Self::Consul => "Consul",
            Self::Etcd => "etcd",
        }
    }

    /// Returns the name of the program, which also names its files in a host's directory.
    fn program(self) -> &'static str {
        match self {
            Self::Shoal => "node",
            Self::Consul => "consul",
            Self::Etcd => "etcd",
        }
    }
}

pub(crate) struct System<'lab> {
    pub(crate) kind: Kind,
    pub(crate) lab: &'lab mut Lab,
    token: String,
    /// The processes of Consul or etcd.
    children: Vec<Child>,
}

impl<'lab> System<'lab> {
    /// Starts the servers and the worker.
    pub(crate) fn start(kind: Kind, lab: &'lab mut Lab) -> Result<Self> {
        let mut system = Self { kind, lab, token: String::new(), children: Vec::new() };
        match kind {
            Kind::Shoal => {
                system.token = consul::enable(&Cluster::form(system.lab, Peer::Shoal, SERVERS.len(), 1)?)?
            }
            Kind::Consul => (1..=WORKER).try_for_each(|host| system.spawn(host))?,
            Kind::Etcd => SERVERS.into_iter().try_for_each(|host| system.spawn(host))?,
        }
        system.leader()?;
        Ok(system)
    }

    fn cluster(&mut self) -> Cluster<'_> {
        Cluster::new(self.lab, Peer::Shoal)
    }

    /// Starts or restarts the program on a host.
    pub(crate) fn spawn(&mut self, number: usize) -> Result<()> {
        let (host, name) = (self.lab.host(number), self.kind.program());
        let command = match self.kind {
            Kind::Shoal => {
                // Reap the process if it was killed. The error only reports that it has exited.
                self.cluster().kill(number).ok();
                return self.cluster().start(number);
            }
            Kind::Consul => consul_command(host)?,
            Kind::Etcd => etcd_command(host)?,
        };
        let command: Vec<_> = command.split_whitespace().map(str::to_owned).collect();
        let [log, pid] = ["log", "pid"].map(|extension| host.dir().join(format!("{name}.{extension}")));
        self.children.push(host.inside().spawn(&command, &log, &pid)?);
        Ok(())
    }

    pub(crate) fn kill(&self, number: usize) -> Result<()> {
        let host = self.lab.host(number);
        host.inside().signal("KILL", &host.dir().join(format!("{}.pid", self.kind.program())))
    }

    /// Returns the leader's private memory after an idle period, in bytes.
    pub(crate) fn idle_memory(&mut self) -> Result<u64> {
        std::thread::sleep(SETTLE);
        let host = self.leader().map(|host| self.lab.host(host))?;
        match self.kind {
            Kind::Shoal => host.node_private_memory(),
            Kind::Consul | Kind::Etcd => host.private_memory(self.kind.program()),
        }
    }

    pub(crate) fn leader(&mut self) -> Result<usize> {
        if self.kind == Kind::Shoal {
            return self.cluster().leader(1);
        }
        let is_leader = |&host: &usize| match self.kind {
            Kind::Etcd => (self.lab.host(host).http("127.0.0.1:2379", "/metrics"))
                .is_ok_and(|it| it.text().contains("etcd_server_is_leader 1")),
            _ => {
                self.agent(host).get("status/leader").is_ok_and(|it| it == format!("{}:8300", address(host)))
            }
        };
        let find = || SERVERS.into_iter().find(is_leader).context("no server is the leader");
        Ok(wait::until("a leader", TIMEOUT, POLL, find)?.0)
    }

    pub(crate) fn agent(&self, host: usize) -> Agent<'_> {
        Agent::new(self.lab.host(host), &self.token)
    }

    /// Opens `count` connections to the server on a host.
    pub(crate) fn connect(&self, host: usize, count: usize) -> Result<Vec<Client>> {
        let (port, protocol) = match self.kind {
            Kind::Etcd => (2379, Protocol::Etcd),
            _ => (8500, Protocol::Consul(self.token.clone())),
        };
        let connect = || (0..count).map(|_| Ok(TcpStream::connect(("127.0.0.1", port))?)).collect();
        let streams: Vec<_> = self.lab.host(host).inside().in_network(connect)?;
        streams.into_iter().map(|stream| Client::new(stream, protocol.clone())).collect()
    }

    /// Starts the datacenter `dc2` with an instance of `api`. Returns the path that lists the
    /// passing instances of `api`, and fails over to `dc2`.
    pub(crate) fn add_datacenter(&mut self) -> Result<String> {
        self.spawn(REMOTE)?;
        let service = json!({"Service": "api", "Port": 80});
        let instance = json!({"Node": "external", "Address": "192.0.2.1", "Service": service});
        if self.kind == Kind::Consul {
            let register = || self.agent(REMOTE).put("catalog/register", &instance);
            wait::until("the second datacenter", TIMEOUT, POLL, register)?;
            let service = json!({"Service": "api", "Failover": {"Datacenters": ["dc2"]}});
            self.agent(1).call("POST", "query", Some(&json!({"Name": "api", "Service": service})))?;
            return Ok("query/api/execute".to_owned());
        }
        let cluster = self.cluster();
        cluster.init(REMOTE)?;
        wait::until("the second datacenter", TIMEOUT, POLL, || {
            cluster.shoal(REMOTE, &["swarm", "update", "--consul-api", "--datacenter", "dc2"])
        })?;
        let path = "/shoal/v1/consul/v1/catalog/register";
        let _: Value = cluster.api(REMOTE).call("PUT", path, Some(&instance))?.json()?;
        let token = cluster.shoal(REMOTE, &["peer", "token", "dc1", "--export", "service:api:read"])?;
        cluster.shoal(1, &["peer", "add", "dc2", &token])?;
        Ok("health/service/api?passing".to_owned())
    }
}

impl Drop for System<'_> {
    fn drop(&mut self) {
        for host in 1..=REMOTE {
            self.kill(host).ok();
        }
        for child in &mut self.children {
            child.wait().ok();
        }
        for host in self.lab.hosts() {
            std::fs::remove_dir_all(host.dir().join(self.kind.program())).ok();
        }
    }
}

/// Uses the Raft timing that HashiCorp recommends for production, which is the fastest.
fn consul_command(host: &Host) -> Result<String> {
    let role = match host.number() {
        WORKER => format!("-retry-join {}", address(1)),
        REMOTE => format!("-server -bootstrap -datacenter dc2 -retry-join-wan {}", address(1)),
        _ => format!("-server -bootstrap-expect 3 -retry-join {}", address(1)),
    };
    Ok(format!(
        "{} agent {role} -retry-interval 1s -log-level warn -bind {} -data-dir {}/consul \
         -hcl performance{{raft_multiplier=1}} -hcl limits{{http_max_conns_per_client=4096}}",
        consul::program()?.display(),
        host.address(),
        host.dir().display(),
    ))
}

fn etcd_command(host: &Host) -> Result<String> {
    let members = SERVERS.map(|host| format!("h{host}=http://{}:2380", address(host))).join(",");
    Ok(format!(
        "{} --name h{} --data-dir {}/etcd --initial-cluster {members} \
         --listen-peer-urls http://{at}:2380 --initial-advertise-peer-urls http://{at}:2380",
        requirements::client("etcd/bin/etcd")?.display(),
        host.number(),
        host.dir().display(),
        at = host.address(),
    ))
}
