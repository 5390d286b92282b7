//! The Docker CLI on one manager and three workers.

use anyhow::{Result, ensure};
use shoal_tests::cluster::{Cluster, Peer, Role};
use shoal_tests::lab::Lab;

use super::{Client, await_empty, ensure_contains, ensure_on, eventually, host_memory, placed, tls};

pub(super) fn run(lab: &mut Lab, peer: Peer) -> Result<()> {
    tls::start_node(lab.host_mut(1))?;
    let mut cluster = Cluster::new(lab, peer);
    cluster.init(1)?;
    for host in 2..=4 {
        cluster.start(host)?;
        cluster.join(host, Role::Worker, 1)?;
    }
    cluster.await_ready(1, 4)?;
    let (client, lab) = (Client::on(&cluster, 1), &*cluster.lab);
    let info = client.run("docker info")?;
    ["Nodes: 4", "spread", "h1", "h4"].iter().try_for_each(|text| ensure_contains(&info, text))?;
    client.prints("docker info --format '{{.MemTotal}}'", &(4 * host_memory(lab)?).to_string())?;
    containers_spread(client, lab)?;
    streams_reach_worker(client)?;
    tls::streams_reach_worker(Client::on(&cluster, 4))?;
    image_affinity_selects_node(client, lab)?;
    built_image_reaches_worker(client)?;
    await_empty(client, lab)
}

fn containers_spread(client: Client, lab: &Lab) -> Result<()> {
    client.run(
        "for n in {1..8}; do docker run -d --name plain$n busybox sh -c \"echo log$n; exec sleep 1d\"; done",
    )?;
    ensure_on(lab, "plain", &[1, 1, 2, 2, 3, 3, 4, 4])?;
    client.prints("docker ps -q | wc -l", "8")?;
    client.prints("docker ps -q --filter node=h3 | wc -l", "2")?;
    client.fails("docker create --name plain1 busybox true", "already in use")?;
    for (host, name) in placed(lab, "plain")?.into_iter().step_by(2) {
        client.prints(&format!("docker inspect -f '{{{{.Node.Name}}}}' {name}"), &format!("h{host}"))?;
        client.prints(&format!("docker exec {name} echo inside"), "inside")?;
        eventually("the log", || {
            client.prints(&format!("docker logs {name}"), &name.replace("plain", "log"))
        })?;
    }
    client.run("docker rm -f $(docker ps -q)")?;
    ensure_on(lab, "plain", &[])
}

fn streams_reach_worker(client: Client) -> Result<()> {
    client.run(": >events; docker events --since 1m --format '{{.Action}} {{.Actor.Attributes.name}}' >>events 2>&1 &")?;
    let output = client.try_run(
        "echo input | docker run --rm -i -e constraint:node==h2 busybox sh -c 'cat; echo error >&2; exit 7'",
    )?;
    ensure!(
        (output.code, &*output.stdout, &*output.stderr) == (Some(7), "input\n", "error\n"),
        "expected both streams and exit code 7: {output:?}"
    );

    client.run("docker run -d --name box -p 80 -e constraint:node==h3 busybox sleep 1d")?;
    client.prints(
        "docker inspect -f '{{json .HostConfig.PortBindings}}' box",
        r#"{"80/tcp":[{"HostIp":"","HostPort":""}]}"#,
    )?;
    client.prints(
        r#"id=$(docker inspect -f '{{index .Config.Labels "com.docker.swarm.id"}}' box)
           docker ps --filter "label=com.docker.swarm.id=$id" --format '{{.Names}}'"#,
        "box",
    )?;
    let output =
        client.try_run("echo input | docker exec -i box sh -c 'cat; env | grep constraint; exit 3'")?;
    ensure!(
        (output.code, &*output.stdout) == (Some(3), "input\n"),
        "expected the input, no expression in the environment and exit code 3: {output:?}"
    );
    client.run(
        "seq 100000 >sent; docker cp sent box:/tmp/; docker cp box:/tmp/sent received; cmp sent received",
    )?;
    client.prints("docker rename box renamed; docker kill renamed; docker wait renamed", "renamed\n137")?;
    client.run("docker rm renamed")?;
    eventually("the worker's events", || {
        client.run("cat events; grep 'start box' events; grep 'destroy renamed' events")
    })
    .map(drop)
}

fn image_affinity_selects_node(client: Client, lab: &Lab) -> Result<()> {
    client.fails("docker create -e affinity:image==redis busybox true", "image==redis")?;
    client.fails("docker create -e constraint:node=h1 busybox true", "node=h1")?;
    client.run("docker run --rm -e affinity:image==~redis busybox true")?;
    ensure!(lab.docker(3, &["tag", "busybox", "redis"])?.ok(), "failed to tag an image on h3");
    client
        .run("for n in 1 2; do docker create --name cache$n -e affinity:image==~redis busybox true; done")?;
    ensure_on(lab, "cache", &[3, 3])?;
    client.run("docker rm cache1 cache2; docker rmi redis").map(drop)
}

/// Builds the same tag twice. After the second build, the worker must run the new image instead of
/// its copy of the old one.
fn built_image_reaches_worker(client: Client) -> Result<()> {
    for version in ["1", "2"] {
        client.run(&format!("printf 'FROM busybox\\nCMD echo {version}' | docker build -t built -"))?;
        client.prints("docker run --rm -e constraint:node==h4 built", version)?;
    }
    // Only the manager has this name, but all engines must take part in the list.
    client.run("docker import ../busybox.tar fresh")?;
    client.run("docker images -q --filter node=h3 --filter before=fresh | grep .")?;
    client.run("docker rmi built fresh").map(drop)
}
