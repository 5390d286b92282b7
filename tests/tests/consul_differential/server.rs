//! Runs a single Consul or Shoal server, and converts its responses into comparable JSON.

use std::fs::File;
use std::net::{TcpStream, UdpSocket};
use std::process::{Child, Command};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use hickory_server::proto::op::{Edns, Message};
use hickory_server::proto::rr::{Record, RecordType};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use shoal_tests::cluster::POLL;
use shoal_tests::http::{self, HttpResponse};
use shoal_tests::lab::binary;
use shoal_tests::{consul, sh, wait};
use tempfile::TempDir;

const TIMEOUT: Duration = Duration::from_secs(60);
/// Time that a change may take to reach Shoal's DNS server.
const DNS_DELAY_MAX: Duration = Duration::from_secs(3);
/// The name of the member node in both systems.
pub(crate) const NODE: &str = "agent";
const UNKNOWN_SESSION: &str = "00000000-1111-2222-3333-444444444444";

pub(crate) struct Server {
    process: Child,
    dir: TempDir,
    http: String,
    dns: String,
    token: String,
    /// The IDs of all sessions, in the order of their creation.
    sessions: Vec<String>,
}

impl Server {
    /// Starts Consul and Shoal, with the same node name, ID and address.
    pub(crate) fn start_both() -> Result<(Self, Self)> {
        // An address of their own avoids conflicts with the ports of other tests.
        let [_, high, middle, low] = std::process::id().to_be_bytes();
        let ip = format!("127.{}.{middle}.{low}", 128 + high);
        let shoal = Self::shoal(&ip)?;
        let node = shoal.call("GET", "agent/self", "")?.json()?;
        let consul = Self::consul(&ip, node["Config"]["NodeID"].as_str().context("the node has no ID")?)?;
        for server in [&consul, &shoal] {
            server.await_node()?;
        }
        Ok((consul, shoal))
    }

    fn shoal(ip: &str) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let socket = format!("unix://{}/shoal.sock", dir.path().display());
        let flags = format!(
            "--name {NODE} --engine process --api {socket} --listen {ip}:18300 --advertise {ip}:18300 \
             --metrics {ip}:18301 --publish-address {ip} --consul-listen {ip}:18500 --consul-dns {ip}:18600"
        );
        let mut command = sh::command(binary("node")?);
        command.args(flags.split(' ')).arg("--data-dir").arg(dir.path().join("data"));
        let mut server = Self::spawn(&mut command, dir, format!("{ip}:18500"), format!("{ip}:18600"))?;
        let shoal = |args: &[&str]| {
            sh::run_checked(sh::command(binary("shoal")?).args(["--host", &socket]).args(args), TIMEOUT)
        };
        server.until("Shoal to start", || shoal(&["swarm", "init"]))?;
        server.until("the cluster update", || shoal(&["swarm", "update", "--consul-api"]))?;
        let mut create = vec!["token", "create", "all"];
        create.extend(consul::ALL_GRANTS.iter().flat_map(|&grant| ["--grant", grant]));
        server.token = shoal(&create)?.trim().to_owned();
        server.await_node()?;
        Ok(server)
    }

    fn consul(ip: &str, id: &str) -> Result<Self> {
        // Shoal has no TXT records, and limits a response by its size instead of its records.
        // It also writes the output of a TTL check without delay.
        let config = "check_update_interval = \"0s\" connect { enabled = false } ports { grpc = -1, serf_wan = -1, server = 18302 } \
            dns_config { udp_answer_limit = 100, enable_additional_node_meta_txt = false }";
        let flags = format!(
            "agent -dev -log-level warn -node {NODE} -node-id {id} -bind {ip} -client {ip} \
             -serf-lan-port 18303 -http-port 18501 -dns-port 18601"
        );
        let mut command = sh::command(consul::program()?);
        command.args(flags.split(' ')).args(["-hcl", config]);
        Self::spawn(&mut command, tempfile::tempdir()?, format!("{ip}:18501"), format!("{ip}:18601"))
    }

    fn spawn(command: &mut Command, dir: TempDir, http: String, dns: String) -> Result<Self> {
        let log = File::create(dir.path().join("log"))?;
        let process = command.stdout(log.try_clone()?).stderr(log).spawn()?;
        Ok(Self { process, dir, http, dns, token: String::new(), sessions: Vec::new() })
    }

    fn until<T>(&self, what: &str, attempt: impl FnMut() -> Result<T>) -> Result<()> {
        let log = || std::fs::read_to_string(self.dir.path().join("log")).unwrap_or_default();
        wait::until(what, TIMEOUT, POLL, attempt).map(drop).with_context(log)
    }

    /// Waits until the member's entry is complete.
    fn await_node(&self) -> Result<()> {
        self.until("the node's entry", || {
            let entries = self.call("GET", "health/service/consul", "")?.json()?;
            ensure!(entries[0]["Node"]["TaggedAddresses"].is_object(), "{entries}");
            Ok(())
        })
    }

    fn call(&self, method: &str, path: &str, body: &str) -> Result<HttpResponse> {
        let separator = if path.contains('?') { '&' } else { '?' };
        let target = format!("/v1/{path}{separator}token={}", self.token);
        let arm = |stream: &TcpStream, left| stream.set_read_timeout(Some(left));
        http::exchange_text(TcpStream::connect(&self.http)?, arm, TIMEOUT, method, &target, body)
    }

    /// Sends `METHOD PATH [BODY]` or `DNS TYPE NAME`.
    pub(crate) fn send(&mut self, request: &str) -> Result<Value> {
        let text = self.substitute(request)?;
        let mut words = text.splitn(3, ' ');
        let [method, path, body] = [(); 3].map(|()| words.next().unwrap_or_default());
        if method == "DNS" {
            return self.resolve(path.parse()?, body);
        }
        let response = self.call(method, path, body).with_context(|| format!("{request} failed"))?;
        if method == "PUT" && path == "session/create" && response.status == 200 {
            self.sessions.push(response.json()?["ID"].as_str().context("the session has no ID")?.to_owned());
        }
        Ok(self.describe(&response))
    }

    /// Repeats a request until it returns `expected` or the time is up. Returns the last response.
    pub(crate) fn await_response(&mut self, request: &str, expected: &Value) -> Result<Value> {
        let attempt = || wait::seen(self.send(request)? == *expected, String::new);
        match wait::until(request, DNS_DELAY_MAX, Duration::from_millis(2), attempt) {
            Ok(_) => Ok(expected.clone()),
            Err(_) => self.send(request),
        }
    }

    /// Replaces the variables, whose values differ between the servers.
    fn substitute(&self, request: &str) -> Result<String> {
        let mut text = request.to_owned();
        for age in 0..3 {
            let id = self.sessions.iter().rev().nth(age).map_or(UNKNOWN_SESSION, String::as_str);
            text = text.replace(&format!("$session{age}"), id);
        }
        while let Some((before, rest)) = text.split_once("$index[") {
            let (path, after) = rest.split_once(']').context("unclosed $index")?;
            let response = self.call("GET", path, "")?;
            text = format!("{before}{}{after}", response.header("x-consul-index").unwrap_or("0"));
        }
        Ok(text.replace("$unknown", UNKNOWN_SESSION))
    }

    /// Returns the status, the headers that clients use, and the body. Sessions are numbered.
    fn describe(&self, response: &HttpResponse) -> Value {
        let mut text = response.text();
        for (number, id) in self.sessions.iter().enumerate() {
            text = text.replace(id, &format!("session-{number:04}"));
        }
        let is_json = response.header("content-type") == Some("application/json");
        let body = serde_json::from_str(&text).ok().filter(|_| is_json).unwrap_or(Value::String(text));
        let is_used = |name: &str| name.starts_with("x-consul-") || name == "allow";
        let headers = response.head.iter().filter(|(name, _)| is_used(name));
        let headers: Value = headers.map(|(name, value)| (name.as_str(), value.as_str())).collect();
        json!({"status": response.status, "is_json": is_json, "headers": headers, "body": body})
    }

    fn resolve(&self, kind: RecordType, name: &str) -> Result<Value> {
        let mut query = Message::from_vec(&consul::query(kind, name)?)?;
        query.set_edns(Edns::new().set_max_payload(4096).clone());
        let socket = UdpSocket::bind("127.0.0.1:0")?;
        socket.set_read_timeout(Some(DNS_DELAY_MAX))?;
        let mut bytes = [0; 4096];
        // Shoal may not have opened its DNS listener yet.
        let (length, _) = wait::until("a DNS response", TIMEOUT, POLL, || {
            socket.send_to(&query.to_vec()?, &self.dns)?;
            Ok(socket.recv(&mut bytes)?)
        })?;
        let message = Message::from_vec(&bytes[..length])?;
        let sorted = |records: &[Record]| {
            let mut lines: Vec<_> = records.iter().map(|it| it.to_string().to_lowercase()).collect();
            lines.sort();
            lines.dedup();
            lines
        };
        let authorities: Vec<_> = message.authorities.iter().map(|it| it.record_type().to_string()).collect();
        Ok(json!({
            "status": message.metadata.response_code.to_string(),
            "authoritative": message.metadata.authoritative,
            "answers": sorted(&message.answers),
            "authorities": authorities,
            "additionals": sorted(&message.additionals),
        }))
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.process.kill().ok();
        self.process.wait().ok();
        // Shoal's proxy would keep the DNS port. Its socket is named after its process ID.
        for file in std::fs::read_dir(self.dir.path().join("data/proxy")).into_iter().flatten().flatten() {
            let pid = file.file_name().to_str().and_then(|name| name.strip_suffix(".sock")?.parse().ok());
            if let Some(pid) = pid.and_then(Pid::from_raw) {
                kill_process(pid, Signal::KILL).ok();
            }
        }
    }
}
