//! Tests that run the real `docker` CLI against the API.

use std::path::Path;
use std::process::Output;

use shoal_model::{NodeId, NodeState, Role};

use super::fake::{Fake, OWN};
use super::harness::Server;

/// Runs `docker` against `server`, with a timeout of one minute.
pub(super) async fn run(server: &Server, args: &[&str]) -> Output {
    let mut command = std::process::Command::new("docker");
    command
        .args(args)
        .env("DOCKER_HOST", format!("unix://{}", server.socket().display()))
        .env("DOCKER_CONFIG", server.dir.path())
        .stdin(std::process::Stdio::null());
    let waiting = tokio::task::spawn_blocking(move || command.output().expect("failed to run docker"));
    tokio::time::timeout(std::time::Duration::from_secs(60), waiting)
        .await
        .expect("docker timed out")
        .unwrap()
}

async fn ok(server: &Server, args: &[&str]) -> String {
    let output = run(server, args).await;
    let (out, err) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "docker {args:?}: {out}{err}");
    out.trim().to_owned()
}

async fn fails(server: &Server, args: &[&str]) -> String {
    let output = run(server, args).await;
    assert!(!output.status.success(), "docker {args:?} should fail");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the Docker CLI"]
async fn docker_inits_joins_and_leaves_cluster() {
    let fake = Fake::inactive();
    let server = Server::start(&fake, None).await;
    assert!(fails(&server, &["node", "ls"]).await.contains("docker swarm init"));
    let init = ok(&server, &["swarm", "init", "--advertise-addr", "10.1.1.1"]).await;
    assert!(init.contains("SWMTKN-1-digest-workersecret"), "{init}");
    assert!(fails(&server, &["swarm", "init"]).await.contains("already part of a swarm"));
    ok(&server, &["swarm", "update", "--task-history-limit", "7", "--cert-expiry", "2h"]).await;
    assert_eq!(fake.now().cluster().unwrap().spec.task_history_limit, 7);
    let old = ok(&server, &["swarm", "join-token", "-q", "worker"]).await;
    let new = ok(&server, &["swarm", "join-token", "-q", "--rotate", "worker"]).await;
    assert!(old != new && new.starts_with("SWMTKN-1-digest-"), "{new}");
    let info = ok(&server, &["info", "--format", "{{.Swarm.LocalNodeState}} {{.Swarm.Managers}}"]).await;
    assert_eq!(info, "active 1");
    let long = ok(&server, &["info"]).await;
    assert!(long.contains("Is Manager: true") && long.contains("Task History Retention Limit: 7"), "{long}");
    assert!(fails(&server, &["swarm", "leave"]).await.contains("--force"));
    ok(&server, &["swarm", "leave", "--force"]).await;
    ok(&server, &["swarm", "join", "--token", "SWMTKN-1-a-b", "10.1.1.2:2377"]).await;
    assert!(fails(&server, &["service", "ls"]).await.contains("Worker nodes"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the Docker CLI"]
async fn docker_rotates_ca_on_all_nodes() {
    let fake = Fake::manager();
    fake.add_node(NodeId::from_u128(5), "host2", Role::Worker, NodeState::Ready);
    let server = Server::start(&fake, None).await;
    let before = ok(&server, &["swarm", "ca"]).await;
    let token = ok(&server, &["swarm", "join-token", "-q", "worker"]).await;
    ok(&server, &["swarm", "ca", "--rotate", "--cert-expiry", "48h"]).await;
    let after = ok(&server, &["swarm", "ca"]).await;
    assert!(after.starts_with("-----BEGIN CERTIFICATE-----") && before != after, "{after}");
    assert_ne!(ok(&server, &["swarm", "join-token", "-q", "worker"]).await, token);
    let cluster = fake.now().cluster().cloned().unwrap();
    assert_eq!(cluster.spec.ca.node_cert_expiry, std::time::Duration::from_secs(48 * 3600));
    let tls = ok(&server, &["node", "ls", "--format", "{{.TLSStatus}}"]).await;
    assert_eq!(tls, "Ready\nReady");
    let external = ["swarm", "update", "--external-ca", "protocol=cfssl,url=https://a.example"];
    assert!(fails(&server, &external).await.contains("ExternalCAs"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the Docker CLI"]
async fn docker_inspects_updates_and_removes_nodes() {
    let fake = Fake::manager();
    fake.add_node(NodeId::from_u128(5), "host2", Role::Worker, NodeState::Ready);
    let server = Server::start(&fake, None).await;
    let list = ok(&server, &["node", "ls"]).await;
    assert!(
        list.contains("host1") && list.contains("Leader") && list.contains(&format!("{OWN} *")),
        "{list}"
    );
    let pretty = ok(&server, &["node", "inspect", "--pretty", "self"]).await;
    assert!(pretty.contains("Reachable") && pretty.contains("Issuer Subject"), "{pretty}");
    ok(&server, &["node", "update", "--label-add", "zone=a", "--availability", "drain", "host2"]).await;
    let labels = ok(&server, &["node", "inspect", "-f", "{{.Spec.Labels}} {{.Spec.Availability}}", "host2"]);
    assert_eq!(labels.await, "map[zone:a] drain");
    ok(&server, &["node", "promote", "host2"]).await;
    assert_eq!(fake.now().node(NodeId::from_u128(5)).unwrap().spec.role, Role::Manager);
    ok(&server, &["node", "demote", "host2"]).await;
    assert!(fails(&server, &["node", "demote", "host1"]).await.contains("last manager"));
    assert!(fails(&server, &["node", "rm", "host2"]).await.contains("not down"));
    ok(&server, &["node", "rm", "--force", "host2"]).await;
    assert_eq!(ok(&server, &["node", "ls", "-q"]).await, OWN.to_string());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the Docker CLI"]
async fn docker_manages_services_and_waits_for_convergence() {
    let fake = Fake::manager();
    let server = Server::start(&fake, None).await;
    let create = [
        "service",
        "create",
        "--name",
        "web",
        "--replicas",
        "2",
        "--update-monitor",
        "10ms",
        "busybox:latest",
    ];
    let output = ok(&server, &create).await;
    assert!(output.contains("converged"), "{output}");
    assert!(fails(&server, &create).await.contains("already exists"));
    let list =
        ok(&server, &["service", "ls", "--format", "{{.Name}} {{.Mode}} {{.Replicas}} {{.Image}}"]).await;
    assert_eq!(list, "web replicated 2/2 busybox:latest");
    let ps =
        ok(&server, &["service", "ps", "--format", "{{.Name}} {{.Node}} {{.CurrentState}}", "web"]).await;
    assert!(ps.contains("web.1 host1 Running") && ps.lines().count() == 2, "{ps}");
    assert_eq!(ok(&server, &["node", "ps", "-q"]).await.lines().count(), 2);
    let pretty = ok(&server, &["service", "inspect", "--pretty", "web"]).await;
    assert!(pretty.contains("Replicas:\t2") && pretty.contains("busybox:latest"), "{pretty}");
    assert!(ok(&server, &["service", "scale", "web=4"]).await.contains("converged"));
    assert_eq!(fake.now().tasks().len(), 4);
    let update = [
        "service",
        "update",
        "--env-add",
        "A=1",
        "--label-add",
        "x=y",
        "--publish-add",
        "published=8080,target=80,mode=host",
        "web",
    ];
    assert!(ok(&server, &update).await.contains("converged"));
    let state = fake.now();
    let spec = &state.service_named("web").unwrap().spec;
    assert_eq!((spec.task.container.env.as_slice(), spec.endpoint.ports.len()), (&["A=1".to_owned()][..], 1));
    assert!(ok(&server, &["service", "rollback", "web"]).await.contains("converged"));
    assert!(fake.now().service_named("web").unwrap().spec.task.container.env.is_empty());
    assert!(
        ok(&server, &["service", "create", "-d", "--name", "mesh", "-p", "80:80", "busybox"]).await.len()
            >= 25
    );
    let taken = fails(&server, &["service", "create", "-d", "-p", "80:81", "busybox"]).await;
    assert!(taken.contains("port '80' is already in use by service 'mesh'"), "{taken}");
    let bad = fails(&server, &["service", "create", "-d", "--constraint", "node.rolle==x", "busybox"]).await;
    assert!(bad.contains("Constraints.0"), "{bad}");
    assert_eq!(
        ok(&server, &["service", "create", "-d", "--mode", "global", "--name", "all", "busybox"]).await.len(),
        25
    );
    assert_eq!(
        ok(&server, &["service", "ls", "--filter", "mode=global", "--format", "{{.Replicas}}"]).await,
        "1/1"
    );
    ok(&server, &["service", "rm", "web", "all", "mesh"]).await;
    assert_eq!(ok(&server, &["service", "ls", "-q"]).await, "");
    assert!(fails(&server, &["service", "logs", "web"]).await.contains("no such"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the Docker CLI"]
async fn docker_creates_lists_and_removes_secrets_and_configs() {
    let server = Server::start(&Fake::manager(), None).await;
    for noun in ["secret", "config"] {
        let id = ok(&server, &[noun, "create", "--label", "a=b", "key", "/etc/hostname"]).await;
        assert_eq!(id.len(), 25);
        assert!(fails(&server, &[noun, "create", "key", "/etc/hostname"]).await.contains("already exists"));
        assert_eq!(ok(&server, &[noun, "ls", "--filter", "name=ke", "--format", "{{.Name}}"]).await, "key");
        let shown = ok(&server, &[noun, "inspect", "--pretty", "key"]).await;
        assert!(shown.contains("a=b"), "{shown}");
        let grant = "source=key,target=tls/key,uid=9,mode=0400";
        let asks = ["service", "create", "--detach", "--name", "web", &format!("--{noun}"), grant, "busybox"];
        ok(&server, &asks).await;
        let title = if noun == "secret" { "Secret" } else { "Config" };
        let format = format!(
            "{{{{with index .Spec.TaskTemplate.ContainerSpec.{title}s 0}}}}{{{{.{title}Name}}}} {{{{.File.Name}}}} \
             {{{{.File.UID}}}} {{{{.File.GID}}}} {{{{.File.Mode}}}}{{{{end}}}}"
        );
        let shown = ok(&server, &["service", "inspect", "--format", &format, "web"]).await;
        assert_eq!(shown, "key tls/key 9 0 -r--------");
        assert!(fails(&server, &[noun, "rm", "key"]).await.contains("in use by the following service: web"));
        ok(&server, &["service", "rm", "web"]).await;
        ok(&server, &[noun, "rm", "key"]).await;
        assert_eq!(ok(&server, &[noun, "ls", "-q"]).await, "");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the Docker CLI"]
async fn docker_creates_lists_and_removes_networks() {
    let server = Server::start(&Fake::manager(), None).await;
    let create =
        ["network", "create", "-d", "overlay", "--attachable", "--subnet", "10.7.0.0/24", "--label", "a=b"];
    let id = ok(&server, &[&create[..], &["back"]].concat()).await;
    assert_eq!(id.len(), 25);
    assert!(
        fails(&server, &[&create[..], &["other"]].concat()).await.contains("overlaps with network 'back'")
    );
    let list = ok(&server, &["network", "ls", "--format", "{{.Name}} {{.Driver}} {{.Scope}}"]).await;
    assert_eq!(list, "back overlay swarm\ningress overlay swarm");
    assert_eq!(ok(&server, &["network", "ls", "-q", "--no-trunc", "-f", "label=a=b"]).await, id);
    assert_eq!(ok(&server, &["network", "ls", "-q", "-f", "driver=bridge"]).await, "");
    let format =
        "{{(index .IPAM.Config 0).Subnet}} {{(index .IPAM.Config 0).Gateway}} {{.Attachable}} {{.Labels}}";
    let shown = ok(&server, &["network", "inspect", "-v", "-f", format, "back"]).await;
    assert_eq!(shown, "10.7.0.0/24 10.7.0.1 true map[a:b]");
    // Connecting a container requires an engine, and this node has none.
    assert!(fails(&server, &["network", "connect", "back", "x"]).await.contains("plain processes"));
    ok(&server, &["network", "rm", &id[..12]]).await;
    assert_eq!(ok(&server, &["network", "ls", "-q"]).await, "ingress");
}

const STACK: &str = r#"
version: "3.7"
services:
  web:
    image: busybox:latest
    networks: [front, back]
  db:
    image: busybox:latest
    networks:
      back:
        aliases: [store]
networks:
  front:
  back:
    ipam:
      config:
        - subnet: 10.8.0.0/24
"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the Docker CLI"]
async fn docker_attaches_services_and_stacks_to_networks() {
    let fake = Fake::manager();
    let server = Server::start(&fake, None).await;
    for name in ["front", "back"] {
        ok(&server, &["network", "create", "-d", "overlay", name]).await;
    }
    let create = ["service", "create", "-d", "--name", "web", "--network", "name=back,alias=www", "busybox"];
    ok(&server, &create).await;
    let attachments = || fake.now().service_named("web").unwrap().spec.task.networks.clone();
    assert_eq!((attachments().len(), attachments()[0].aliases.as_slice()), (1, &["www".to_owned()][..]));
    ok(&server, &["service", "update", "-d", "--network-add", "front", "web"]).await;
    assert_eq!(attachments().len(), 2);
    let pretty = ok(&server, &["service", "inspect", "--pretty", "web"]).await;
    assert!(pretty.contains("Networks:") && pretty.contains("front") && pretty.contains("back"), "{pretty}");
    assert!(fails(&server, &["network", "rm", "back"]).await.contains("in use by service 'web'"));
    ok(&server, &["service", "update", "-d", "--network-rm", "back", "web"]).await;
    assert_eq!(attachments().len(), 1);
    ok(&server, &["network", "rm", "back"]).await;
    let dnsrr = ["service", "create", "-d", "--network", "front", "--endpoint-mode", "dnsrr"];
    ok(&server, &[&dnsrr[..], &["--name", "rr", "busybox"]].concat()).await;
    let rejected = fails(&server, &[&dnsrr[..], &["-p", "80:80", "busybox"]].concat()).await;
    assert!(rejected.contains("can't be used with dnsrr mode"), "{rejected}");

    let file = server.dir.path().join("stack.yml");
    std::fs::write(&file, STACK).unwrap();
    ok(&server, &["stack", "deploy", "-d", "-c", &file.to_string_lossy(), "shop"]).await;
    let state = fake.now();
    let pool = state.network_named("shop_back").unwrap().spec.pools[0];
    assert_eq!(pool.subnet.to_string(), "10.8.0.0/24");
    assert_eq!(state.service_named("shop_web").unwrap().networks.len(), 2);
    let aliases = &state.service_named("shop_db").unwrap().spec.task.networks[0].aliases;
    assert!(aliases.contains(&"store".to_owned()) && aliases.contains(&"db".to_owned()), "{aliases:?}");
    assert!(ok(&server, &["stack", "ls"]).await.contains("shop"));
    ok(&server, &["stack", "rm", "-d", "shop"]).await;
    assert!(fake.now().network_named("shop_back").is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the Python package docker"]
async fn python_sdk_manages_services_and_secrets() {
    let script = r#"
import docker, sys
client = docker.DockerClient(base_url=sys.argv[1])
assert client.ping()
assert client.info()['Swarm']['ControlAvailable'] is True
service = client.services.create('busybox', name='py', mode=docker.types.ServiceMode('replicated', 2),
    env=['A=1'], constraints=['node.role==manager'], labels={'a': 'b'})
assert [s.name for s in client.services.list()] == ['py']
assert len(service.tasks()) == 2
assert service.scale(3)
service.reload()
assert service.update(image='busybox:2', force_update=True) is not None
assert len(client.nodes.list(filters={'role': 'manager'})) == 1
assert service.remove()
assert client.swarm.attrs['JoinTokens']['Worker'].startswith('SWMTKN')
secret = client.secrets.create(name='key', data=b'x', labels={'a': 'b'})
assert [s.name for s in client.secrets.list(filters={'name': 'key'})] == ['key']
assert secret.remove()
assert client.configs.list() == []
"#;
    let python = Path::new("/usr/bin/python3");
    let server = Server::start(&Fake::manager(), None).await;
    let address = format!("unix://{}", server.socket().display());
    let output = tokio::task::spawn_blocking(move || {
        std::process::Command::new(python).args(["-c", script, &address]).output().unwrap()
    })
    .await
    .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}
