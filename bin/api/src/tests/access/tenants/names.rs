//! Tests that names and ports have one owner, whoever asks first.

use serde_json::{Value, json};
use shoal_actors::api::ContainerApi as _;
use shoal_agent::attach::AttachRequest;
use shoal_model::labels::STACK_LABEL;
use shoal_model::{AttachmentId, NetworkRequest};

use super::*;
use crate::tests::access::{content, network};

type Spec = fn(&str, &str) -> Value;
const KINDS: [(&str, Spec); 4] =
    [("services", service), ("secrets", content), ("configs", content), ("networks", network)];

#[tokio::test]
async fn objects_of_other_owners_cannot_be_created_changed_or_taken() {
    let team = Team::new().await;
    let (dan, bo) = (&team.deployer, team.add_deployer("bo", "bank").await);
    for (kind, spec) in KINDS {
        team.create(dan, kind, &spec("shop", "old")).await;
        for (owner, stack) in [(ROOT, "blog"), (&bo, "bank")] {
            let (foreign, name) = (format!("/{kind}/{stack}_old"), json!({"Name": format!("{stack}_new")}));
            team.create(owner, kind, &spec(stack, "old")).await;
            for (reason, new) in [
                ("start with shop_", spec(stack, "new")),
                ("start with shop_", with(spec("shop", "new"), name)),
                (STACK_LABEL, with(spec("shop", "new"), label(STACK_LABEL, stack))),
            ] {
                assert_rejected(&team.try_create(dan, kind, &new).await, 403, &[reason]);
            }
            assert_eq!(team.remove(dan, &foreign).await.status, 404, "{foreign}");
            if kind != "networks" {
                assert_eq!(team.patch(dan, &foreign, label(STACK_LABEL, "shop")).await.status, 404);
                for token in [dan, ROOT] {
                    let moved =
                        team.patch(token, &format!("/{kind}/shop_old"), label(STACK_LABEL, stack)).await;
                    assert_rejected(&moved, 403, &[STACK_LABEL]);
                }
            }
        }
    }
    assert_eq!(team.remove(dan, "/networks/ingress").await.status, 403);
}

/// A deployer could otherwise take a name of that stack in advance, in DNS, in the catalog or as a
/// volume, or pose as a version of its secret.
#[tokio::test]
async fn no_other_stack_can_start_inside_the_prefix_of_a_tenant() {
    let team = Team::new().await;
    for (kind, spec) in KINDS {
        for new in [
            spec("shop_pay", "db"),
            spec("Shop", "db"),
            with(spec("blog", "db"), json!({"Name": "shop_db"})),
            with(spec("shop", "db"), json!({"Name": "db"})),
        ] {
            assert_rejected(&team.try_create(ROOT, kind, &new).await, 403, &[STACK_LABEL]);
        }
    }
    for stack in ["shop", "SHOP", "shop_pay"] {
        let reply = team.call(ROOT, "POST", TENANTS, &json!({"Name": "other", "StacksAdd": [stack]})).await;
        assert_rejected(&reply, 409, &["overlaps with what tenant shop has reserved"]);
    }
    // An administrator's object with the prefix is the tenant's, so it holds nothing of others.
    team.create(ROOT, "secrets", &json!({"Name": "shop_token", "Data": "YQ=="})).await;
    assert_ok(&team.remove(&team.deployer, "/secrets/shop_token").await);
}

#[tokio::test]
async fn other_owners_cannot_use_what_a_tenant_has_reserved() {
    let team = Team::new().await;
    team.create_proxy_network().await;
    team.create(&team.deployer, "networks", &network("shop", "default")).await;
    let secret = team.create(&team.deployer, "secrets", &content("shop", "key")).await;
    team.grant(&["port:443"]).await;
    team.add_deployer("bo", "bank").await;
    let grants = ["network:proxy", "network:shop_default", "secret:shop_key", "volume:shop_data"];
    assert_ok(&team.change_tenant("bank", json!({"GrantsAdd": grants})).await);
    for (field, fields) in [
        ("Networks", joined("shop_default", &[])),
        ("Networks", json!({"Networks": [{"Target": "shop_default"}], "TaskTemplate": {"Networks": []}})),
        ("Networks", joined("proxy", &["SHOP_web"])),
        ("Hostname", with(joined("proxy", &[]), container(json!({"Hostname": "shop_web"})))),
        ("Secrets", file("Secret", &secret, "shop_key")),
        ("Mounts", volume("shop_data", Value::Null)),
        ("Ports", port(443)),
        ("Ports", host_port(443)),
    ] {
        for stack in ["blog", "bank"] {
            let spec = service_with(stack, "web", [fields.clone()]);
            assert_rejected(&team.try_create(ROOT, "services", &spec).await, 403, &[field]);
        }
    }
    let named = service_with("blog", "web", [container(json!({"Env": ["SERVICE_NAME=shop_db-80"]}))]);
    assert_rejected(&team.try_create(ROOT, "services", &named).await, 403, &["reserved for tenant shop"]);
}

#[tokio::test]
async fn port_or_host_name_of_another_owner_cannot_be_granted() {
    let team = Team::new().await;
    team.add_deployer("bo", "bank").await;
    assert_ok(&team.change_tenant("bank", json!({"GrantsAdd": ["port:81", "host:*.bank.example"]})).await);
    team.create(ROOT, "services", &service_with("blog", "web", [port(80)])).await;
    team.create(ROOT, "services", &service_with("blog", "edge", [host_port(443)])).await;
    // Only the task still has the port.
    team.fake.disable_reconciling();
    for number in [444, 445] {
        assert_ok(&team.patch(ROOT, "/services/blog_edge", host_port(number)).await);
    }
    for (grant, holder) in [
        ("port:80", "service blog_web"),
        ("port:445", "service blog_edge"),
        ("port:443", "an earlier revision of service blog_edge"),
        ("port:81", "tenant bank"),
        ("host:www.bank.example", "tenant bank"),
        ("host:bank_web", "tenant bank"),
    ] {
        assert_rejected(&team.change_tenant("shop", json!({"GrantsAdd": [grant]})).await, 409, &[holder]);
    }
    team.grant(&["port:444"]).await;
    let rollback = team.update(ROOT, "/services/blog_edge", "&rollback=previous", |_| {}).await;
    assert_rejected(&rollback, 403, &["port 444 belongs to tenant shop"]);
}

#[tokio::test]
async fn standalone_container_keeps_out_of_a_tenant() {
    let team = Team::new().await;
    team.create_proxy_network().await;
    let attachable = with(network("shop", "default"), json!({"Attachable": true}));
    team.create(&team.deployer, "networks", &attachable).await;
    for (name, network, alias, is_allowed) in [
        ("wiki", "shop_default", "a", false),
        ("shop_web", "proxy", "a", false),
        ("wiki", "proxy", "shop_web", false),
        ("wiki", "proxy", "a", true),
    ] {
        let request = AttachRequest::Attach {
            id: AttachmentId::from_u128(1),
            container: ("1".to_owned(), name.to_owned()),
            networks: vec![NetworkRequest { network: network.into(), aliases: vec![alias.into()] }],
            addresses: Vec::new(),
        };
        let error = team.fake.attach(request).await.err().map(|error| error.to_string());
        assert_eq!(error.map(|it| it.contains("tenant shop")), (!is_allowed).then_some(true), "{name}");
    }
}

#[tokio::test]
async fn short_name_resolves_only_in_the_networks_of_the_tenant() {
    let (team, path) = (Team::new().await, "/services/shop_api");
    team.create_proxy_network().await;
    team.create(&team.deployer, "networks", &network("shop", "default")).await;
    let both = ["shop_default", "proxy"].map(|name| json!({"Target": name, "Aliases": ["api"]}));
    let spec = service_with("shop", "api", [task(json!({"Networks": both}))]);
    team.create(&team.deployer, "services", &spec).await;
    let before = team.get(ROOT, path).await.json();
    let networks = &before["Spec"]["TaskTemplate"]["Networks"];
    assert_eq!([&networks[0]["Aliases"], &networks[1]["Aliases"]], [&json!(["api"]), &Value::Null]);
    assert_ok(&team.update(&team.deployer, path, "&ifChanged=true", |old| *old = spec).await);
    assert_eq!(team.get(ROOT, path).await.json(), before);

    let only_shared = service_with("shop", "db", [joined("proxy", &["db"])]);
    assert_rejected(&team.try_create(&team.deployer, "services", &only_shared).await, 201, &["to shop_db"]);
}
