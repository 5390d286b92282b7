//! Clients for the Consul API and its DNS names.

use std::net::{TcpStream, UdpSocket};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use hickory_server::proto::op::{Message, Query, ResponseCode};
pub use hickory_server::proto::rr::RecordType;
use hickory_server::proto::rr::{Name, RData, Record};
use serde_json::Value;

use crate::cluster::{Cluster, POLL};
use crate::http::{self, HttpResponse};
use crate::lab::{DOCKER_TIMEOUT, Host};
use crate::requirements::{self, Missing};
use crate::{sh, wait};

/// The grants that allow every request.
pub const ALL_GRANTS: [&str; 5] =
    ["service:*:write", "key:*:write", "node:*:write", "address:0.0.0.0/0:write", "address:::/0:write"];
const DNS_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the path of the `consul` program.
pub fn program() -> Result<PathBuf, Missing> {
    requirements::client("consul/bin/consul")
}

/// Turns the Consul API on through h1 and waits until every running node serves it. Returns the
/// secret of a token with all grants.
pub fn enable(cluster: &Cluster<'_>) -> Result<String> {
    // The update is rejected until all nodes have reported their versions.
    wait::until("the cluster update", DOCKER_TIMEOUT, POLL, || {
        cluster.shoal(1, &["swarm", "update", "--consul-api"])
    })?;
    let secret = token(cluster, "all", &ALL_GRANTS)?;
    for host in cluster.lab.hosts().iter().filter(|host| host.has_node()) {
        let what = format!("the Consul API of h{}", host.number());
        wait::until(&what, DOCKER_TIMEOUT, POLL, || Agent::new(host, &secret).get("catalog/nodes"))?;
    }
    Ok(secret)
}

/// Creates a token through h1 and returns its secret.
pub fn token(cluster: &Cluster<'_>, name: &str, grants: &[&str]) -> Result<String> {
    let mut args = vec!["token", "create", name];
    args.extend(grants.iter().flat_map(|&grant| ["--grant", grant]));
    cluster.shoal(1, &args)
}

/// A client on a host, which uses the default loopback addresses of HTTP and DNS.
#[derive(Debug, Clone, Copy)]
pub struct Agent<'a> {
    host: &'a Host,
    token: &'a str,
}

impl<'a> Agent<'a> {
    pub fn new(host: &'a Host, token: &'a str) -> Self {
        Self { host, token }
    }

    /// Sends a request for a path below `/v1/`, such as `kv/app?recurse`.
    pub fn call(self, method: &str, path: &str, body: Option<&Value>) -> Result<HttpResponse> {
        let stream = self.host.inside().in_network(|| Ok(TcpStream::connect("127.0.0.1:8500")?))?;
        let separator = if path.contains('?') { '&' } else { '?' };
        let target = format!("/v1/{path}{separator}token={}", self.token);
        let arm = |stream: &TcpStream, left| stream.set_read_timeout(Some(left));
        http::exchange(stream, arm, DOCKER_TIMEOUT, method, &target, body)
            .with_context(|| format!("{method} {path} on h{} failed", self.host.number()))
    }

    /// Sends a GET request that must succeed, and parses the JSON response.
    pub fn get(self, path: &str) -> Result<Value> {
        self.json("GET", path, None)
    }

    /// Sends a PUT request that must succeed. `Value::Null` stands for an empty body in both
    /// directions.
    pub fn put(self, path: &str, body: &Value) -> Result<Value> {
        self.json("PUT", path, Some(body).filter(|body| !body.is_null()))
    }

    fn json(self, method: &str, path: &str, body: Option<&Value>) -> Result<Value> {
        let response = self.call(method, path, body)?;
        ensure!(response.status == 200, "{method} {path} returned {}: {}", response.status, response.text());
        if response.body.is_empty() { Ok(Value::Null) } else { response.json() }
    }

    /// Returns a command that runs on the host, with the token in `CONSUL_HTTP_TOKEN`.
    pub fn command(self, program: &[&str]) -> Command {
        let mut command = self.host.inside().command(program);
        command.env("CONSUL_HTTP_TOKEN", self.token);
        command
    }

    /// Runs a `consul` command that must succeed, and returns its trimmed stdout.
    pub fn cli(self, args: &[&str]) -> Result<String> {
        let mut command = self.command(&[&program()?.to_string_lossy()]);
        Ok(sh::run_checked(command.args(args), DOCKER_TIMEOUT)?.trim().to_owned())
    }

    /// Looks up a name over UDP. See [`addresses`] for the result.
    pub fn resolve(self, kind: RecordType, name: &str) -> Result<Vec<String>> {
        let socket = self.host.inside().in_network(|| Ok(UdpSocket::bind("127.0.0.1:0")?))?;
        socket.set_read_timeout(Some(DNS_TIMEOUT))?;
        socket.send_to(&query(kind, name)?, "127.0.0.1:8600")?;
        let mut response = [0; 512];
        let length = socket.recv(&mut response).context("failed to receive a DNS response")?;
        addresses(&response[..length])
    }
}

/// Encodes a DNS query.
pub fn query(kind: RecordType, name: &str) -> Result<Vec<u8>> {
    Ok(Message::query().add_query(Query::query(Name::from_ascii(name)?, kind)).to_vec()?)
}

/// Returns the sorted answers of a DNS response: `ADDRESS` for an A record, and `ADDRESS:PORT` for
/// an SRV record, whose target must have an attached A record. An unknown name has no answers.
pub fn addresses(response: &[u8]) -> Result<Vec<String>> {
    let message = Message::from_vec(response)?;
    let code = message.metadata.response_code;
    ensure!(matches!(code, ResponseCode::NoError | ResponseCode::NXDomain), "DNS error: {code}");
    let address = |record: &Record| match &record.data {
        RData::SRV(srv) => {
            let target = message.additionals.iter().find(|it| it.name == srv.target);
            let target = target.with_context(|| format!("the response has no address of {}", srv.target))?;
            Ok(format!("{}:{}", target.data, srv.port))
        }
        other => Ok(other.to_string()),
    };
    let mut addresses = message.answers.iter().map(address).collect::<Result<Vec<_>>>()?;
    addresses.sort();
    Ok(addresses)
}

/// Returns the sorted `ADDRESS:PORT` of each instance in a response of `health/service`.
pub fn instances(entries: &Value) -> Vec<String> {
    let address = |entry: &Value| {
        let own = entry["Service"]["Address"].as_str().filter(|address| !address.is_empty());
        let host = own.or_else(|| entry["Node"]["Address"].as_str()).unwrap_or_default();
        format!("{host}:{}", entry["Service"]["Port"])
    };
    let mut addresses: Vec<_> = entries.as_array().into_iter().flatten().map(address).collect();
    addresses.sort();
    addresses
}
