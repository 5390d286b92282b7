//! Tests that a deployer cannot take the DNS names or object names of other stacks.

use serde_json::{Value, json};
use shoal_agent::attach::{self, AttachRequest};
use shoal_model::labels::STACK_LABEL;
use shoal_model::{AttachmentId, NetworkRequest, NodeId, NodeState, Role, Slot, Task, TaskId};
use shoal_state::store::Write;

use super::{container, file, spy, task};
use crate::tests::access::{ROOT, Team, add_user, assert_denied, content, network, service, with};
use crate::tests::fake::OWN;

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
        let request = AttachRequest::Attach {
            id,
            container,
            networks: networks.iter().map(network).collect(),
            addresses: Vec::new(),
        };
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
    assert_eq!(
        team.update(&team.deployer, "/services/shop_api", "&ifChanged=true", redeploy).await.status,
        200
    );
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
