//! Remote use of the CLI: SSH, Docker contexts, tokens and failover between managers.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use shoal_tests::cluster::{Cluster, Peer};
use shoal_tests::lab::{Lab, Process};
use shoal_tests::laptop::Laptop;
use shoal_tests::runner::Scenario;
use shoal_tests::{requirements, wait};

use super::{ensure_contains, eventually, ours};

pub(crate) const SCENARIOS: &[Scenario] = &[
    ours("remote_user_deploys_through_failover_until_revoked", context_and_failover),
    ours("remote_commands_share_one_ssh_login", ssh).light(),
    ours("remote_log_stream_fails_when_manager_disappears", lost_stream).long(),
];

pub(super) const SSH_HOST: &str = "ssh://root@127.0.0.1:2222";

/// Starts an sshd at [`SSH_HOST`]. Only its sessions see `socket` as the node's default socket.
pub(super) fn start_sshd<'lab>(laptop: Laptop<'lab>, socket: &Path) -> Result<Process<'lab>> {
    let sshd = requirements::command("sshd", "openssh-server")?;
    requirements::command("ssh", "openssh-client")?;
    laptop.check(SSH_SETUP, 0, "")?;

    let script = format!(
        "exec unshare --mount sh -ec 'mount -t tmpfs none /run; mkdir /run/sshd /run/shoal
         ln -s {} /run/shoal/shoal.sock; exec {} -D -e -f sshd_config'",
        socket.display(),
        sshd.display()
    );
    let server = laptop.start("sshd", &script)?;
    eventually("sshd", || ensure_contains(&server.output(), "listening"))?;
    Ok(server)
}

/// The task becomes healthy only when the test creates a file, so the rollout outlasts its manager.
const STACK: &str = "
services:
  web:
    image: busybox:latest
    command: sleep 1d
    init: true
    healthcheck: {test: test -e /tmp/go, interval: 200ms, start_period: 10m}
    secrets: [shop_key]
    deploy: {update_config: {monitor: 100ms}, placement: {constraints: [node.hostname==h3]}}
secrets:
  shop_key: {external: true}";

fn context_and_failover(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 3, 0)?;
    let laptop = Laptop::new(cluster.lab.host(4))?;
    let admin = |host, command: &str| format!("shoal -H unix://{} {command}", cluster.socket(host).display());
    let add = "user add ci --role deployer --stack shop";
    laptop.check(&admin(1, add), 1, "shoal remote enable")?;
    laptop.check(&admin(1, "remote enable"), 0, "https://10.77.0.")?;
    laptop.check(&admin(1, "remote ca >ca.pem"), 0, "")?;
    laptop.check(&admin(1, &format!("{add} --endpoint 10.77.0.1 >token; stat -c %a ci.*")), 0, "600")?;
    laptop.check(&admin(1, "user add other --role viewer -o ci.dockercontext"), 1, "exists")?;
    laptop.check(&admin(1, "user inspect other"), 1, "not found")?;

    laptop.check("docker context import prod ci.dockercontext; docker context use prod", 0, "")?;
    laptop.check("docker node ls", 0, "h3")?;
    laptop.check("shoal --context ci.dockercontext whoami", 0, "tcp://10.77.0.1:2376")?;
    let with_token = "SHOAL_TOKEN=$(cat token) shoal -H tcp://10.77.0.2:2376 --tls-ca ca.pem whoami";
    laptop.check(with_token, 0, "deployer")?;
    laptop.check("shoal node update --availability drain h2", 1, "shoal whoami")?;
    laptop.check("echo value | shoal secret create --stack shop shop_key -", 0, "")?;

    // The rest of the scenario uses the earlier credentials, within the overlap.
    laptop.check(&admin(1, "user renew ci --expires-in 1h -o next.dockercontext"), 0, "the earlier ones")?;
    laptop.check("docker info", 0, "switch to the new ones")?;
    laptop.check("shoal --context next.dockercontext node ls", 0, "shoal user renew ci")?;
    laptop.check(&admin(1, "tenant update shop --stack-add blog"), 0, "ci")?;
    laptop.check("shoal tenant inspect shop", 0, "blog, shop")?;

    std::fs::write(format!("{}/stack.yml", laptop.home()), STACK)?;
    let deploy = laptop.start("deploy", "shoal stack deploy -c stack.yml shop; echo deployed")?;
    let read_secret = "shoal exec shop_web.1 cat /run/secrets/shop_key";
    eventually("the task", || laptop.check(read_secret, 0, "value")).with_context(|| deploy.output())?;
    // Unlike a killed node, a frozen one does not close its connections.
    cluster.lab.host(1).freeze_node(true)?;
    eventually("a failover", || laptop.check("shoal exec shop_web.1 touch /tmp/go", 0, ""))?;
    eventually("the end of the rollout", || ensure_contains(&deploy.output(), "deployed\n"))?;
    drop(deploy);
    laptop.check("shoal exec shop_web ls /tmp", 0, "go")?;
    // Docker has one endpoint, which has moved away from the frozen manager.
    laptop.check("docker node ls", 0, "h3")?;

    let (remove, audit) = (admin(2, "user rm ci"), admin(2, "audit --user ci"));
    cluster.lab.host(1).freeze_node(false)?;
    cluster.lab.host_mut(1).kill_node()?;
    let laptop = Laptop(cluster.lab.host(4));
    let scale = "shoal --context ci.dockercontext service scale --detach shop_web=0";
    laptop.check(scale, 0, "connection refused")?;
    laptop.check(&format!("{scale} 2>&1 | grep -c 'is unavailable'"), 1, "0")?;
    laptop.check("shoal remote status", 0, "failed: connection refused")?;
    laptop.check(&audit, 0, "denial")?;
    laptop.check(&remove, 0, "ci")?;
    for command in ["shoal service ls", "shoal --context next.dockercontext service ls", with_token] {
        eventually("the revocation", || laptop.check(command, 1, "failed to authenticate"))?;
    }
    Ok(())
}

fn lost_stream(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 0)?;
    let laptop = Laptop::new(cluster.lab.host(2))?;
    let admin = format!("shoal -H unix://{}", cluster.socket(1).display());
    let create = "service create --init --name web busybox:latest sh -c 'echo hello; sleep 1d'";
    laptop.check(
        &format!("{admin} remote enable; {admin} {create}; {admin} user add ci --role viewer"),
        0,
        "",
    )?;
    let logs = laptop.start("logs", "shoal --context ci.dockercontext service logs -f web || echo failed")?;
    eventually("the first line", || ensure_contains(&logs.output(), "hello"))?;
    // The manager cannot close the connection, and the client has nothing to send.
    cluster.lab.cut(1)?;
    wait::until("the client to fail", Duration::from_secs(90), Duration::from_secs(1), || {
        ensure_contains(&logs.output(), "failed\n")
    })
    .map(drop)
}

/// Creates keys, and a wrapper that makes ssh read the laptop's configuration.
const SSH_SETUP: &str = r#"
    ssh-keygen -q -t ed25519 -N '' -f host_key
    ssh-keygen -q -t ed25519 -N '' -f key
    printf '%s\n' "IdentityFile $HOME/key" "UserKnownHostsFile $HOME/known_hosts" \
        'StrictHostKeyChecking accept-new' 'BatchMode yes' >ssh_config
    printf '%s\n' "HostKey $HOME/host_key" "AuthorizedKeysFile $HOME/key.pub" 'Port 2222' \
        'StrictModes no' "SetEnv PATH=$PATH" >sshd_config
    printf '#!/bin/sh\nexec %s -F %s "$@"\n' "$(command -v ssh)" "$HOME/ssh_config" >wrapper
    install wrapper bin/ssh"#;

fn ssh(lab: &mut Lab, peer: Peer) -> Result<()> {
    let cluster = Cluster::form(lab, peer, 1, 0)?;
    let (laptop, socket) = (Laptop::new(cluster.lab.host(1))?, cluster.socket(1));
    let server = start_sshd(laptop, &socket)?;

    // This needs more concurrent requests than sshd allows sessions.
    let host = SSH_HOST;
    let services: String = (0..12)
        .map(|n| format!("s{n}: {{<<: *service, deploy: {{replicas: {}, <<: *deploy}}}},", u8::from(n == 0)))
        .collect();
    let stack = format!(
        "x-service: &service {{image: 'busybox:latest', init: true, command: sh -c 'echo hello; sleep 1d'}}\n\
         x-deploy: &deploy {{update_config: {{monitor: 100ms}}}}\nservices: {{{services}}}"
    );
    std::fs::write(format!("{}/stack.yml", laptop.home()), stack)?;
    laptop.check(&format!("DOCKER_HOST={host} shoal stack deploy -c stack.yml app"), 0, "stable")?;
    let log = server.output();
    ensure!(log.matches("Accepted publickey").count() == 1, "expected one login: {log}");

    let shoal = format!("shoal -H {host}{}", socket.display());
    laptop.check(&format!("{shoal} service logs app_s0"), 0, "hello")?;
    let count = format!("head -c 1000000 /dev/zero | {shoal} exec -i app_s0 sh -c 'wc -c; exit 7'");
    laptop.check(&count, 7, "1000000")?;
    laptop.check(&format!("shoal -H ssh://127.0.0.1:1,{host} node ls"), 0, "connection refused")?;
    laptop.check("shoal -H ssh://unknown@127.0.0.1:2222 node ls", 1, "permission denied")?;
    laptop.check(&format!("shoal -H {host}/missing.sock node ls"), 1, "/missing.sock: no such file")?;
    // A host without `shoal` uses the Docker CLI.
    laptop.check(&format!("mv bin/shoal .; ./shoal -H {host} node ls"), 0, "h1")
}
