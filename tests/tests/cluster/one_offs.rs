//! A deployer runs one-off commands on a worker, over TLS.

use anyhow::{Result, ensure};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::Lab;
use shoal_tests::laptop::Laptop;
use shoal_tests::runner::Scenario;

use super::{eventually, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[ours("deployer_runs_one_off_commands", commands).light()];

const STACK: &str = "
services:
  db:
    image: busybox:latest
    command: sh -c 'echo stored >/data/row; exec httpd -f -h /data'
    init: true
    volumes: [data:/data]
    deploy: {update_config: {monitor: 100ms}}
  web:
    image: busybox:latest
    command: sleep 1d
    init: true
    environment: {MODE: production}
    deploy: {replicas: 0, placement: {constraints: [node.role==worker]}}
volumes:
  data:";

/// Scripts, each with its exit code and a part of its output.
const COMMANDS: [(&str, i32, &str); 17] = [
    ("shoal run shop_web sh -c 'echo $MODE >&2; exit 7' >/dev/null", 7, "production"),
    ("seq 300000 | shoal run shop_web cat | cmp - <(seq 300000)", 0, ""),
    ("echo 'tty; exit 5' | script -qec 'shoal run shop_web sh' /dev/null", 5, "/dev/pts/0"),
    ("echo unread | { shoal run --interactive=false shop_web true; cat; }", 0, "unread"),
    ("shoal run shop_web yes | head -1", 141, "y"),
    ("shoal run shop_web wget -qO- db/row", 0, "stored"),
    ("shoal run shop_db cat /data/row", 0, "stored"),
    ("shoal run shop_db sh -c 'sleep 1; nslookup -type=a tasks.db. | grep -c ^Name'", 0, "1"),
    ("echo piped | shoal run -T shop_web cat", 0, "piped"),
    ("echo piped | shoal exec -T shop_db cat", 0, "piped"),
    ("shoal run shop_db", 1, "a command is required"),
    ("shoal run shop_wbe true", 1, "did you mean shop_web"),
    ("shoal run --detach shop_web sh -c 'echo detached; sleep 1d'", 0, "shop_web-run-"),
    ("until shoal logs shop_web | grep detached; do sleep 0.2; done", 0, ""),
    ("shoal logs shop_web | grep -c production", 1, "0"),
    ("shoal stack ps shop", 0, "shop_web-run-"),
    ("shoal service ls --quiet --filter name=shop_web-run | wc -l", 0, "1"),
];

fn commands(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 1)?;
    let laptop = Laptop::new(cluster.lab.host(2))?;
    let admin = format!("shoal -H unix://{}", cluster.socket(1).display());
    laptop.check(
        &format!("{admin} remote enable; {admin} user add ci --role deployer --stack shop"),
        0,
        "",
    )?;
    laptop.check("docker context import prod ci.dockercontext; docker context use prod", 0, "")?;
    std::fs::write(format!("{}/stack.yml", laptop.home()), STACK)?;
    laptop.check("shoal stack deploy -c stack.yml shop", 0, "")?;

    for (script, code, output) in COMMANDS {
        laptop.check(script, code, output)?;
    }

    let filters = [
        ("name=shop_web-run-", 1),
        ("name=shop_web.1", 0),
        ("label=com.docker.swarm.service.name=shop_web", 0),
    ];
    for (filter, count) in filters {
        let found = cluster.lab.docker(2, &["ps", "--quiet", "--filter", filter])?.stdout;
        ensure!(found.lines().count() == count, "{filter} matches: {found}");
    }

    laptop.check("docker stack rm shop", 0, "")?;
    eventually("the removal of the detached command", || {
        let left = cluster.lab.docker(2, &["ps", "--all", "--quiet", "--filter", "name=shop_"])?.stdout;
        ensure!(left.trim().is_empty(), "containers remain: {left}");
        Ok(())
    })
}
