//! Tests of the settings that a tenant's objects may have, and of the grants that extend them.

use serde_json::{Value, json};
use shoal_model::labels::STACK_LABEL;
use shoal_model::{VolumeCopy, VolumeScope};
use shoal_state::store::Write;

use super::*;
use crate::tests::access::{assert_denied, call, content, network};
use crate::tests::fake::OWN;
use crate::tests::permissions::enable_consul_api;

fn log_option(key: &str, value: &str) -> Value {
    task(json!({"LogDriver": {"Name": "json-file", "Options": {key: value}}}))
}

fn hostname(name: &str) -> Value {
    with(joined("proxy", &[]), container(json!({"Hostname": name})))
}

#[tokio::test]
async fn deployer_manages_a_whole_stack() {
    let team = Team::new().await;
    let (dan, path) = (&team.deployer, "/services/shop_web");
    team.create_proxy_network().await;
    team.create(dan, "networks", &network("shop", "default")).await;
    let secret = team.create(dan, "secrets", &content("shop", "key")).await;
    let fields = [
        file("Secret", &secret, "shop_key"),
        log_option("tag", "{{.ImageName}}/{{ .Name }}"),
        volume("shop_db_data.{{.Task.Slot}}", label(STACK_LABEL, "shop")),
        hostname("{{ .Service.Name }}-{{.Task.Slot}}"),
        task(json!({"Networks": [{"Target": "shop_default", "Aliases": ["db"]}, {"Target": "proxy"}]})),
        container(json!({"Labels": {STACK_LABEL: "shop"}, "CapabilityAdd": ["CAP_NET_BIND_SERVICE"]})),
        label("shoal.balance", "round-robin"),
        port(0),
    ];
    team.create(dan, "services", &service_with("shop", "web", fields)).await;
    assert_ok(&team.patch(dan, path, image("app:2")).await);
    assert_ok(&team.update(dan, path, "&rollback=previous", |_| {}).await);
    assert_ok(&team.patch(dan, "/secrets/shop_key", label("a", "b")).await);
    for path in [path, "/secrets/shop_key", "/networks/shop_default"] {
        assert_ok(&team.remove(dan, path).await);
    }
}

/// No revision with such a setting exists, so there is none to scale, steer with labels, enter, run
/// again or roll back to.
#[tokio::test]
async fn settings_that_reach_outside_the_tenant_are_denied_to_everyone() {
    let team = Team::new().await;
    enable_consul_api(&team.server).await;
    assert_ok(&team.patch(ROOT, "/swarm", label("shoal.allow", "privileged,pid")).await);
    team.create_proxy_network().await;
    team.create(&team.deployer, "services", &service("shop", "web")).await;
    let bind = json!({"DriverConfig": {"Name": "local", "Options": {"o": "bind", "device": "/"}}});
    let tmpfs = json!({"Type": "tmpfs", "Target": "/t", "TmpfsOptions": {"Options": [["uid", "0,dev"]]}});
    let catalog_name = |variable: &str| with(port(0), container(json!({"Env": [variable]})));
    let interface = json!({"com.docker.network.endpoint.sysctls": "net.ipv4.conf.IFNAME.forwarding=1"});
    let attempts = [
        ("bind mount", bind_mount()),
        ("driver option", volume("shop_data", bind)),
        ("driver option", volume("", json!({"DriverConfig": {"Name": "plugin"}}))),
        ("volume:blog_data", volume("blog_data", Value::Null)),
        ("the volume name", volume("shop_{{index .Service.Labels \"x\"}}", Value::Null)),
        ("VolumeOptions.Labels", volume("shop_data", label(STACK_LABEL, "blog"))),
        ("TmpfsOptions", container(json!({"Mounts": [tmpfs]}))),
        ("SYS_ADMIN", container(json!({"CapabilityAdd": ["cap_sys_admin"]}))),
        ("NET_RAW", container(json!({"CapabilityAdd": ["CAP_NET_RAW"]}))),
        ("MKNOD", container(json!({"CapabilityAdd": ["CAP_MKNOD"]}))),
        ("ALL", container(json!({"CapabilityAdd": ["ALL"]}))),
        ("proxy_arp", container(json!({"Sysctls": {"net/ipv4/conf/all/proxy_arp_pvlan": "1"}}))),
        ("Sysctls", container(json!({"Sysctls": {"net.ipv4.conf.eth0.forwarding": "1,x.proxy_arp=1"}}))),
        ("shoal.privileged", container(label("shoal.privileged", "true"))),
        ("shoal.pid", container(label("shoal.pid", "host"))),
        (STACK_LABEL, container(label(STACK_LABEL, "blog"))),
        ("seccomp", container(json!({"Privileges": {"Seccomp": {"Mode": "unconfined"}}}))),
        ("AppArmor", container(json!({"Privileges": {"AppArmor": {"Mode": "disabled"}}}))),
        ("SELinux", container(json!({"Privileges": {"SELinuxContext": {"Disable": true}}}))),
        ("OomScoreAdj", container(json!({"OomScoreAdj": -1000}))),
        ("rtprio", container(json!({"Ulimits": [{"Name": "rtprio", "Soft": 99, "Hard": 99}]}))),
        ("StopGracePeriod", container(json!({"StopGracePeriod": 7_200_000_000_000_u64}))),
        ("default bridge", task(json!({"Networks": []}))),
        ("default bridge", joined("bridge", &[])),
        ("host's network", joined("host", &[])),
        ("driver option", task(json!({"Networks": [{"Target": "proxy", "DriverOpts": interface}]}))),
        ("syslog", task(json!({"LogDriver": {"Name": "syslog"}}))),
        ("max-file", log_option("max-file", "2000000000")),
        ("this tag", log_option("tag", "{{pad .Name 100000000000 0}}")),
        ("this tag", log_option("tag", &"{{.Name}}".repeat(100))),
        ("shoal.priority", label("shoal.priority", "100")),
        ("shoal.gateway", label("shoal.gateway", "0.0.0.0/0")),
        ("shoal.heal.webhook", label("shoal.heal.webhook", "http://10.0.0.1/")),
        ("port:2376", port(2376)),
        ("port:8500", port(8500)),
        ("port:30000", port(30_000)),
        ("port 443 in host mode", host_port(443)),
        ("in host mode", host_port(0)),
        // These could hide a name of another owner, which may exist now or later.
        ("host:blog_db", joined("proxy", &["blog_db"])),
        ("host:db", joined("proxy", &["db"])),
        ("host:api.example.com", joined("proxy", &["api.example.com"])),
        ("host:db", hostname("db")),
        ("host:tasks", hostname("tasks")),
        ("Hostname", hostname("ban\u{212a}_\u{130}")),
        ("Hostname", hostname("{{\"db\"}}")),
        ("Hostname", hostname("DB{{ .Task.Slot }}")),
        ("Hostname", hostname("{{.Node.Hostname}}")),
        ("SERVICE_NAME", catalog_name("SERVICE_NAME=bank_web")),
        ("SERVICE_NAME", catalog_name("SERVICE_80_NAME=postgres")),
        ("SERVICE_NAME", with(port(0), label("SERVICE_80_NAME", "bank_web"))),
    ];
    let before = team.fake.now();
    for (reason, fields) in attempts {
        for token in [&team.deployer, ROOT] {
            let spec = service_with("shop", "new", [fields.clone()]);
            assert_rejected(&team.try_create(token, "services", &spec).await, 403, &[reason]);
            assert_rejected(&team.patch(token, "/services/shop_web", fields.clone()).await, 403, &[reason]);
        }
    }
    assert!(team.fake.now().services().eq(before.services()), "a denied request changed a service");

    for (reason, fields) in [
        ("shoal.grants", label("shoal.grants", "key:*:write")),
        ("subnet", json!({"IPAM": {"Config": [{"Subnet": "192.168.0.0/24"}]}})),
        ("overlay", json!({"Driver": "macvlan", "Scope": "swarm"})),
    ] {
        for token in [&team.deployer, ROOT] {
            let spec = with(network("shop", "n"), fields.clone());
            assert_rejected(&team.try_create(token, "networks", &spec).await, 403, &[reason]);
        }
    }
}

#[tokio::test]
async fn shared_things_need_the_grant_that_the_denial_names() {
    let team = Team::new().await;
    team.create_proxy_network().await;
    team.create(ROOT, "networks", &network("blog", "default")).await;
    let secret = team.create(ROOT, "secrets", &content("blog", "key")).await;
    let config = team.create(ROOT, "configs", &content("blog", "site")).await;
    let gpu = json!({"GenericResources": [{"DiscreteResourceSpec": {"Kind": "gpu", "Value": 1}}]});
    let route = label("traefik.http.routers.a.rule", "Host(`shop.example.com`)");
    let copy = VolumeCopy { scope: VolumeScope::Shared, stamp: None, created_by: None };
    let added = vec![("shop_host_path".into(), copy)];
    team.fake.apply(vec![Write::NodeVolumes { node: OWN, added, removed: Vec::new() }]);
    let attempts = [
        ("port:8080", "EndpointSpec.Ports", port(8080)),
        ("host:db", "TaskTemplate.Networks", joined("proxy", &["db"])),
        ("network:blog_default", "TaskTemplate.Networks", joined("blog_default", &[])),
        ("secret:blog_key", "ContainerSpec.Secrets", file("Secret", &secret, "blog_key")),
        ("config:blog_site", "ContainerSpec.Configs", file("Config", &config, "blog_site")),
        ("volume:media", "ContainerSpec.Mounts", volume("media", Value::Null)),
        ("volume:shop_host_path", "ContainerSpec.Mounts", volume("shop_host_path", Value::Null)),
        ("label:shoal.priority", "Labels.shoal.priority", label("shoal.priority", "100")),
        ("label:traefik.*", "Labels.traefik.enable", label("traefik.enable", "true")),
        ("host:shop.example.com", "Labels.traefik.http.routers.a.rule", route),
        ("resource:gpu", "TaskTemplate.Resources", task(json!({"Resources": {"Reservations": gpu}}))),
    ];
    for (number, (grant, field, fields)) in attempts.into_iter().enumerate() {
        let spec = service_with("shop", &number.to_string(), [fields]);
        let denial = [field, &format!("shoal tenant update shop --allow '{grant}'")];
        assert_rejected(&team.try_create(ROOT, "services", &spec).await, 403, &denial);
        let reply = team.try_create(&team.deployer, "services", &spec).await;
        if ["network:", "secret:", "config:"].iter().any(|kind| grant.starts_with(kind)) {
            // A deployer does not learn that the object exists.
            assert!(matches!(reply.status, 400 | 404) && reply.message().contains("not found"), "{reply:?}");
        } else {
            assert_rejected(&reply, 403, &denial);
        }
        team.grant(&[grant]).await;
        team.create(&team.deployer, "services", &spec).await;
        let revocation = team.change_tenant("shop", json!({"GrantsRemove": [grant]})).await;
        assert_rejected(&revocation, 409, &[&format!("service shop_{number}"), field]);
    }
    for path in ["/networks/blog_default", "/secrets/blog_key", "/configs/blog_site"] {
        assert_ok(&team.get(&team.deployer, path).await);
    }
}

#[tokio::test]
async fn granted_object_can_be_neither_changed_nor_given_a_version() {
    let team = Team::new().await;
    let dan = &team.deployer;
    team.create_proxy_network().await;
    team.create(ROOT, "secrets", &json!({"Name": "tls", "Data": "YQ=="})).await;
    team.grant(&["secret:tls"]).await;
    let version = json!({"Name": "tls.2", "Labels": {"shoal.rotated-by": "update"}, "Data": "Yg=="});
    for reply in [
        team.remove(dan, "/networks/proxy").await,
        team.remove(dan, "/secrets/tls").await,
        team.patch(dan, "/secrets/tls", label(STACK_LABEL, "shop")).await,
        team.try_create(dan, "secrets", &version).await,
        team.try_create(dan, "secrets", &with(version.clone(), label(STACK_LABEL, "shop"))).await,
    ] {
        assert_rejected(&reply, 403, &["only its own objects"]);
    }
}

#[tokio::test]
async fn tasks_carry_the_restrictions_of_their_tenant_whoever_deploys_them() {
    let team = Team::new().await;
    for (token, stack, name) in [(&team.deployer, "shop", "web"), (ROOT, "shop", "db"), (ROOT, "blog", "web")]
    {
        team.create(token, "services", &service(stack, name)).await;
    }
    let before = team.get(ROOT, "/services/shop_web").await.json();
    let redeploy = |spec: &mut Value| *spec = service("shop", "web");
    assert_ok(&team.update(&team.deployer, "/services/shop_web", "&ifChanged=true", redeploy).await);
    assert_eq!(team.get(ROOT, "/services/shop_web").await.json(), before);

    let tasks = |state: &shoal_state::store::State| Vec::from_iter(state.tasks().cloned());
    let before = tasks(&team.fake.now());
    team.grant(&["outbound:10.0.0.5@5432"]).await;
    assert_eq!(tasks(&team.fake.now()), before);
    let perimeter = shoal_agent::mesh::Perimeter::of(&team.fake.now(), &[].into());
    assert_eq!(perimeter.outbound["shop"], ["10.0.0.5@5432".parse().unwrap()]);
}

#[tokio::test]
async fn revoked_grant_cannot_be_regained_by_a_rollback() {
    for (grant, fields) in [("port:8500", port(8500)), ("label:shoal.priority", label("shoal.priority", "9"))]
    {
        let (team, path) = (Team::new().await, "/services/shop_web");
        team.grant(&[grant]).await;
        team.create(&team.deployer, "services", &service_with("shop", "web", [fields])).await;
        let plain = service_with("shop", "web", [image("app:2")]);
        assert_ok(&team.update(ROOT, path, "", |spec| *spec = plain).await);
        let revoked = team.change_tenant("shop", json!({"GrantsRemove": [grant]})).await;
        assert_rejected(&revoked, 200, &["shop_web cannot be rolled back"]);
        assert_eq!(team.get(ROOT, path).await.json()["PreviousSpec"], Value::Null);
    }
}

#[tokio::test]
async fn stored_registry_credentials_do_not_follow_an_image_to_another_registry() {
    let team = Team::new().await;
    let spec = service_with("shop", "web", [image("registry.example.com/app:1")]).to_string();
    let header = "X-Registry-Auth: c2VjcmV0\r\n";
    assert_ok(&team.server.request_with("POST", "/services/create", header, &spec).await);
    for (name, query, has_credentials) in [
        ("registry.example.com/app:2", "", true),
        ("evil.example.com/app:1", "", false),
        ("evil.example.com/app:2", "&registryAuthFrom=previous-spec", false),
    ] {
        let change = |spec: &mut Value| *spec = with(spec.take(), image(name));
        assert_ok(&team.update(&team.deployer, "/services/shop_web", query, change).await);
        let task = team.fake.now().service_named("shop_web").unwrap().spec.task.clone();
        assert_eq!(task.container.registry_auth.is_some(), has_credentials, "{name}");
    }
}

#[tokio::test]
async fn exec_is_limited_to_own_tasks_and_own_instances() {
    let mut team = Team::new().await;
    for stack in ["shop", "blog"] {
        team.create(ROOT, "services", &service(stack, "web")).await;
    }
    let (dan, path, command) = (team.deployer.clone(), "/containers/shop_web.1/exec", json!({"Cmd": ["sh"]}));
    assert_eq!(team.call(&dan, "POST", "/containers/blog_web.1/exec", &command).await.status, 404);
    assert_denied(&team.call(&dan, "POST", path, &json!({"privileged": true})).await, &["Privileged"]);
    for ambiguous in [json!({"Privileged": false, "privileged": true}), json!({"U\u{17f}er": "root"})] {
        assert_eq!(team.call(&dan, "POST", path, &ambiguous).await.status, 400, "{ambiguous}");
    }

    let (created, body) = (ok(&json!({"Id": "e1"})), json!({"Cmd": ["sh"], "Unknown": true}));
    let (reply, (_, sent)) =
        tokio::join!(call(&team.server, &dan, "POST", path, &body), team.engine.respond_with_body(&created));
    assert_eq!(sent, command);
    let inspect = format!("/exec/{}/json", reply.json()["Id"].as_str().unwrap());
    assert_denied(&team.get(&team.add_deployer("eve", "shop").await, &inspect).await, &[]);
    let (reply, _) =
        tokio::join!(call(&team.server, &dan, "GET", &inspect, &Value::Null), team.engine.respond(&created));
    assert_ok(&reply);
    let records = team.get(ROOT, "/shoal/v1/audit?user=dan&kind=exec").await.json();
    assert_eq!(records[0]["Description"], "ran a command in shop_web.1");

    // The instance is of no use once its stack has left the user's tenant.
    let moved = json!({"StacksAdd": ["wiki"], "StacksRemove": ["shop"]});
    assert_ok(&team.change_tenant("shop", moved).await);
    assert_denied(&team.get(&dan, &inspect).await, &[]);
}

#[tokio::test]
async fn host_access_that_the_cluster_forbids_names_the_permission() {
    let team = Team::new().await;
    let spec = service_with("shop", "web", [container(label("shoal.privileged", "true"))]);
    assert_denied(&team.try_create(&team.deployer, "services", &spec).await, &["administer"]);
}

#[tokio::test]
async fn tenant_has_at_most_one_node_grant() {
    let team = Team::new().await;
    let allow = async |grant: &str| {
        team.call(ROOT, "POST", "/shoal/v1/tenants/shop/update", &json!({"GrantsAdd": [grant]})).await
    };

    let first = allow("node:pool=a").await;
    assert!(first.json().to_string().contains("no node has the label pool=a yet"), "{}", first.json());
    assert!(allow("node:pool=b").await.message().contains("too many node grants"));
}
