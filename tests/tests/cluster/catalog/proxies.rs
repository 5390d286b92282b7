//! Traefik, which reads the catalog and the key-value store, and HAProxy, which reads SRV records.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result};
use shoal_tests::consul::Agent;
use shoal_tests::lab::{Host, Process, address};
use shoal_tests::requirements;

use super::{PORT, await_equal};

const TRAEFIK: &str = "127.0.0.1:8001";
const TRAEFIK_API: &str = "127.0.0.1:8003";
const HAPROXY: &str = "127.0.0.1:8002";
const HAPROXY_CONFIG: &str = "
resolvers catalog
  nameserver node 127.0.0.1:8600
  accepted_payload_size 8192
  hold obsolete 1s
listen web
  mode http
  bind 127.0.0.1:8002
  timeout connect 5s
  timeout client 5s
  timeout server 5s
  http-request return status 200 content-type text/plain lf-string %[nbsrv(web)] if { path /servers }
  server-template web 4 _web._tcp.service.consul resolvers catalog init-addr none
";

pub(super) struct Proxy<'lab> {
    host: &'lab Host,
    address: &'static str,
    process: Process<'lab>,
}

impl<'lab> Proxy<'lab> {
    pub(super) fn traefik(host: &'lab Host, token: &str) -> Result<Self> {
        let program = requirements::client("traefik/bin/traefik")?;
        // With this refresh interval, only blocking queries can deliver a change in time.
        let flags = format!(
            "--entrypoints.web.address={TRAEFIK} --entrypoints.traefik.address={TRAEFIK_API} \
             --api.insecure --global.checknewversion=false --providers.providersthrottleduration=100ms \
             --providers.consulcatalog.endpoint.token={token} --providers.consulcatalog.watch \
             --providers.consulcatalog.refreshinterval=1h --providers.consulcatalog.exposedbydefault=false \
             --providers.consul.endpoints=127.0.0.1:8500 --providers.consul.token={token}"
        );
        let program = program.to_string_lossy();
        let command: Vec<_> = [&*program].into_iter().chain(flags.split_whitespace()).collect();
        Ok(Self { host, address: TRAEFIK, process: Process::start(host, "traefik", &command)? })
    }

    pub(super) fn haproxy(host: &'lab Host) -> Result<Self> {
        let (program, config) =
            (requirements::command("haproxy", "haproxy")?, host.dir().join("haproxy.cfg"));
        std::fs::write(&config, HAPROXY_CONFIG)?;
        let command = [&*program.to_string_lossy(), "-db", "-n", "100", "-f", &config.to_string_lossy()];
        Ok(Self { host, address: HAPROXY, process: Process::start(host, "haproxy", &command)? })
    }

    /// Waits until requests for `path` reach the tasks on exactly these hosts.
    pub(super) fn await_backends(&self, path: &str, hosts: &[usize]) -> Result<()> {
        let expected: BTreeSet<_> = hosts.iter().map(|host| format!("h{host}\n")).collect();
        let request = |_| Ok(self.host.http(self.address, path)?.text());
        await_equal(&format!("responses from {}{path}", self.address), &expected, || {
            (0..8).map(request).collect()
        })
        .with_context(|| format!("the proxy's output: {}", self.process.output()))
    }
}

/// Waits until both proxies list `count` servers for `web`.
pub(super) fn await_server_counts(host: &Host, count: usize) -> Result<()> {
    await_equal("the servers of Traefik", &Some(count), || {
        let service = host.http(TRAEFIK_API, "/api/http/services/web@consulcatalog")?.json()?;
        Ok(service["loadBalancer"]["servers"].as_array().map(Vec::len))
    })?;
    await_equal("the servers of HAProxy", &count.to_string(), || Ok(host.http(HAPROXY, "/servers")?.text()))
}

/// Defines a route in the key-value store while Traefik runs, and then changes its backend.
pub(super) fn traefik_follows_keys(traefik: &Proxy<'_>, agent: Agent<'_>) -> Result<()> {
    let put = |key: &str, value: &str| agent.cli(&["kv", "put", &format!("traefik/http/{key}"), value]);
    put("middlewares/name/replacePath/path", "/hostname")?;
    put("routers/stored/rule", "Path(`/stored`)")?;
    put("routers/stored/middlewares/0", "name")?;
    put("routers/stored/service", "stored")?;
    for host in [1, 2] {
        put("services/stored/loadBalancer/servers/0/url", &format!("http://{}:{PORT}", address(host)))?;
        traefik.await_backends("/stored", &[host])?;
    }
    Ok(())
}
