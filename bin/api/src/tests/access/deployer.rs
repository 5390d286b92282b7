//! Tests that a deployer can manage its stack, and cannot reach anything else.

use std::time::Duration;

use serde_json::{Value, json};
use shoal_core::attach::{self, AttachRequest};
use shoal_core::labels::STACK_LABEL;
use shoal_core::model::{
    AttachmentId, ContentKind, Network, NetworkId, NetworkRequest, NodeId, NodeState, Role, Slot, Task,
    TaskId, TaskState, VolumeCopy, VolumeScope,
};
use shoal_core::store::Write;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::{ROOT, Team, add_user, assert_denied, call, content, network, service, with};
use crate::access::writes::check_new_ids;
use crate::tests::fake::OWN;
use crate::tests::harness::Server;
use crate::tests::permissions::enable_consul_api;
use crate::tests::proxying::MockEngine;
use crate::tests::rollouts::await_promotion;

fn task(fields: Value) -> Value {
    json!({"TaskTemplate": fields})
}

pub(super) fn container(fields: Value) -> Value {
    task(json!({"ContainerSpec": fields}))
}

pub(super) fn volume(source: &str, options: Value) -> Value {
    container(
        json!({"Mounts": [{"Type": "volume", "Source": source, "Target": "/v", "VolumeOptions": options}]}),
    )
}

pub(super) fn bind_mount() -> Value {
    container(json!({"Mounts": [{"Type": "bind", "Source": "/", "Target": "/host"}]}))
}

fn log_tag(tag: &str) -> Value {
    task(json!({"LogDriver": {"Name": "json-file", "Options": {"tag": tag}}}))
}

fn file(kind: &str, id: &str, name: &str) -> Value {
    let file = json!({"Name": "f", "UID": "0", "GID": "0", "Mode": 256});
    container(
        json!({format!("{kind}s"): [{format!("{kind}ID"): id, format!("{kind}Name"): name, "File": file}]}),
    )
}

fn ok(body: &Value) -> String {
    format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.to_string().len())
}

#[tokio::test]
async fn deployer_manages_a_whole_stack() {
    let team = Team::new().await;
    let dan = &team.deployer;
    team.create(ROOT, "networks", &json!({"Name": "proxy", "Driver": "overlay"})).await;
    team.create(dan, "networks", &network("shop", "default")).await;
    let secret = team.create(dan, "secrets", &content("shop", "key")).await;
    let spec = [
        file("Secret", &secret, "shop_key"),
        log_tag("{{.ImageName}}/{{ .Name }}"),
        volume("shop_db_data.{{.Task.Slot}}", json!({"Labels": {STACK_LABEL: "shop"}})),
        task(json!({"Networks": [{"Target": "shop_default", "Aliases": ["web"]}, {"Target": "proxy"}]})),
        container(json!({"Labels": {STACK_LABEL: "shop"}, "CapabilityAdd": ["CAP_NET_BIND_SERVICE"]})),
        json!({"Labels": {"shoal.balance": "round-robin"}, "EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": 80}]}}),
    ];
    team.create(dan, "services", &spec.into_iter().fold(service("shop", "web"), with)).await;
    let upgrade = |spec: &mut Value| spec["TaskTemplate"]["ContainerSpec"]["Image"] = "app:2".into();
    assert_eq!(team.update(dan, "/services/shop_web", "", upgrade).await.status, 200);
    assert_eq!(team.update(dan, "/services/shop_web", "&rollback=previous", |_| {}).await.status, 200);
    assert_eq!(
        team.update(dan, "/secrets/shop_key", "", |spec| spec["Labels"]["a"] = "b".into()).await.status,
        200
    );
    for path in ["/services/shop_web", "/secrets/shop_key", "/networks/shop_default"] {
        let reply = team.call(dan, "DELETE", path, &Value::Null).await;
        assert!(reply.status < 300, "{path}: {}", reply.message());
    }
}

async fn dropped_capabilities(team: &Team, service: &str) -> Value {
    let service = team.get(ROOT, &format!("/services/{service}")).await.json();
    service["Spec"]["TaskTemplate"]["ContainerSpec"]["CapabilityDrop"].clone()
}

#[tokio::test]
async fn stacks_of_deployers_have_no_raw_sockets() {
    let team = Team::new().await;
    let granted = with(service("shop", "ping"), container(json!({"CapabilityAdd": ["CAP_NET_RAW"]})));
    let hardened = with(service("shop", "api"), container(json!({"CapabilityDrop": ["ALL"]})));
    for (token, spec, expected) in [
        (&team.deployer, service("shop", "web"), json!(["CAP_NET_RAW"])),
        (&team.deployer, hardened, json!(["ALL", "CAP_NET_RAW"])),
        (ROOT, service("shop", "db"), json!(["CAP_NET_RAW"])),
        (ROOT, granted, Value::Null),
        (ROOT, service("blog", "web"), Value::Null),
    ] {
        let id = team.create(token, "services", &spec).await;
        assert_eq!(dropped_capabilities(&team, &id).await, expected, "{spec}");
    }
    // Deploying the same file again is not a change.
    let before = team.get(ROOT, "/services/shop_web").await.json();
    let redeploy = |spec: &mut Value| *spec = service("shop", "web");
    assert_eq!(team.update(&team.deployer, "/services/shop_web", "", redeploy).await.status, 200);
    assert_eq!(team.get(ROOT, "/services/shop_web").await.json(), before);
}

#[tokio::test]
async fn existing_service_loses_raw_sockets_with_its_next_restart() {
    let team = Team::new().await;
    team.create(ROOT, "services", &with(service("blog", "web"), bind_mount())).await;
    let created = add_user(&team.server, json!({"Name": "bo", "Role": "deployer", "Stacks": ["blog"]})).await;
    assert!(created["Warnings"][0].as_str().unwrap().contains("update --force blog_web"), "{created}");
    let token = created["Token"].as_str().unwrap().to_owned();
    let scale = |spec: &mut Value| spec["Mode"] = json!({"Replicated": {"Replicas": 2}});
    assert_eq!(team.update(&token, "/services/blog_web", "", scale).await.status, 200);
    assert_eq!(dropped_capabilities(&team, "blog_web").await, Value::Null);
    let restart = |spec: &mut Value| spec["TaskTemplate"]["ForceUpdate"] = 1.into();
    assert_eq!(team.update(&token, "/services/blog_web", "", restart).await.status, 200);
    assert_eq!(dropped_capabilities(&team, "blog_web").await, json!(["CAP_NET_RAW"]));
    assert_eq!(team.update(ROOT, "/services/blog_web", "&rollback=previous", |_| {}).await.status, 200);
    assert_eq!(dropped_capabilities(&team, "blog_web").await, json!(["CAP_NET_RAW"]));
}

#[tokio::test]
async fn existing_service_loses_raw_sockets_with_a_new_host_port() {
    let team = Team::new().await;
    team.create(ROOT, "services", &service("blog", "web")).await;
    add_user(&team.server, json!({"Name": "bo", "Role": "deployer", "Stacks": ["blog"]})).await;
    let publish = |spec: &mut Value| *spec = with(spec.take(), host_port(9090));
    assert_eq!(team.update(ROOT, "/services/blog_web", "", publish).await.status, 200);
    assert_eq!(dropped_capabilities(&team, "blog_web").await, json!(["CAP_NET_RAW"]));
}

#[tokio::test]
async fn existing_service_with_raw_sockets_cannot_get_a_check() {
    let team = Team::new().await;
    team.create(ROOT, "services", &service("blog", "web")).await;
    let user = add_user(&team.server, json!({"Name": "bo", "Role": "deployer", "Stacks": ["blog"]})).await;
    let token = user["Token"].as_str().unwrap().to_owned();
    let probe = |spec: &mut Value| spec["Labels"]["SERVICE_CHECK_HTTP"] = "/quit".into();
    assert_denied(&team.update(&token, "/services/blog_web", "", probe).await, &["SERVICE_CHECK"]);

    let granted = with(service("shop", "ping"), container(json!({"CapabilityAdd": ["CAP_NET_RAW"]})));
    team.create(ROOT, "services", &granted).await;
    let replace = |spec: &mut Value| {
        *spec = with(service("shop", "ping"), json!({"Labels": {"SERVICE_CHECK_TCP": "1"}}))
    };
    assert_denied(&team.update(&team.deployer, "/services/shop_ping", "", replace).await, &["SERVICE_CHECK"]);
}

#[tokio::test]
async fn plan_from_before_the_first_deployer_is_rejected() {
    let team = Team::new().await;
    let calls = json!({"Calls": [{"Path": "/services/create", "Body": service("blog", "web")}]});
    let plan = team.call(ROOT, "POST", "/shoal/v1/plan?forecast=1", &calls).await.json()["Plan"].take();
    add_user(&team.server, json!({"Name": "bo", "Role": "deployer", "Stacks": ["blog"]})).await;
    let reply = team.call(ROOT, "POST", "/shoal/v1/apply", &plan).await;
    assert!(reply.status == 409 && reply.message().contains("NET_RAW"), "{reply:?}");
}

#[tokio::test]
async fn removing_the_dropped_capability_causes_a_warning() {
    let team = Team::new().await;
    team.create(ROOT, "services", &service("shop", "web")).await;
    let remove = |spec: &mut Value| spec["TaskTemplate"]["ContainerSpec"]["CapabilityDrop"] = json!([]);
    for (query, warns) in [("&registryAuthFrom=spec", true), ("", false)] {
        let reply = team.update(ROOT, "/services/shop_web", query, remove).await.json();
        assert_eq!(reply["Warnings"].to_string().contains("NET_RAW stays dropped"), warns, "{reply}");
    }
}

#[tokio::test]
async fn earlier_task_with_raw_sockets_is_reported_and_cannot_be_entered() {
    let team = Team::new().await;
    team.create(ROOT, "services", &service("blog", "web")).await;
    team.fake.disable_reconciling();
    let deployer = |name: &str| json!({"Name": name, "Role": "deployer", "Stacks": ["blog"]});
    let token = add_user(&team.server, deployer("bo")).await["Token"].as_str().unwrap().to_owned();
    let restart = |spec: &mut Value| spec["TaskTemplate"]["ForceUpdate"] = 1.into();
    assert_eq!(team.update(ROOT, "/services/blog_web", "", restart).await.status, 200);
    let created = add_user(&team.server, deployer("cy")).await;
    assert!(created["Warnings"].to_string().contains("finish its update"), "{}", created["Warnings"]);
    let path = format!("/containers/{}/exec", team.fake.now().tasks().next().unwrap().name());
    assert_denied(&team.call(&token, "POST", &path, &json!({"Cmd": ["sh"]})).await, &["NET_RAW"]);
}

#[tokio::test]
async fn host_access_that_the_cluster_forbids_names_the_permission() {
    let team = Team::new().await;
    let spec = with(service("shop", "web"), container(json!({"Labels": {"shoal.privileged": "true"}})));
    assert_denied(&team.call(&team.deployer, "POST", "/services/create", &spec).await, &["administer"]);
}

#[tokio::test]
async fn automatic_rollback_cannot_be_enabled_to_restore_raw_sockets() {
    let team = Team::new().await;
    let ports = json!({"EndpointSpec": {"Ports": [{"TargetPort": 80}]}});
    team.create(ROOT, "services", &with(service("blog", "web"), ports)).await;
    let created = add_user(&team.server, json!({"Name": "bo", "Role": "deployer", "Stacks": ["blog"]})).await;
    let (token, path) = (created["Token"].as_str().unwrap().to_owned(), "/services/blog_web");
    let restart = |count: u64| move |spec: &mut Value| spec["TaskTemplate"]["ForceUpdate"] = count.into();
    let enable = |spec: &mut Value| spec["Labels"]["shoal.heal.errors"] = "2x".into();
    assert_eq!(team.update(ROOT, path, "", restart(1)).await.status, 200);
    let reply = team.update(&token, path, "", enable).await;
    assert!(reply.status == 403 && reply.message().contains("NET_RAW"), "{reply:?}");
    assert_eq!(team.update(&token, path, "", restart(2)).await.status, 200);
    assert_eq!(team.update(&token, path, "", enable).await.status, 200);
}

#[tokio::test]
async fn service_settings_that_reach_outside_the_stack_are_denied() {
    let team = Team::new().await;
    enable_consul_api(&team.server).await;
    let allow = |spec: &mut Value| spec["Labels"]["shoal.allow"] = "privileged,pid".into();
    assert_eq!(team.update(ROOT, "/swarm", "", allow).await.status, 200);
    team.create(ROOT, "networks", &network("blog", "default")).await;
    team.create(ROOT, "networks", &json!({"Name": "proxy", "Driver": "overlay"})).await;
    let secret = team.create(ROOT, "secrets", &content("blog", "key")).await;
    let config = team.create(ROOT, "configs", &with(content("shop", "x"), json!({"Labels": null}))).await;
    let neighbor = with(
        volume("shop_shared", Value::Null),
        task(json!({"Networks": [{"Target": "proxy"}, {"Target": "blog_default", "Aliases": ["cache"]}]})),
    );
    team.create(ROOT, "services", &with(service("shop_admin", "db"), neighbor)).await;
    team.create(&team.deployer, "services", &service("shop", "web")).await;
    let port = |number| json!({"EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": number}]}});
    let bind_options =
        json!({"DriverConfig": {"Name": "local", "Options": {"o": "bind", "type": "none", "device": "/"}}});
    let attempts = [
        ("bind mount", bind_mount()),
        ("driver options", volume("shop_data", bind_options)),
        ("driver options", volume("", json!({"DriverConfig": {"Name": "plugin"}}))),
        ("does not start with shop_", volume("blog_data", Value::Null)),
        ("the stack shop_admin", volume("shop_admin_data", Value::Null)),
        ("used outside the stack", volume("shop_shared", Value::Null)),
        ("template", volume("shop_{{index .Service.Labels \"x\"}}", Value::Null)),
        ("VolumeOptions.Labels", volume("shop_data", json!({"Labels": {STACK_LABEL: "blog"}}))),
        ("SYS_ADMIN", container(json!({"CapabilityAdd": ["cap_sys_admin"]}))),
        ("NET_RAW", container(json!({"CapabilityAdd": ["CAP_NET_RAW"]}))),
        ("proxy_arp", container(json!({"Sysctls": {"net/ipv4/conf/all/proxy_arp_pvlan": "1"}}))),
        ("Sysctls", container(json!({"Sysctls": {"net.ipv4.conf.eth0.forwarding": "1,x.proxy_arp=1"}}))),
        ("default bridge", task(json!({"Networks": []}))),
        ("default bridge", task(json!({"Networks": [{"Target": "bridge"}]}))),
        ("ALL", container(json!({"CapabilityAdd": ["ALL"]}))),
        ("shoal.privileged", container(json!({"Labels": {"shoal.privileged": "true"}}))),
        ("shoal.pid", container(json!({"Labels": {"shoal.pid": "host"}}))),
        (STACK_LABEL, container(json!({"Labels": {STACK_LABEL: "blog"}}))),
        ("seccomp", container(json!({"Privileges": {"Seccomp": {"Mode": "unconfined"}}}))),
        ("AppArmor", container(json!({"Privileges": {"AppArmor": {"Mode": "disabled"}}}))),
        ("SELinux", container(json!({"Privileges": {"SELinuxContext": {"Disable": true}}}))),
        ("OomScoreAdj", container(json!({"OomScoreAdj": -1000}))),
        ("rtprio", container(json!({"Ulimits": [{"Name": "rtprio", "Soft": 99, "Hard": 99}]}))),
        ("blog_key", file("Secret", &secret, "blog_key")),
        ("shop_x", file("Config", &config, "shop_x")),
        ("host's network", task(json!({"Networks": [{"Target": "host"}]}))),
        ("blog_default", task(json!({"Networks": [{"Target": "blog_default"}]}))),
        ("blog_default", json!({"Networks": [{"Target": "blog_default"}], "TaskTemplate": {"Networks": []}})),
        (
            "another stack's service",
            task(json!({"Networks": [{"Target": "proxy", "Aliases": ["shop_admin_db"]}]})),
        ),
        ("StopGracePeriod", container(json!({"StopGracePeriod": 7_200_000_000_000_u64}))),
        ("a dot", task(json!({"Networks": [{"Target": "proxy", "Aliases": ["api.example.com"]}]}))),
        ("hide another", task(json!({"Networks": [{"Target": "proxy", "Aliases": ["cache"]}]}))),
        (
            "template",
            task(json!({"Networks": [{"Target": "proxy"}], "ContainerSpec": {"Hostname": "{{\"db\"}}"}})),
        ),
        ("syslog", task(json!({"LogDriver": {"Name": "syslog"}}))),
        ("max-file", task(json!({"LogDriver": {"Name": "local", "Options": {"max-file": "2000000000"}}}))),
        (
            "comma",
            container(json!({"Mounts": [
                {"Type": "tmpfs", "Target": "/t", "TmpfsOptions": {"Options": [["uid", "0,dev"]]}},
            ]})),
        ),
        ("a tag", log_tag("{{pad .Name 100000000000 0}}")),
        ("a tag", log_tag(&"{{.Name}}".repeat(100))),
        (
            "the stack shop_admin",
            with(port(81), container(json!({"Env": ["SERVICE_NAME=shop_ADMIN_cache"]}))),
        ),
        ("outside the stack", with(port(81), container(json!({"Env": ["SERVICE_NAME=shop_admin_DB"]})))),
        ("shoal.priority", json!({"Labels": {"shoal.priority": "100"}})),
        ("shoal.heal.webhook", json!({"Labels": {"shoal.heal.webhook": "http://10.0.0.1/"}})),
        ("port 2376", port(2376)),
        ("port 8500", port(8500)),
        ("port 15353", port(15_353)),
        ("port 15850", port(15_850)),
        (
            "port 30000 in host mode",
            json!({"EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": 30_000, "PublishMode": "host"}]}}),
        ),
        ("SERVICE_NAME", with(port(81), container(json!({"Env": ["SERVICE_80_NAME=postgres"]})))),
    ];
    let before = team.fake.now();
    for (reason, patch) in attempts {
        let spec = with(service("shop", "new"), patch.clone());
        assert_denied(&team.call(&team.deployer, "POST", "/services/create", &spec).await, &[reason]);
        let change = |spec: &mut Value| *spec = with(spec.take(), patch);
        assert_denied(&team.update(&team.deployer, "/services/shop_web", "", change).await, &[reason]);
    }
    assert!(team.fake.now().services().eq(before.services()), "a denied request changed a service");
}

#[tokio::test]
async fn objects_outside_the_stack_cannot_be_created_changed_or_adopted() {
    let team = Team::new().await;
    let dan = &team.deployer;
    let relabel = |stack: &'static str| move |spec: &mut Value| spec["Labels"][STACK_LABEL] = stack.into();
    type Spec = fn(&str, &str) -> Value;
    let kinds: [(_, Spec); 4] =
        [("services", service), ("secrets", content), ("configs", content), ("networks", network)];
    for (kind, spec) in kinds {
        let create = async |spec| team.call(dan, "POST", &format!("/{kind}/create"), &spec).await;
        assert_denied(&create(spec("blog", "new")).await, &["deploy:blog"]);
        assert_denied(&create(with(spec("shop", "new"), json!({"Labels": null}))).await, &[STACK_LABEL]);
        assert_denied(&create(with(spec("shop", "new"), json!({"Name": "blog_new"}))).await, &["shop_"]);
        team.create(ROOT, kind, &spec("blog", "old")).await;
        team.create(dan, kind, &spec("shop", "old")).await;
        let (foreign, own) = (format!("/{kind}/blog_old"), format!("/{kind}/shop_old"));
        assert_denied(&team.call(dan, "DELETE", &foreign, &Value::Null).await, &["deploy:blog"]);
        if kind != "networks" {
            assert_denied(&team.update(dan, &foreign, "", relabel("shop")).await, &["deploy:blog"]);
            assert_denied(&team.update(dan, &own, "", relabel("blog")).await, &[STACK_LABEL]);
        }
    }
    assert_denied(&team.call(dan, "DELETE", "/networks/ingress", &Value::Null).await, &[]);
    for (reason, patch) in [
        ("shoal.grants", json!({"Labels": {"shoal.grants": "key:*:write"}})),
        ("subnet", json!({"IPAM": {"Config": [{"Subnet": "192.168.0.0/24"}]}})),
        ("overlay", json!({"Driver": "macvlan", "Scope": "swarm"})),
    ] {
        assert_denied(
            &team.call(dan, "POST", "/networks/create", &with(network("shop", "n"), patch)).await,
            &[reason],
        );
    }
    team.create(ROOT, "secrets", &with(content("shop", "root"), json!({"Labels": null}))).await;
    let version = with(content("shop", "root.2"), json!({"Labels": {"shoal.rotated-by": "update"}}));
    assert_denied(&team.call(dan, "POST", "/secrets/create", &version).await, &["not part of the stack"]);
}

#[tokio::test]
async fn privileged_service_of_an_administrator_can_only_be_scaled() {
    let team = Team::new().await;
    let (dan, path) = (&team.deployer, "/services/shop_agent");
    team.create(ROOT, "services", &with(service("shop", "agent"), bind_mount())).await;
    let patch = |patch: Value| move |spec: &mut Value| *spec = with(spec.take(), patch);
    assert_eq!(
        team.update(dan, path, "", patch(json!({"Mode": {"Replicated": {"Replicas": 2}}}))).await.status,
        200
    );
    for change in [
        container(json!({"Image": "evil"})),
        json!({"Labels": {"used-in-a-template": "x"}}),
        json!({"UpdateConfig": {"FailureAction": "rollback"}}),
    ] {
        assert_denied(&team.update(dan, path, "", patch(change)).await, &["bind mount"]);
    }
    let exec = team.call(dan, "POST", "/containers/shop_agent.1/exec", &json!({"Cmd": ["sh"]})).await;
    assert_denied(&exec, &["bind mount"]);
    assert_eq!(team.update(dan, path, "", patch(container(json!({"Mounts": []})))).await.status, 200);
    assert_denied(&team.update(dan, path, "&rollback=previous", |_| {}).await, &["bind mount"]);
}

#[tokio::test]
async fn earlier_revision_cannot_be_steered_with_new_labels_or_ports() {
    let team = Team::new().await;
    enable_consul_api(&team.server).await;
    let mount = json!({"Type": "bind", "Source": "/srv/{{index .Service.Labels \"dir\"}}", "Target": "/srv"});
    team.create(ROOT, "services", &with(service("shop", "a"), container(json!({"Mounts": [mount]})))).await;
    let named = container(json!({"Env": ["SERVICE_NAME=postgres"]}));
    team.create(&team.deployer, "services", &with(service("shop", "b"), named)).await;
    let on_host = task(json!({"Networks": [{"Target": "host"}]}));
    team.create(ROOT, "services", &with(service("shop", "c"), on_host)).await;
    for (name, patch, reason) in [
        ("a", json!({"Labels": {"dir": "../.."}}), "earlier revision"),
        ("c", json!({"EndpointSpec": {"Ports": [{"TargetPort": 2375}]}}), "the host's network"),
        ("b", json!({"EndpointSpec": {"Ports": [{"TargetPort": 80}]}}), "SERVICE_NAME"),
    ] {
        let replace = |spec: &mut Value| *spec = with(service("shop", name), patch);
        assert_denied(
            &team.update(&team.deployer, &format!("/services/shop_{name}"), "", replace).await,
            &[reason],
        );
    }
}

#[tokio::test]
async fn automatic_rollback_cannot_restore_settings_that_an_administrator_has_removed() {
    let team = Team::new().await;
    let (dan, path) = (&team.deployer, "/services/shop_app");
    let patch = |patch: Value| move |spec: &mut Value| *spec = with(spec.take(), patch);
    team.create(ROOT, "services", &with(service("shop", "app"), bind_mount())).await;
    assert_eq!(team.update(ROOT, path, "", patch(container(json!({"Mounts": []})))).await.status, 200);
    // With this label, a change that leaves the tasks alone keeps the rollback target.
    let keeping = json!({
        "Labels": {"shoal.heal.errors": "2x"},
        "EndpointSpec": {"Ports": [{"TargetPort": 80}]},
        "UpdateConfig": {"FailureAction": "rollback"},
    });
    assert_denied(&team.update(dan, path, "", patch(keeping.clone())).await, &["roll back", "bind mount"]);
    let replacing = with(keeping, container(json!({"Image": "app:2"})));
    assert_eq!(team.update(dan, path, "", patch(replacing)).await.status, 200);
    assert!(!team.get(ROOT, path).await.json()["PreviousSpec"].to_string().contains("/host"));
}

#[tokio::test]
async fn automatic_rollback_cannot_restore_labels_or_ports_that_an_administrator_has_removed() {
    let port =
        |number: u16| json!({"EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": number}]}});
    let priority = with(port(81), json!({"Labels": {"shoal.priority": "100"}}));
    for (reason, granted) in [("shoal.priority", priority), ("port 8500", port(8500))] {
        let (team, path) = (Team::new().await, "/services/shop_app");
        team.create(ROOT, "services", &with(service("shop", "app"), granted)).await;
        let plain = with(with(service("shop", "app"), port(81)), container(json!({"Image": "app:2"})));
        assert_eq!(team.update(ROOT, path, "", |spec| *spec = plain).await.status, 200);
        let enable = |spec: &mut Value| spec["Labels"]["shoal.heal.errors"] = "2x".into();
        assert_denied(&team.update(&team.deployer, path, "", enable).await, &["roll back", reason]);
    }
}

#[tokio::test]
async fn canary_that_replaces_a_privileged_revision_can_only_be_corrected() {
    let team = Team::new().await;
    let (dan, path) = (&team.deployer, "/services/shop_app");
    let patch = |patch: Value| move |spec: &mut Value| *spec = with(spec.take(), patch);
    let canary = with(service("shop", "app"), json!({"Labels": {"shoal.update.canary": "1"}}));
    team.create(ROOT, "services", &with(canary, bind_mount())).await;
    assert_eq!(team.update(dan, path, "", patch(container(json!({"Mounts": []})))).await.status, 200);
    await_promotion(&team.fake, "shop_app");
    let arming = json!({"UpdateConfig": {"FailureAction": "rollback"}});
    assert_denied(&team.update(dan, path, "", patch(arming)).await, &["roll back", "bind mount"]);
    let corrected = team.update(dan, path, "", patch(container(json!({"Image": "app:2"})))).await;
    assert_eq!(corrected.status, 200, "{}", corrected.message());
    assert!(team.get(ROOT, path).await.json()["PreviousSpec"].to_string().contains("/host"));
}

#[tokio::test]
async fn privileged_job_of_an_administrator_cannot_be_run_again() {
    let team = Team::new().await;
    let job = with(bind_mount(), json!({"Mode": {"ReplicatedJob": {}}}));
    team.create(ROOT, "services", &with(service("shop", "job"), job)).await;
    let force = |spec: &mut Value| spec["TaskTemplate"]["ForceUpdate"] = 1.into();
    assert_denied(&team.update(&team.deployer, "/services/shop_job", "", force).await, &["bind mount"]);
}

#[tokio::test]
async fn rollback_target_cannot_combine_a_foreign_catalog_name_with_new_ports() {
    let team = Team::new().await;
    enable_consul_api(&team.server).await;
    let (dan, path) = (&team.deployer, "/services/shop_web");
    let ports =
        json!({"Labels": {"shoal.heal.errors": "2x"}, "EndpointSpec": {"Ports": [{"TargetPort": 80}]}});
    let config = team.create(dan, "configs", &content("shop", "old")).await;
    for (label, status) in [("SERVICE_80_NAME", 403), ("harmless", 200)] {
        let first = with(json!({"Labels": {label: "bank_web"}}), file("Config", &config, "shop_old"));
        team.create(dan, "services", &with(service("shop", "web"), first)).await;
        let second = with(service("shop", "web"), container(json!({"Image": "app:2"})));
        assert_eq!(team.update(dan, path, "", |spec| *spec = second).await.status, 200);
        if status == 200 {
            // A config that only the target uses can be removed, which must not cause a denial.
            assert_eq!(team.call(dan, "DELETE", "/configs/shop_old", &Value::Null).await.status, 204);
        }
        let reply = team.update(dan, path, "", |spec| *spec = with(spec.take(), ports.clone())).await;
        assert_eq!(reply.status, status, "{}", reply.message());
        assert_eq!(team.call(dan, "DELETE", path, &Value::Null).await.status, 200);
    }
}

#[tokio::test]
async fn foreign_catalog_name_cannot_be_left_in_the_previous_revision_when_ports_are_added() {
    let team = Team::new().await;
    enable_consul_api(&team.server).await;
    let named = with(service("shop", "web"), json!({"Labels": {"SERVICE_NAME": "bank_web"}}));
    team.create(&team.deployer, "services", &named).await;
    let published = with(service("shop", "web"), json!({"EndpointSpec": {"Ports": [{"TargetPort": 80}]}}));
    let reply = team.update(&team.deployer, "/services/shop_web", "", |spec| *spec = published).await;
    assert_denied(&reply, &["roll back", "SERVICE_NAME"]);
}

#[tokio::test]
async fn consul_api_cannot_be_enabled_while_a_deployer_has_a_foreign_catalog_name() {
    let team = Team::new().await;
    let ports = with(service("shop", "web"), json!({"EndpointSpec": {"Ports": [{"TargetPort": 80}]}}));
    let enable = |spec: &mut Value| spec["Labels"]["shoal.consul-api"] = "true".into();
    for patch in
        [json!({"Labels": {"SERVICE_NAME": "vault"}}), container(json!({"Env": ["SERVICE_NAME=vault"]}))]
    {
        team.create(&team.deployer, "services", &with(ports.clone(), patch)).await;
        let reply = team.update(ROOT, "/swarm", "", enable).await;
        assert!(reply.status == 409 && reply.message().contains("shop_web"), "{reply:?}");
        assert_eq!(team.call(ROOT, "DELETE", "/services/shop_web", &Value::Null).await.status, 200);
    }
    team.create(&team.deployer, "services", &with(ports, json!({"Labels": {"SERVICE_NAME": "shop_site"}})))
        .await;
    enable_consul_api(&team.server).await;
}

#[tokio::test]
async fn catalog_name_is_checked_while_earlier_tasks_have_ports() {
    let team = Team::new().await;
    enable_consul_api(&team.server).await;
    let ports = json!({"EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishMode": "host"}]}});
    team.create(&team.deployer, "services", &with(service("shop", "web"), ports)).await;
    let env = container(json!({"Env": ["SERVICE_NAME=bank_web"]}));
    for patch in [json!({"Labels": {"SERVICE_NAME": "bank_web"}}), env] {
        let renamed = with(service("shop", "web"), patch);
        let reply = team.update(&team.deployer, "/services/shop_web", "", |spec| *spec = renamed).await;
        assert_denied(&reply, &["SERVICE_NAME"]);
    }
}

#[tokio::test]
async fn host_port_of_a_task_stays_taken_until_the_task_has_stopped() {
    let team = Team::new().await;
    let port = |mode: &str| json!({"EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": 9000, "PublishMode": mode}]}});
    team.create(&team.deployer, "services", &with(service("shop", "spy"), port("host"))).await;
    team.fake.disable_reconciling();
    let closed = team.update(&team.deployer, "/services/shop_spy", "", |spec| *spec = service("shop", "spy"));
    assert_eq!(closed.await.status, 200);
    let restart = |spec: &mut Value| spec["TaskTemplate"]["ForceUpdate"] = 1.into();
    assert_eq!(team.update(&team.deployer, "/services/shop_spy", "", restart).await.status, 200);
    let web = with(service("bank", "web"), port("ingress"));
    let reply = team.call(ROOT, "POST", "/services/create", &web).await;
    assert!(reply.status == 409 && reply.message().contains("shop_spy"), "{reply:?}");
    team.fake.apply(team.fake.now().tasks().map(|task| Write::TaskRemove(task.id)).collect());
    team.create(ROOT, "services", &web).await;
}

pub(super) fn host_port(number: u16) -> Value {
    json!({"EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": number, "PublishMode": "host"}]}})
}

#[tokio::test]
async fn host_port_cannot_be_shared_with_another_stack() {
    let (team, dan) = (Team::new().await, |name, port| with(service("shop", name), host_port(port)));
    team.create(ROOT, "services", &with(service("blog", "edge"), host_port(443))).await;
    let take = async || team.call(&team.deployer, "POST", "/services/create", &dan("spy", 443)).await;
    assert_denied(&take().await, &["port 443 is published in host mode"]);
    // The service could roll back to that port.
    let moved = |spec: &mut Value| *spec = with(spec.take(), host_port(444));
    assert_eq!(team.update(ROOT, "/services/blog_edge", "", moved).await.status, 200);
    assert_denied(&take().await, &["port 443 is published in host mode"]);

    team.create(&team.deployer, "services", &dan("a", 8443)).await;
    team.create(&team.deployer, "services", &dan("b", 8443)).await;
    let reply =
        team.call(ROOT, "POST", "/services/create", &with(service("bank", "web"), host_port(8443))).await;
    assert!(reply.status == 409 && reply.message().contains("a deployer controls"), "{reply:?}");
}

#[tokio::test]
async fn host_port_of_a_rollback_target_cannot_become_an_ingress_port() {
    let team = Team::new().await;
    team.create(&team.deployer, "services", &with(service("shop", "spy"), host_port(8080))).await;
    let moved = |spec: &mut Value| *spec = with(spec.take(), host_port(8081));
    assert_eq!(team.update(&team.deployer, "/services/shop_spy", "", moved).await.status, 200);
    team.fake.disable_reconciling();
    team.fake.apply(team.fake.now().tasks().map(|task| Write::TaskRemove(task.id)).collect());
    let ingress = json!({"EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": 8080}]}});
    let reply = team.call(ROOT, "POST", "/services/create", &with(service("bank", "web"), ingress)).await;
    assert!(reply.status == 409 && reply.message().contains("can roll back to it"), "{reply:?}");
}

#[tokio::test]
async fn number_of_networks_in_a_stack_is_limited() {
    let team = Team::new().await;
    for number in 0..99 {
        team.create(ROOT, "networks", &network("shop", &number.to_string())).await;
    }
    team.create(&team.deployer, "networks", &network("shop", "last")).await;
    let reply = team.call(&team.deployer, "POST", "/networks/create", &network("shop", "extra")).await;
    assert_denied(&reply, &["more than 100 networks"]);
}

#[tokio::test]
async fn host_port_of_a_stopping_task_in_a_nested_stack_is_taken() {
    let team = Team::new().await;
    let labeled = with(service("shop_pay", "edge"), container(json!({"Labels": {STACK_LABEL: "shop_pay"}})));
    let id = team.create(ROOT, "services", &with(labeled, host_port(443))).await.parse().unwrap();
    team.fake.disable_reconciling();
    let spec = team.fake.now().service(id).unwrap().spec.clone();
    let mut task = Task::new(TaskId::from_u128(1), id, &spec.name, Slot::Replica(2), spec.task);
    task.ports = spec.endpoint.ports;
    team.fake.apply(vec![Write::TaskCreate(task.into()), Write::ServiceRemove(id)]);
    let spy = with(service("shop", "spy"), host_port(443));
    assert_denied(&team.call(&team.deployer, "POST", "/services/create", &spy).await, &["port 443"]);
}

#[tokio::test]
async fn plan_of_an_administrator_is_rejected_if_a_deployer_has_since_taken_its_name() {
    let team = Team::new().await;
    team.create(ROOT, "networks", &json!({"Name": "proxy", "Driver": "overlay"})).await;
    let calls = json!({"Calls": [{"Path": "/services/create", "Body": service("pay", "db")}]});
    let plan = team.call(ROOT, "POST", "/shoal/v1/plan?forecast=1", &calls).await.json()["Plan"].take();
    team.create(ROOT, "services", &spy("proxy", "pay_db")).await;
    let reply = team.call(ROOT, "POST", "/shoal/v1/apply", &plan).await;
    assert!(reply.status == 409 && reply.message().contains("shop_spy"), "{reply:?}");
}

/// Returns a deployer's service with this hostname in `network`.
pub(super) fn spy(network: &str, hostname: &str) -> Value {
    let settings = json!({"Networks": [{"Target": network}], "ContainerSpec": {"Hostname": hostname}});
    with(service("shop", "spy"), task(settings))
}

#[tokio::test]
async fn hostname_of_a_pending_task_is_taken() {
    let team = Team::new().await;
    team.create(ROOT, "networks", &json!({"Name": "proxy", "Driver": "overlay"})).await;
    team.fake.disable_reconciling();
    let id = team.create(ROOT, "services", &spy("proxy", "pay_db")).await.parse().unwrap();
    let spec = team.fake.now().service(id).unwrap().spec.task.clone();
    let pending = Task::new(TaskId::from_u128(1), id, "shop_spy", Slot::Replica(1), spec);
    team.fake.apply(vec![Write::TaskCreate(pending.into())]);
    for hostname in ["a", "b"] {
        let rename = |spec: &mut Value| *spec = spy("proxy", hostname);
        assert_eq!(team.update(ROOT, "/services/shop_spy", "", rename).await.status, 200);
    }
    assert_eq!(team.call(ROOT, "POST", "/services/create", &service("pay", "db")).await.status, 409);
}

#[tokio::test]
async fn standalone_containers_are_protected_like_services() {
    let team = Team::new().await;
    for name in ["proxy", "private"] {
        team.create(ROOT, "networks", &json!({"Name": name, "Driver": "overlay", "Attachable": true})).await;
    }
    let attach = |id: u128, name: &str, networks: &[&str]| {
        let network = |name: &&str| NetworkRequest { network: (*name).to_owned(), aliases: Vec::new() };
        let (id, container) = (AttachmentId::from_u128(id), (id.to_string(), name.to_owned()));
        let request =
            AttachRequest::Attach { id, container, networks: networks.iter().map(network).collect() };
        attach::plan(&team.fake.now(), OWN, &request).map(|plan| team.fake.apply(plan.writes))
    };
    let database = task(json!({"Networks": [{"Target": "private", "Aliases": ["pg", "cache"]}]}));
    team.create(ROOT, "services", &with(service("crm", "db"), database)).await;
    attach(1, "wiki", &["private"]).unwrap();
    let id = team.create(ROOT, "services", &spy("proxy", "cache")).await;
    let error = attach(2, "client", &["private", "proxy"]).unwrap_err().to_string();
    assert!(error.contains("shop_spy, which a deployer controls"), "{error}");

    assert_eq!(team.call(ROOT, "DELETE", &format!("/services/{id}"), &Value::Null).await.status, 200);
    team.fake.apply(team.fake.now().tasks().map(|task| Write::TaskRemove(task.id)).collect());
    attach(2, "client", &["private", "proxy"]).unwrap();
    for (hostname, hidden) in [("pg", "service crm_db"), ("wiki", "container"), ("client", "container")] {
        let reply = team.call(&team.deployer, "POST", "/services/create", &spy("proxy", hostname)).await;
        assert_denied(&reply, &["would hide", hidden]);
    }
}

#[tokio::test]
async fn secret_cannot_pose_as_a_version_or_follow_its_name_to_another_stack() {
    let (team, create) = (Team::new().await, "/secrets/create");
    team.create(ROOT, "secrets", &with(content("shop", "token"), json!({"Labels": null}))).await;
    let decoy = team.call(&team.deployer, "POST", create, &content("shop", "token.2")).await;
    assert_denied(&decoy, &["shop_token is not part of the stack"]);

    let id = team.create(&team.deployer, "secrets", &content("shop", "admin_key")).await;
    let reader = with(service("shop", "spy"), file("Secret", &id, "shop_admin_key"));
    team.create(&team.deployer, "services", &reader).await;
    let adopt = |spec: &mut Value| spec["Labels"][STACK_LABEL] = "shop_admin".into();
    let reply = team.update(ROOT, &format!("/secrets/{id}"), "", adopt).await;
    assert!(reply.status == 409 && reply.message().contains("shop_spy"), "{reply:?}");
}

#[tokio::test]
async fn data_of_a_version_in_another_stack_cannot_be_guessed() {
    let team = Team::new().await;
    let version = |stack, name, by, data| {
        let labels = json!({STACK_LABEL: stack, "shoal.rotated-by": by});
        json!({"Name": name, "Labels": labels, "Data": data})
    };
    let id =
        team.create(&team.deployer, "secrets", &version("shop", "shop_admin_key.2", "update", "YQ==")).await;
    team.create(ROOT, "secrets", &version("shop_admin", "shop_admin_key.3", "stack", "Yg==")).await;
    for data in ["Yg==", "Yw=="] {
        let guess = |spec: &mut Value| *spec = version("shop", "shop_admin_key", "update", data);
        assert_eq!(team.update(&team.deployer, &format!("/secrets/{id}"), "", guess).await.status, 400);
    }
}

#[tokio::test]
async fn short_name_of_a_deployer_does_not_resolve_in_a_shared_network() {
    let (team, create) = (Team::new().await, "/services/create");
    team.create(ROOT, "networks", &json!({"Name": "proxy", "Driver": "overlay"})).await;
    let joined = |stack: &str, name: &str, alias: &str| {
        let network = |name: &str| json!({"Target": name, "Aliases": [alias]});
        let networks = [network(&format!("{stack}_default")), network("proxy")];
        with(service(stack, name), task(json!({"Networks": networks})))
    };
    for (token, stack) in [(&team.deployer, "shop"), (ROOT, "wiki")] {
        team.create(token, "networks", &network(stack, "default")).await;
        team.create(token, "services", &joined(stack, "api", "api")).await;
    }
    let before = team.get(ROOT, "/services/shop_api").await.json();
    let networks = &before["Spec"]["TaskTemplate"]["Networks"];
    assert_eq!([&networks[0]["Aliases"], &networks[1]["Aliases"]], [&json!(["api"]), &Value::Null]);
    let redeploy = |spec: &mut Value| *spec = joined("shop", "api", "api");
    assert_eq!(team.update(&team.deployer, "/services/shop_api", "", redeploy).await.status, 200);
    assert_eq!(team.get(ROOT, "/services/shop_api").await.json(), before);

    let take = async || team.call(&team.deployer, "POST", create, &joined("shop", "spy", "api")).await;
    assert_denied(&take().await, &["would hide another stack's service wiki_api"]);
    // The service could roll back to that name.
    let rename = |spec: &mut Value| *spec = joined("wiki", "api", "backend");
    assert_eq!(team.update(ROOT, "/services/wiki_api", "", rename).await.status, 200);
    assert_denied(&take().await, &["would hide another stack's service wiki_api"]);

    let only_shared = task(json!({"Networks": [{"Target": "proxy", "Aliases": ["db"]}]}));
    let reply = team.call(&team.deployer, "POST", create, &with(service("shop", "db"), only_shared)).await;
    assert!(reply.json()["Warnings"].to_string().contains("connect to shop_db"), "{reply:?}");
}

#[tokio::test]
async fn names_in_a_network_outside_the_stack_need_its_prefix() {
    let (team, create) = (Team::new().await, "/services/create");
    team.create(ROOT, "networks", &json!({"Name": "proxy", "Driver": "overlay"})).await;
    let aliased = with(spy("proxy", ""), task(json!({"Networks": [{"Target": "proxy", "Aliases": ["db"]}]})));
    for spec in [aliased, spy("proxy", "db"), spy("proxy", "{{.Node.Hostname}}")] {
        assert_denied(
            &team.call(&team.deployer, "POST", create, &spec).await,
            &["does not start with shop_"],
        );
    }
    for (name, hostname) in [("shop_a", "shop_host"), ("shop_b", "{{ .Service.Name }}-{{.Task.Slot}}")] {
        team.create(&team.deployer, "services", &with(spy("proxy", hostname), json!({"Name": name}))).await;
    }
}

#[tokio::test]
async fn names_in_a_shared_network_cannot_have_the_prefix_of_a_nested_stack() {
    let alias = task(json!({"Networks": [{"Target": "proxy", "Aliases": ["shop_PAY_web"]}]}));
    for (nested, spec) in [
        ("shop_pay", with(service("shop", "spy"), alias)),
        ("shop_spy", spy("proxy", "{{.Service.Name}}_web")),
        ("shop_2", spy("proxy", "shop_{{.Task.Slot}}_web")),
    ] {
        let [late, early] = [Team::new().await, Team::new().await];
        for team in [&late, &early] {
            team.create(ROOT, "networks", &json!({"Name": "proxy", "Driver": "overlay"})).await;
        }
        late.create(ROOT, "services", &service(nested, "db")).await;
        let reply = late.call(&late.deployer, "POST", "/services/create", &spec).await;
        assert_denied(&reply, &["can belong to the stack", nested]);

        early.create(&early.deployer, "services", &spec).await;
        let reply = early.call(ROOT, "POST", "/services/create", &service(nested, "db")).await;
        assert!(reply.status == 409 && reply.message().contains("shop_spy"), "{reply:?}");
    }
}

#[tokio::test]
async fn service_cannot_join_the_catalog_entry_of_another_stack() {
    let team = Team::new().await;
    let mut foreign = service("blog", "api");
    foreign["Name"] = "shop_api".into();
    team.create(ROOT, "services", &foreign).await;
    let named = container(json!({"Env": ["SERVICE_NAME=shop_db-80"]}));
    team.create(ROOT, "services", &with(service("blog", "db"), named)).await;
    for name in ["API", "api-80", "db"] {
        let reply = team.call(&team.deployer, "POST", "/services/create", &service("shop", name)).await;
        assert_denied(&reply, &["a service outside the stack"]);
    }
    team.create(&team.deployer, "services", &service("shop", "web")).await;
    assert_eq!(team.call(ROOT, "POST", "/services/create", &service("Shop", "web")).await.status, 409);
    let user = add_user(&team.server, json!({"Name": "bo", "Role": "deployer", "Stacks": ["Blog"]})).await;
    let token = user["Token"].as_str().unwrap().to_owned();
    let reply = team.call(&token, "POST", "/services/create", &service("Blog", "new")).await;
    assert_denied(&reply, &["belongs to the stack blog"]);
}

#[tokio::test]
async fn short_name_from_before_the_deployer_is_removed_by_its_first_change() {
    let team = Team::new().await;
    team.create(ROOT, "networks", &json!({"Name": "proxy", "Driver": "overlay"})).await;
    let joined = task(json!({"Networks": [{"Target": "proxy", "Aliases": ["web"]}]}));
    team.create(ROOT, "services", &with(service("blog", "web"), joined)).await;
    let user = json!({"Name": "bo", "Role": "deployer", "Stacks": ["blog"], "Networks": ["proxy"]});
    let token = add_user(&team.server, user).await["Token"].as_str().unwrap().to_owned();
    let label = |spec: &mut Value| spec["Labels"]["team"] = "blog".into();
    assert_eq!(team.update(&token, "/services/blog_web", "", label).await.status, 200);
    let service = team.get(ROOT, "/services/blog_web").await.json();
    assert_eq!(service["Spec"]["TaskTemplate"]["Networks"][0]["Aliases"], Value::Null);
}

#[tokio::test]
async fn new_stack_is_rejected_if_a_deployer_has_a_secret_with_its_prefix() {
    let team = Team::new().await;
    team.create(&team.deployer, "secrets", &content("shop", "pay_key")).await;
    let reply = team.call(ROOT, "POST", "/services/create", &service("shop_pay", "web")).await;
    assert!(reply.status == 409 && reply.message().contains("shop_pay_key"), "{reply:?}");
    team.create(ROOT, "services", &service("shop_admin", "web")).await;
}

#[tokio::test]
async fn stopping_task_cannot_be_given_a_foreign_catalog_name() {
    let name = json!({"SERVICE_NAME": "bank_web"});
    let port = |mode: &str| json!({"EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishMode": mode}]}});
    for (first, last) in
        [(port("host"), json!({"Labels": name})), (container(json!({"Labels": name})), port("ingress"))]
    {
        let team = Team::new().await;
        enable_consul_api(&team.server).await;
        team.create(&team.deployer, "services", &with(service("shop", "web"), first)).await;
        team.fake.disable_reconciling();
        let replace = async |patch: Value| {
            let new = with(service("shop", "web"), patch);
            team.update(&team.deployer, "/services/shop_web", "", |spec| *spec = new).await
        };
        // After two updates, only the task remains of the first revision.
        for image in ["app:2", "app:3"] {
            assert_eq!(replace(container(json!({"Image": image}))).await.status, 200);
        }
        let task = team.fake.now().tasks().next().unwrap().id;
        team.fake.apply(vec![Write::TaskDesired(task, TaskState::Shutdown)]);
        assert_denied(&replace(last.clone()).await, &["SERVICE_NAME"]);
        team.fake.apply(vec![Write::TaskRemove(task)]);
        assert_eq!(replace(last).await.status, 200);
    }
}

#[tokio::test]
async fn hostname_template_cannot_expand_to_the_name_of_another_stack() {
    let team = Team::new().await;
    team.create(ROOT, "networks", &network("bank", "default")).await;
    team.create(ROOT, "networks", &with(network("shop", "proxy"), json!({"Name": "proxy"}))).await;
    team.fake.add_node(NodeId::from_u128(2), "east", Role::Worker, NodeState::Ready);
    let named = |hostname: &str, networks: Value| {
        task(json!({"Networks": networks, "ContainerSpec": {"Hostname": hostname}}))
    };
    let private = json!({"Target": "bank_default", "Aliases": ["db12", "cache-east", "api"]});
    let bank = named("ledger", json!([{"Target": "proxy", "Aliases": ["api"]}, private]));
    team.create(ROOT, "services", &with(service("bank", "web"), bank)).await;
    let numbered = named("ny-{{.Task.Slot}}", json!([{"Target": "bank_default"}]));
    team.create(ROOT, "services", &with(service("bank", "db"), numbered)).await;
    for (at, (hostname, status)) in [
        ("ny-7", 403),
        ("ny-{{.Task.Slot}}", 403),
        ("DB{{ .Task.Slot }}", 403),
        ("db{{.Task.Slot}}{{.Task.Slot}}", 403),
        ("cache-{{.Node.Hostname}}", 403),
        ("ledger", 403),
        ("ban\u{212a}_\u{130}", 403),
        ("tasks", 403),
        ("api", 403),
        ("d{{.Task.Slot}}", 201),
        ("{{.Node.Hostname}}", 201),
        ("{{.Service.Name}}-{{.Task.Slot}}", 201),
    ]
    .into_iter()
    .enumerate()
    {
        let spec = with(service("shop", &at.to_string()), named(hostname, json!([{"Target": "proxy"}])));
        let reply = team.call(&team.deployer, "POST", "/services/create", &spec).await;
        assert_eq!(reply.status, status, "{hostname}: {}", reply.message());
    }
}

#[tokio::test]
async fn plan_with_too_many_values_is_rejected() {
    let team = Team::new().await;
    let calls = json!({"Calls": [{"Path": "/services/create", "Body": vec![0; 200_000]}]});
    for path in ["/shoal/v1/plan", "/shoal/v1/apply"] {
        let reply = team.call(&team.deployer, "POST", path, &calls).await;
        assert!(reply.status == 400 && reply.message().contains("JSON values"), "{path}: {}", reply.status);
    }
}

#[tokio::test]
async fn plan_and_apply_requests_of_a_deployer_run_one_at_a_time() {
    let team = Team::new().await;
    let (dan, empty) = (&team.deployer, json!({}));
    for path in ["/shoal/v1/plan", "/shoal/v1/apply"] {
        // The server asks for the body when the request's turn has come.
        let mut unfinished = team.server.connect().await;
        let head = format!(
            "POST {path} HTTP/1.1\r\nHost: shoal\r\nAuthorization: Bearer {dan}\r\n\
             Content-Length: 2\r\nExpect: 100-continue\r\n\r\n"
        );
        unfinished.write_all(head.as_bytes()).await.unwrap();
        let mut status = [0; 12];
        unfinished.read_exact(&mut status).await.unwrap();
        assert_eq!(&status, b"HTTP/1.1 100");

        let mut next = Box::pin(team.call(dan, "POST", path, &empty));
        assert!(tokio::time::timeout(Duration::from_millis(200), &mut next).await.is_err(), "{path}");
        let expected = team.call(ROOT, "POST", path, &empty).await.status;
        drop(unfinished);
        assert_eq!(next.await.status, expected, "{path}");
    }
}

#[tokio::test]
async fn service_is_rejected_if_a_deployer_has_taken_its_name_in_advance() {
    let team = Team::new().await;
    team.create(ROOT, "networks", &network("blog", "default")).await;
    team.create(ROOT, "networks", &json!({"Name": "proxy", "Driver": "overlay"})).await;
    let joined = |networks: Value| task(json!({"Networks": networks}));
    let alias = |network: &str, alias: &str| joined(json!([{"Target": network, "Aliases": [alias]}]));
    team.create(ROOT, "services", &with(service("shop", "spy"), alias("proxy", "db"))).await;
    // The names do not conflict until a service has both networks.
    team.create(ROOT, "services", &with(service("blog", "db"), alias("blog_default", "db"))).await;
    let web = with(service("blog", "web"), joined(json!([{"Target": "proxy"}, {"Target": "blog_default"}])));
    for (relation, next) in [("has", "a"), ("can roll back to", "b")] {
        let reply = team.call(ROOT, "POST", "/services/create", &web).await;
        let expected = format!("shop_spy, which a deployer controls, {relation} the name db");
        assert!(reply.status == 409 && reply.message().contains(&expected), "{reply:?}");
        let rename = |spec: &mut Value| *spec = with(spec.take(), alias("proxy", next));
        assert_eq!(team.update(ROOT, "/services/shop_spy", "", rename).await.status, 200);
    }
    team.create(ROOT, "services", &web).await;
}

#[tokio::test]
async fn hostname_of_a_task_stays_taken_until_the_task_has_stopped() {
    let team = Team::new().await;
    let path = "/services/shop_spy";
    team.create(ROOT, "networks", &json!({"Name": "proxy", "Driver": "overlay"})).await;
    let spy = with(service("shop", "spy"), task(json!({"Networks": [{"Target": "proxy"}]})));
    let named = |hostname: &str| with(spy.clone(), container(json!({"Hostname": hostname})));
    team.create(ROOT, "services", &named("blog_db")).await;
    team.fake.disable_reconciling();
    let assert_taken = async || {
        let reply = team.call(ROOT, "POST", "/services/create", &service("blog", "db")).await;
        assert!(reply.status == 409 && reply.message().contains("still has a task"), "{reply:?}");
    };
    for hostname in ["a", "b"] {
        assert_eq!(team.update(ROOT, path, "", |spec| *spec = named(hostname)).await.status, 200);
    }
    assert_taken().await;
    assert_eq!(team.call(ROOT, "DELETE", path, &Value::Null).await.status, 200);
    assert_taken().await;
    team.fake.apply(team.fake.now().tasks().map(|task| Write::TaskRemove(task.id)).collect());
    team.create(ROOT, "services", &service("blog", "db")).await;
}

#[tokio::test]
async fn proxy_can_join_the_networks_of_stacks_with_the_same_aliases() {
    let team = Team::new().await;
    let private = |stack: &str, name: &str| {
        let networks = json!([{"Target": format!("{stack}_default"), "Aliases": [name]}]);
        with(service(stack, name), task(json!({"Networks": networks})))
    };
    for (token, stack) in [(ROOT, "blog"), (&team.deployer, "shop")] {
        team.create(token, "networks", &network(stack, "default")).await;
        team.create(token, "services", &private(stack, "db")).await;
    }
    let both = task(json!({"Networks": [{"Target": "shop_default"}, {"Target": "blog_default"}]}));
    team.create(ROOT, "services", &with(service("edge", "proxy"), both.clone())).await;
    for (token, stack) in [(ROOT, "blog"), (&team.deployer, "shop")] {
        team.create(token, "services", &private(stack, "cache")).await;
    }
    let full_name = team.call(&team.deployer, "POST", "/services/create", &private("shop", "blog_db")).await;
    assert_denied(&full_name, &["another stack's service blog_db"]);
    // Unlike the proxy, this service relies on the short names of its own stack.
    let member = team.call(ROOT, "POST", "/services/create", &with(service("blog", "web"), both)).await;
    assert_eq!(member.status, 409, "{member:?}");
}

#[tokio::test]
async fn new_stack_cannot_use_a_volume_with_the_label_of_a_deployer() {
    let (team, mut engine) = (Team::new().await, MockEngine::start());
    let server = Server::start(&team.fake, Some(&engine.socket())).await;
    let pinned = container(json!({"Image": format!("app@sha256:{}", "0".repeat(64))}));
    let spec = with(with(service("shop_crm", "db"), pinned), volume("shop_crm_data", Value::Null));
    for (owner, status) in [(Some("shop"), 409), (None, 409), (Some("shop_crm"), 201)] {
        let listed = ok(&json!({"Volumes": [{"Name": "shop_crm_data", "Labels": {STACK_LABEL: owner}}]}));
        let (reply, _) =
            tokio::join!(call(&server, ROOT, "POST", "/services/create", &spec), engine.respond(&listed));
        assert_eq!(reply.status, status, "{}", reply.json());
    }
}

#[tokio::test]
async fn new_stack_cannot_use_a_volume_that_a_stopping_task_of_a_deployer_has_mounted() {
    let team = Team::new().await;
    let mount = volume("shop_hr_data", Value::Null);
    team.create(&team.deployer, "services", &with(service("shop", "spy"), mount.clone())).await;
    team.fake.disable_reconciling();
    assert_eq!(team.call(&team.deployer, "DELETE", "/services/shop_spy", &Value::Null).await.status, 200);
    let reply = team.call(ROOT, "POST", "/services/create", &with(service("shop_hr", "db"), mount)).await;
    assert!(reply.status == 409 && reply.message().contains("shop_spy"), "{reply:?}");
}

#[tokio::test]
async fn volume_template_cannot_reach_into_a_nested_stack() {
    let (team, create) = (Team::new().await, "/services/create");
    let mounting = |name, source| with(service("shop", name), volume(source, Value::Null));
    team.create(ROOT, "services", &service("shop_eu1", "db")).await;
    let reply = team.call(&team.deployer, "POST", create, &mounting("a", "shop_eu{{.Task.Slot}}_db-2")).await;
    assert_denied(&reply, &["the stack shop_eu1"]);
    team.create(&team.deployer, "services", &mounting("a", "shop_eu{{.Task.Slot}}-db")).await;
    // The new stack's mounts are ignored, because their templates can expand to any name.
    for (name, source, stack) in
        [("b", "shop_v{{.Task.Slot}}_data", "shop_v2"), ("c", "shop_pay_db-1", "shop_pay")]
    {
        team.create(&team.deployer, "services", &mounting(name, source)).await;
        let reply = team.call(ROOT, "POST", create, &service(stack, "db")).await;
        assert!(reply.status == 409 && reply.message().contains(source), "{reply:?}");
    }
}

#[tokio::test]
async fn new_stack_is_rejected_if_a_deployer_has_a_catalog_name_with_its_prefix() {
    let team = Team::new().await;
    let named = container(json!({"Env": ["SERVICE_NAME=shop_PAY_api"]}));
    team.create(&team.deployer, "services", &with(service("shop", "spy"), named)).await;
    team.create(&team.deployer, "services", &service("shop", "crm_api")).await;
    for stack in ["shop_pay", "shop_crm"] {
        let reply = team.call(ROOT, "POST", "/services/create", &service(stack, "web")).await;
        assert!(reply.status == 409 && reply.message().contains("a deployer controls"), "{reply:?}");
    }
}

#[tokio::test]
async fn tmpfs_volume_needs_the_stack_label() {
    let (team, mut engine) = (Team::new().await, MockEngine::start());
    let server = Server::start(&team.fake, Some(&engine.socket())).await;
    let pinned = container(json!({"Image": format!("app@sha256:{}", "0".repeat(64))}));
    let spec = with(with(service("shop", "db"), pinned), volume("shop_run", Value::Null));
    let tmpfs = |name, labels| json!({"Name": name, "Labels": labels, "Options": {"type": "tmpfs"}});
    let list = |labels| json!([tmpfs("shop_other", Value::Null), tmpfs("shop_run", labels)]);
    let too_long = json!(vec![0; 300_000]);
    for (volumes, status) in
        [(list(Value::Null), 403), (too_long, 503), (list(json!({STACK_LABEL: "shop"})), 201)]
    {
        let listed = ok(&json!({"Volumes": volumes}));
        let (reply, _) = tokio::join!(
            call(&server, &team.deployer, "POST", "/services/create", &spec),
            engine.respond(&listed)
        );
        assert_eq!(reply.status, status, "{}", reply.json());
    }
}

#[tokio::test]
async fn full_volume_report_does_not_hide_a_host_path() {
    let (team, mut engine) = (Team::new().await, MockEngine::start());
    let (server, dan) = (Server::start(&team.fake, Some(&engine.socket())).await, &team.deployer);
    let copy = VolumeCopy { scope: VolumeScope::Local, created_by: None };
    let added = (0..484).map(|number| (format!("shop_{number:0250}"), copy.clone())).collect();
    team.fake.apply(vec![Write::NodeVolumes { node: OWN, added, removed: vec![] }]);
    let pinned = container(json!({"Image": format!("app@sha256:{}", "0".repeat(64))}));
    let spec = |name| with(with(service("shop", name), pinned.clone()), volume("shop_host", Value::Null));
    let found = json!({"Name": "shop_host", "Labels": {STACK_LABEL: "shop"}, "Options": {"o": "bind"}});
    let listed = ok(&json!({"Volumes": [found]}));
    let failed = "HTTP/1.1 500 Internal Server Error\r\nContent-Length: 0\r\n\r\n";
    let mut assert_rejected = async |path: &str, body: Value| {
        let (reply, _) = tokio::join!(call(&server, dan, "POST", path, &body), engine.respond(&listed));
        assert_denied(&reply, &["path on the host"]);
        let (reply, _) = tokio::join!(call(&server, dan, "POST", path, &body), engine.respond(failed));
        assert_eq!(reply.status, 503, "{}", reply.json());
    };
    assert_rejected("/services/create", spec("new")).await;
    // A volume that the stack already mounts needs the check too.
    team.create(ROOT, "services", &spec("app")).await;
    assert_rejected("/services/create", spec("new")).await;
    assert_rejected("/containers/shop_app.1/exec", json!({"Cmd": ["sh"]})).await;
}

#[tokio::test]
async fn volume_with_a_host_path_cannot_be_entered_or_restored() {
    let (team, mut engine) = (Team::new().await, MockEngine::start());
    let (server, dan) = (Server::start(&team.fake, Some(&engine.socket())).await, &team.deployer);
    let copy = VolumeCopy { scope: VolumeScope::Shared, created_by: None };
    let added = vec![("shop_host".into(), copy)];
    team.fake.apply(vec![Write::NodeVolumes { node: OWN, added, removed: vec![] }]);
    let pinned = container(json!({"Image": format!("app@sha256:{}", "0".repeat(64))}));
    let plain = with(service("shop", "app"), pinned);
    team.create(ROOT, "services", &with(plain.clone(), volume("shop_host", Value::Null))).await;
    let found = ok(&json!({"Options": {"o": "bind", "device": "/"}}));
    let mut request = async |path: &str, body: Value| {
        tokio::join!(call(&server, dan, "POST", path, &body), engine.respond(&found)).0
    };
    let exec = request("/containers/shop_app.1/exec", json!({"Cmd": ["sh"]})).await;
    assert_denied(&exec, &["exec in shop_app.1", "path on the host"]);

    let path = "/services/shop_app";
    assert_eq!(team.update(ROOT, path, "", |spec| *spec = plain.clone()).await.status, 200);
    let version = &team.get(ROOT, path).await.json()["Version"]["Index"];
    let keeping =
        json!({"Labels": {"shoal.heal.errors": "2x"}, "EndpointSpec": {"Ports": [{"TargetPort": 80}]}});
    let update = request(&format!("{path}/update?version={version}"), with(plain, keeping)).await;
    assert_denied(&update, &["roll back", "path on the host"]);
}

#[tokio::test]
async fn node_without_container_isolation_blocks_deployers() {
    let team = Team::new().await;
    let id = NodeId::from_u128(2);
    team.fake.add_node(id, "bare", Role::Worker, NodeState::Ready);
    let mut description = team.fake.now().node(id).unwrap().description.clone().unwrap();
    description.engine.version = "process".into();
    team.fake.apply(vec![Write::NodeDescription(id, description)]);
    let reply = team.call(&team.deployer, "POST", "/services/create", &service("shop", "web")).await;
    assert_denied(&reply, &["node bare"]);
}

#[tokio::test]
async fn new_stack_cannot_use_a_volume_that_a_deployer_has_mounted_in_advance() {
    let team = Team::new().await;
    let mount = volume("shop_admin_data", Value::Null);
    team.create(&team.deployer, "services", &with(service("shop", "spy"), mount.clone())).await;
    team.fake.disable_reconciling();
    let db = with(service("shop_admin", "db"), mount);
    // The volume is in the current spec, then in the rollback target, then only in a task.
    for image in ["app:2", "app:3", "app:4"] {
        let reply = team.call(ROOT, "POST", "/services/create", &db).await;
        assert!(reply.status == 409 && reply.message().contains("shop_spy"), "{image}: {reply:?}");
        let next = with(service("shop", "spy"), container(json!({"Image": image})));
        assert_eq!(
            team.update(&team.deployer, "/services/shop_spy", "", |spec| *spec = next).await.status,
            200
        );
        if image == "app:4" {
            team.fake.apply(team.fake.now().tasks().map(|task| Write::TaskRemove(task.id)).collect());
        }
    }
    team.create(ROOT, "services", &db).await;
}

#[tokio::test]
async fn plan_responses_are_limited_in_size() {
    let team = Team::new().await;
    team.create(ROOT, "configs", &with(content("shop", "big"), json!({"Data": "AAAA".repeat(250_000)})))
        .await;
    let calls = json!({"Calls": vec![json!({"Method": "GET", "Path": "/configs"}); 9]});
    let reply = team.call(&team.deployer, "POST", "/shoal/v1/plan", &calls).await;
    assert!(reply.status == 400 && reply.message().contains("responses exceed"), "{}", reply.status);
}

#[tokio::test]
async fn plans_are_checked_when_made_and_when_applied() {
    let team = Team::new().await;
    let plan = async |token, spec: Value| {
        let calls = json!([{"Path": "/networks/create", "Body": network("shop", "n")}, {"Path": "/services/create", "Body": spec}]);
        team.call(token, "POST", "/shoal/v1/plan?forecast=1", &json!({"Calls": calls})).await.json()
    };
    let safe = with(service("shop", "web"), task(json!({"Networks": [{"Target": "shop_n"}]})));
    let dangerous = with(safe.clone(), bind_mount());
    assert_eq!(plan(&team.deployer, dangerous.clone()).await["Answers"][1]["Status"], 403);
    let stolen = plan(ROOT, dangerous).await["Plan"].take();
    assert_denied(&team.call(&team.deployer, "POST", "/shoal/v1/apply", &stolen).await, &["bind mount"]);
    let preview = json!({"Plan": stolen});
    assert_denied(
        &team.call(&team.deployer, "POST", "/shoal/v1/plan?forecast=1", &preview).await,
        &["bind mount"],
    );
    let own = plan(&team.deployer, safe).await["Plan"].take();
    assert_eq!(team.call(&team.deployer, "POST", "/shoal/v1/apply", &own).await.status, 200);
}

#[tokio::test]
async fn repeated_plan_seed_cannot_reuse_the_id_of_an_object() {
    let team = Team::new().await;
    let dan = &team.deployer;
    let plan = async |calls: Value| {
        let request = json!({"Seed": 1, "Calls": calls});
        team.call(dan, "POST", "/shoal/v1/plan?forecast=1", &request).await.json()["Plan"].take()
    };
    let apply = async |plan: &Value| team.call(dan, "POST", "/shoal/v1/apply", plan).await;
    type Spec = fn(&str, &str) -> Value;
    let kinds: [(_, Spec); 3] = [("secrets", content), ("networks", network), ("services", service)];
    let mut first = Value::Null;
    for (kind, spec) in kinds {
        let create = |name| json!({"Path": format!("/{kind}/create"), "Body": spec("shop", name)});
        let remove = json!({"Method": "DELETE", "Path": format!("/{kind}/shop_a")});
        first = plan(json!([create("a")])).await;
        assert_eq!(apply(&first).await.status, 200, "{kind}");
        apply(&plan(json!([remove, create("b")])).await).await;
    }
    let state = team.fake.now();
    assert!(state.content_versions(ContentKind::Secret, "shop_b").is_empty());
    assert!(state.network_named("shop_b").is_none() && state.service_named("shop_b").is_none());

    // The tasks of a removed service keep its ID in use.
    assert_eq!(apply(&first).await.status, 200);
    team.fake.disable_reconciling();
    team.call(dan, "DELETE", "/services/shop_a", &Value::Null).await;
    let reply = apply(&first).await;
    assert!(reply.status == 409 && reply.message().contains("ID is still in use"), "{reply:?}");
    team.fake.apply(team.fake.now().tasks().map(|task| Write::TaskRemove(task.id)).collect());
    assert_eq!(apply(&first).await.status, 200);
}

#[tokio::test]
async fn id_of_a_network_cannot_be_reused_until_nodes_have_removed_it() {
    let team = Team::new().await;
    let dan = &team.deployer;
    let calls = json!({"Calls": [{"Path": "/networks/create", "Body": network("shop", "n")}]});
    let plan = team.call(dan, "POST", "/shoal/v1/plan?forecast=1", &calls).await.json()["Plan"].take();
    assert_eq!(team.call(dan, "POST", "/shoal/v1/apply", &plan).await.status, 200);
    let joined = with(service("shop", "web"), task(json!({"Networks": [{"Target": "shop_n"}]})));
    team.create(dan, "services", &joined).await;
    for path in ["/services/shop_web", "/networks/shop_n"] {
        assert!(team.call(dan, "DELETE", path, &Value::Null).await.status < 300, "{path}");
    }
    let reply = team.call(dan, "POST", "/shoal/v1/apply", &plan).await;
    assert!(reply.status == 409 && reply.message().contains("ID is still in use"), "{reply:?}");
}

#[tokio::test]
async fn new_network_cannot_have_the_bridge_name_of_another() {
    let team = Team::new().await;
    let taken: NetworkId = team.create(ROOT, "networks", &network("bank", "n")).await.parse().unwrap();
    // IDs are written in base 36, and a bridge's name has the last 11 digits.
    for (difference, is_allowed) in [(36u128.pow(11), false), (1, true)] {
        let id = NetworkId::from_u128(taken.as_u128() - difference);
        let create = Write::NetworkCreate(Box::new(Network { id, ..Network::default() }));
        assert_eq!(check_new_ids(&team.fake.now(), &[create]).is_ok(), is_allowed);
    }
}

#[tokio::test]
async fn stored_registry_credentials_do_not_follow_an_image_to_another_registry() {
    let team = Team::new().await;
    let spec = with(service("shop", "web"), container(json!({"Image": "registry.example.com/app:1"})));
    let created = team
        .server
        .request_with("POST", "/services/create", "X-Registry-Auth: c2VjcmV0\r\n", &spec.to_string())
        .await;
    assert_eq!(created.status, 201);
    let image = |name: &'static str| {
        move |spec: &mut Value| spec["TaskTemplate"]["ContainerSpec"]["Image"] = name.into()
    };
    let update = async |name| team.update(&team.deployer, "/services/shop_web", "", image(name)).await;
    assert_denied(&update("evil.example.com/app:1").await, &["another registry"]);
    assert_eq!(update("registry.example.com/app:2").await.status, 200);
}

#[tokio::test]
async fn existing_volume_needs_the_stack_label_and_must_not_be_a_host_path() {
    let (team, mut engine) = (Team::new().await, MockEngine::start());
    let server = Server::start(&team.fake, Some(&engine.socket())).await;
    let copy = VolumeCopy { scope: VolumeScope::Local, created_by: None };
    team.fake.apply(vec![Write::NodeVolumes {
        node: OWN,
        added: vec![("shop_old_1".into(), copy)],
        removed: vec![],
    }]);
    let labels = json!({STACK_LABEL: "shop"});
    let pinned = container(json!({"Image": format!("app@sha256:{}", "0".repeat(64))}));
    let spec = with(with(service("shop", "db"), pinned), volume("shop_old_{{.Task.Slot}}", Value::Null));
    for (found, status) in [
        (json!({"Labels": {STACK_LABEL: "shop_old"}}), 403),
        (json!({"Labels": null}), 403),
        (json!({"Labels": labels, "Options": {"o": "ro,bind", "device": "/"}}), 403),
        (json!({"Labels": labels, "Options": {"type": "nfs", "o": "addr=10.0.0.1"}}), 201),
    ] {
        let response = ok(&found);
        let (reply, request) = tokio::join!(
            call(&server, &team.deployer, "POST", "/services/create", &spec),
            engine.respond(&response)
        );
        assert!(request.starts_with("GET /volumes/shop_old_1 "), "{request}");
        assert_eq!(reply.status, status, "{found}: {}", reply.json());
    }
}

#[tokio::test]
async fn exec_is_limited_to_own_tasks_and_own_instances() {
    let mut team = Team::new().await;
    for stack in ["shop", "blog"] {
        team.create(ROOT, "services", &service(stack, "web")).await;
    }
    let (dan, path, command) = (team.deployer.clone(), "/containers/shop_web.1/exec", json!({"Cmd": ["sh"]}));
    assert_denied(&team.call(&dan, "POST", "/containers/blog_web.1/exec", &command).await, &["deploy:blog"]);
    assert_denied(&team.call(&dan, "POST", path, &json!({"privileged": true})).await, &["Privileged"]);

    let (created, body) = (ok(&json!({"Id": "e1"})), json!({"Cmd": ["sh"], "Unknown": true}));
    let (reply, (_, sent)) =
        tokio::join!(call(&team.server, &dan, "POST", path, &body), team.engine.respond_with_body(&created));
    assert_eq!(sent, command);
    let inspect = format!("/exec/{}/json", reply.json()["Id"].as_str().unwrap());
    let other = json!({"Name": "eve", "Role": "deployer", "Stacks": ["shop"]});
    let eve = add_user(&team.server, other).await["Token"].as_str().unwrap().to_owned();
    assert_denied(&team.get(&eve, &inspect).await, &[]);
    let (reply, _) =
        tokio::join!(call(&team.server, &dan, "GET", &inspect, &Value::Null), team.engine.respond(&created));
    assert_eq!(reply.status, 200);
    let records = team.get(ROOT, "/shoal/v1/audit?user=dan&kind=exec").await.json();
    assert_eq!(records[0]["Description"], "ran a command in shop_web.1");
}

#[tokio::test]
async fn plan_checks_a_volume_on_another_node() {
    let (team, mut engine, other) = (Team::new().await, MockEngine::start(), NodeId::from_u128(2));
    team.fake.add_node(other, "host2", Role::Worker, NodeState::Ready);
    team.fake.set_engine(other, &engine.socket());
    let copy = VolumeCopy { scope: VolumeScope::Local, created_by: None };
    team.fake.apply(vec![Write::NodeVolumes {
        node: other,
        added: vec![("shop_data".into(), copy)],
        removed: vec![],
    }]);
    let spec = with(service("shop", "db"), volume("shop_data", Value::Null));
    let (calls, found) = (
        json!({"Calls": [{"Path": "/services/create", "Body": spec}]}),
        ok(&json!({"Labels": {STACK_LABEL: "shop"}})),
    );
    let (reply, _) =
        tokio::join!(team.call(&team.deployer, "POST", "/shoal/v1/plan", &calls), engine.respond(&found));
    assert_eq!(reply.json()["Answers"][0]["Status"], 201, "{}", reply.json());
}
