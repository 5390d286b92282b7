//! Counts the connections that break while the daemons are upgraded and killed.
//!
//! Run `bench restarts` as root, with PostgreSQL installed.
//!
//! The connections are spread over three paths to the same servers. A port in `host` mode, which
//! the engine forwards without Shoal, gets as many as each of them for comparison. The restarts
//! alternate between the two nodes. An upgrade starts another copy of the daemon's program.

mod clients;
mod protocols;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};
use shoal_net::limits::open_files;
use shoal_tests::cluster::{Cluster, POLL, Peer};
use shoal_tests::lab::{Lab, address, binary};
use shoal_tests::stats::seconds;
use shoal_tests::{engine, postgres, traffic, wait};

use self::clients::{Group, INTERVAL};
use self::protocols::{KEY_DIR, Protocol};
use crate::options::within;

const START_MAX: Duration = Duration::from_secs(120);
/// The node that only forwards, the node of the servers, and a host outside the cluster.
const ENTRY: usize = 1;
const SERVER: usize = 2;
const CLIENT: usize = 3;
/// Number of paths through Shoal.
const PATHS: usize = 3;
/// Maximum number of database sessions on each path. PostgreSQL accepts 100 in total.
const POSTGRES_MAX: usize = 15;

#[derive(Clone, clap::Args)]
pub(crate) struct Options {
    /// Number of open connections.
    #[arg(long, default_value_t = 1_000, value_parser = within::<usize>(9..=10_000))]
    connections: usize,
    /// Number of upgrades.
    #[arg(long, default_value_t = 20)]
    upgrades: usize,
    /// Number of kills.
    #[arg(long, default_value_t = 20)]
    kills: usize,
    /// The daemon to run, instead of the one next to this program.
    #[arg(long, value_name = "PROGRAM")]
    node: Option<PathBuf>,
}

/// Runs the server in the benchmark's container.
pub(crate) fn serve(port: u16) -> Result<()> {
    open_files::raise_limit();
    protocols::serve(port)
}

pub(crate) fn run(options: &Options) -> Result<()> {
    open_files::raise_limit();
    let original = match &options.node {
        Some(program) => std::path::absolute(program)?,
        None => binary("node")?,
    };
    let mut lab = Lab::up(CLIENT)?;
    let copy = lab.dir().join("node");
    std::fs::copy(&original, &copy).with_context(|| format!("failed to copy {}", original.display()))?;
    let programs = [copy, original];
    for host in [ENTRY, SERVER] {
        lab.host_mut(host).use_node(Some(programs[1].clone()));
    }
    postgres::import_image(&lab, &[SERVER])?;
    let mut cluster = Cluster::form(&mut lab, Peer::Shoal, 1, 1)?;
    let mut groups = deploy(&cluster, options.connections)?;

    let upgrades = (0..options.upgrades).map(|round| (round, Some(&programs[round / 2 % 2])));
    for (round, program) in upgrades.chain((0..options.kills).map(|round| (round, None))) {
        let number = [SERVER, ENTRY][round % 2];
        match program {
            Some(program) => {
                cluster.lab.host_mut(number).use_node(Some(program.clone()));
                cluster.lab.host_mut(number).restart_node()?;
            }
            None => cluster.kill(number).and_then(|()| cluster.restart(number))?,
        }
        cluster.await_ready(ENTRY, 2)?;
        // Every connection is used between two restarts.
        thread::sleep(INTERVAL + Duration::from_secs(1));
        let tallies: Vec<_> = groups.iter().map(Group::tally).collect();
        eprintln!(
            "{} {} (h{number}): so far {} broken, longest pause {}",
            if program.is_some() { "upgrade" } else { "kill" },
            round + 1,
            tallies.iter().map(|tally| tally.broken).sum::<u64>(),
            seconds(tallies.iter().map(|tally| tally.pause).max().unwrap_or_default()),
        );
    }
    groups.iter().for_each(Group::stop);
    groups.iter_mut().for_each(Group::join);
    print(options, &groups);
    Ok(())
}

/// Starts the servers and the clients, and waits until each client has had a response.
fn deploy(cluster: &Cluster<'_>, connections: usize) -> Result<Vec<Group>> {
    let keys = cluster.lab.dir().join("keys");
    let tls = protocols::create_keys(&keys)?;
    let on = |host: usize| {
        format!("--network back --label shoal.failure.delay=10m --constraint node.hostname==h{host}")
    };
    let server = |port: u16, target: u16| {
        let direct = port + 1_000;
        format!(
            "{} --publish {port}:{target} --publish mode=host,published={direct},target={target}",
            on(SERVER)
        )
    };
    let docker = |line: &str| cluster.docker(1, &words(line));
    docker("network create --driver overlay back")?;
    let flags = format!("{} --mount type=bind,source={},target={KEY_DIR}", server(8080, 80), keys.display());
    let program = std::env::current_exe()?.display().to_string();
    traffic::create(cluster, &program, "serve", ("echo", 1), &words(&flags))?;
    docker(&format!(
        "service create --detach --no-resolve-image --name db {} {}",
        server(8081, 5432),
        postgres::IMAGE
    ))?;
    cluster.create(1, "client", 1, &words(&on(ENTRY)))?;
    ["echo", "db", "client"].iter().try_for_each(|service| cluster.await_tasks(service, 1))?;

    let api = cluster.lab.host(ENTRY).engine();
    let container = engine::running(&api)?.pop().context("the client's container is not running")?;
    let pid = api.get(&format!("/containers/{}/json", container.id))?["State"]["Pid"].as_u64();
    let pid = pid.context("the client's container has no process")?;
    let mut groups = Vec::new();
    let paths = [
        "Port on the task's node",
        "Port on another node",
        "Virtual IP on another node",
        "Direct `host` mode port",
    ];
    for (index, path) in paths.into_iter().enumerate() {
        let total = (connections + index % PATHS) / PATHS;
        let sessions = (total / 3).min(POSTGRES_MAX);
        let websockets = (total - sessions) / 2;
        for (protocol, size, service, port, target) in [
            (Protocol::Tls, total - sessions - websockets, "echo", 8080, 80),
            (Protocol::WebSocket, websockets, "echo", 8080, 80),
            (Protocol::Postgres, sessions, "db", 8081, 5432),
        ] {
            let (ip, port) = match index {
                0 => (address(SERVER), port),
                1 => (address(ENTRY), port),
                2 => (cluster.virtual_address(service)?, target),
                _ => (address(SERVER), port + 1_000),
            };
            let server = SocketAddr::new(ip.parse()?, port);
            let start = || Group::start((path, protocol), server, size, Arc::clone(&tls));
            groups.push(match index {
                2 => cluster.lab.host(ENTRY).inside().in_network_of(pid, start)?,
                // The server cannot distinguish two connections with the same source address and port.
                3 => cluster.lab.host(ENTRY).inside().in_network(start)?,
                _ => cluster.lab.host(CLIENT).inside().in_network(start)?,
            });
        }
    }
    for group in &groups {
        wait::until(
            &format!("the {} clients of {:?}", group.protocol.name(), group.path),
            START_MAX,
            POLL,
            || {
                let tally = group.tally();
                wait::seen(tally.started == group.size, || format!("{tally:?}"))
            },
        )?;
    }
    Ok(groups)
}

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

fn print(options: &Options, groups: &[Group]) {
    println!(
        "{} upgrades and {} kills. Target: no broken connection, no corrupt data, no pause above 3 s.\n",
        options.upgrades, options.kills
    );
    println!("| Path | Protocol | Connections | Exchanges | Broken | Corrupt | Longest pause |");
    println!("|---|---|---|---|---|---|---|");
    for group in groups {
        let (path, protocol, tally) = (group.path, group.protocol.name(), group.tally());
        let (exchanges, broken, corrupt) = (tally.exchanges, tally.broken, tally.corrupt);
        let (size, pause) = (group.size, seconds(tally.pause));
        println!("| {path} | {protocol} | {size} | {exchanges} | {broken} | {corrupt} | {pause} |");
    }
    for group in groups {
        let tally = group.tally();
        if let Some(error) = tally.last_error.filter(|_| tally.broken + tally.corrupt > 0) {
            eprintln!("{}, {}: the last error was: {error}", group.path, group.protocol.name());
        }
    }
}
