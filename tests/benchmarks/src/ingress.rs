//! Benchmarks the HTTP ingress against Traefik, Caddy and HAProxy, and measures its memory.
//!
//! Run `bench ingress` as root, with haproxy and nghttp2-client installed, after `tests/get-clients
//! --benchmarks`.
//!
//! The client, each proxy and one task share a host. All proxies use the same ECDSA certificate and
//! add forwarding headers. Compare results only within one run.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::ingress::{self, await_ok, h2load, self_signed, shoal};
use shoal_tests::lab::{Lab, Process};
use shoal_tests::migration::file;
use shoal_tests::stats::median;
use shoal_tests::{requirements, wait};

const HOST: &str = "app.example.com";
const ROUNDS: usize = 3;
const PROXIES: [(&str, u16); 4] = [("Shoal", 443), ("Traefik", 1443), ("Caddy", 2443), ("HAProxy", 3443)];
/// Measurements, each with its flags for h2load.
const CASES: [(&str, &str); 4] = [
    ("HTTP/1.1 requests/s, 32 connections", "--h1 -c 32 -D 3 --warm-up-time 1"),
    ("HTTP/2 requests/s, 8 × 16 streams", "-c 8 -m 16 -D 3 --warm-up-time 1"),
    // With a duration, h2load never stops reconnecting.
    ("TLS handshakes/s, 32 concurrent", "--h1 -c 32 -n 1920 -H Connection:close"),
    // rustls prefers P-384, which costs several times as much as the curve that the peers choose.
    ("The same with only X25519", "--h1 -c 32 -n 1920 -H Connection:close --groups X25519"),
];
const HAPROXY_DEFAULTS: &str =
    "defaults\n mode http\n timeout connect 5s\n timeout client 60s\n timeout server 60s\n";

pub(crate) fn run() -> Result<()> {
    let mut lab = Lab::up(1)?;
    let cluster = Cluster::form(&mut lab, Peer::Shoal, 1, 0)?;
    let (host, _peers) = (cluster.lab.host(1), start_proxies(&cluster)?);
    println!("| | {} |\n|---|---|---|---|---|", PROXIES.map(|(name, _)| name).join(" | "));
    for (case, flags) in CASES {
        let mut results = PROXIES.map(|_| Vec::new());
        for _ in 0..ROUNDS {
            for ((name, port), results) in PROXIES.iter().zip(&mut results) {
                let url = format!("https://{HOST}:{port}/");
                let load = h2load(host.inside().pid(), &host.address_with(*port), &url, flags)?;
                ensure!(load.failed == 0, "{} requests to {name} failed", load.failed);
                results.push(load.per_second);
            }
        }
        println!(
            "| {case} | {} |",
            results.map(|it| format!("{:.0}", median(&it).unwrap_or_default())).join(" | ")
        );
    }
    println!("\n1,000 host names with certificates: {:.1} MB", memory_of_hosts(&cluster)? / 1e6);
    Ok(())
}

/// Starts the task and all proxies, and returns the processes of the peers.
fn start_proxies<'a>(cluster: &'a Cluster<'_>) -> Result<Vec<Process<'a>>> {
    let (lab, host) = (&*cluster.lab, cluster.lab.host(1));
    let haproxy = requirements::command("haproxy", "haproxy")?.display().to_string();
    let [chain, key] = self_signed(&lab.dir().join("site"), &[HOST])?;
    let both = file(lab, "both.pem", &(std::fs::read_to_string(&chain)? + &std::fs::read_to_string(&key)?))?;
    for command in
        [&format!("secret create site {both}"), "certificate add site", "ingress enable --acme-directory="]
    {
        shoal(cluster, command)?;
    }
    let server = format!(
        "global\n nbthread 1\n{HAPROXY_DEFAULTS}frontend task\n bind :80\n http-request return content-type text/plain string ok\n"
    );
    let flags = [
        format!("--mount=type=bind,source={},target=/task.cfg", file(lab, "task.cfg", &server)?),
        format!("--publish={HOST}:80/https"),
    ];
    ingress::create(cluster, "app", &[&flags[0], &flags[1]], &haproxy, &["-f", "/task.cfg"])?;
    await_ok(host, 1, &format!("https://{HOST}/"), &["--cacert", &chain])?;
    let id = lab.docker(1, &["ps", "--quiet"])?.stdout;
    let task = lab
        .docker(
            1,
            &["inspect", "--format", "{{range .NetworkSettings.Networks}}{{.IPAddress}} {{end}}", id.trim()],
        )?
        .stdout;
    let task = task.split_whitespace().next().context("the task has no address")?;

    let traefik = format!(
        "http:\n routers: {{app: {{rule: 'Host(`{HOST}`)', service: app, tls: {{}}}}}}\n \
         services: {{app: {{loadBalancer: {{servers: [url: 'http://{task}']}}}}}}\n\
         tls: {{certificates: [{{certFile: {chain}, keyFile: {key}}}]}}"
    );
    let caddy = format!(
        "{{\n admin off\n auto_https off\n persist_config off\n}}\nhttps://{HOST}:2443 {{\n tls {chain} {key}\n \
         reverse_proxy {task}:80 {{\n transport http {{\n keepalive_idle_conns_per_host 200\n }}\n }}\n}}\n"
    );
    let own = format!(
        "{HAPROXY_DEFAULTS}listen app\n bind :3443 ssl crt {both} alpn h2,http/1.1\n option forwardfor\n http-reuse always\n server task {task}:80\n"
    );
    let client = |path| requirements::client(path).map(|program| program.display().to_string());
    let commands = [
        format!(
            "{} --global.checknewversion=false --entrypoints.secure.address=:1443 --providers.file.filename={}",
            client("traefik/bin/traefik")?,
            file(lab, "traefik.yml", &traefik)?
        ),
        format!(
            "env XDG_DATA_HOME={} {} run --config {}",
            lab.dir().display(),
            client("caddy/bin/caddy")?,
            file(lab, "Caddyfile", &caddy)?
        ),
        format!("{haproxy} -f {}", file(lab, "haproxy.cfg", &own)?),
    ];
    let start = |((name, port), command): (&(&str, u16), String)| {
        let process = Process::start(host, name, &Vec::from_iter(command.split_whitespace()))?;
        await_ok(host, 1, &format!("https://{HOST}:{port}/"), &["--cacert", &chain])
            .with_context(|| process.output())?;
        Ok(process)
    };
    PROXIES[1..].iter().zip(commands).map(start).collect()
}

/// Returns the bytes that the daemon and its proxy need for 1,000 names, each of which has had a
/// client.
fn memory_of_hosts(cluster: &Cluster<'_>) -> Result<f64> {
    let host = cluster.lab.host(1);
    let settled = || {
        std::thread::sleep(Duration::from_secs(20));
        host.node_private_memory().map(|bytes| bytes as f64)
    };
    let (before, names) =
        (settled()?, Vec::from_iter((0..1_000).map(|number| format!("site{number}.localhost"))));
    for (number, names) in names.chunks(50).enumerate() {
        let label = format!("shoal.route={}:80", names.join(":80,"));
        cluster.create(1, &format!("sites{number}"), 0, &["--label", &label])?;
    }
    wait::until("the certificates", Duration::from_secs(300), Duration::from_secs(2), || {
        wait::seen(!shoal(cluster, "route ls")?.contains("no certificate"), String::new)
    })?;
    host.inside().run(&[
        "curl",
        "--silent",
        "--insecure",
        "--noproxy",
        "*",
        "--parallel",
        "https://site[0-999].localhost/",
    ])?;
    Ok(settled()? - before)
}
