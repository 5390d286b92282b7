//! Tests of creating, changing and removing tenants.

use serde_json::{Value, json};
use shoal_model::labels::STACK_LABEL;

use super::*;
use crate::tests::access::{assert_denied, content, network};
use crate::tests::rollouts::await_promotion;

impl Team {
    /// Creates the tenant `blog` for the stack with that name.
    async fn adopt(&self, fields: Value) -> Reply {
        self.call(ROOT, "POST", TENANTS, &with(json!({"Name": "blog", "StacksAdd": ["blog"]}), fields)).await
    }
}

#[tokio::test]
async fn running_stack_is_adopted_and_its_deployer_releases_an_image() {
    let (team, path) = (Team::new().await, "/services/blog_web");
    team.create_proxy_network().await;
    team.create(ROOT, "networks", &network("blog", "default")).await;
    let secret = team.create(ROOT, "secrets", &json!({"Name": "tls", "Data": "YQ=="})).await;
    let both = ["blog_default", "proxy"].map(|name| json!({"Target": name, "Aliases": ["web"]}));
    let fields = [
        task(json!({"Networks": both})),
        file("Secret", &secret, "tls"),
        label("traefik.enable", "true"),
        label("traefik.http.routers.blog.rule", "Host(`blog.example.com`)"),
        port(8080),
        volume("blog_data", Value::Null),
        replicas(60),
    ];
    let spec = service_with("blog", "web", fields);
    team.create(ROOT, "services", &spec).await;
    let before = team.fake.now();

    let grants = ["label:traefik.*", "network:proxy", "secret:tls"];
    let blocked = team.adopt(json!({})).await;
    let remedies = grants.map(|grant| format!("To resolve it: add --allow '{grant}'"));
    assert_rejected(&blocked, 409, &remedies.each_ref().map(String::as_str));
    assert_eq!(blocked.message().matches("To resolve it").count(), grants.len(), "{}", blocked.message());
    let preview = team.adopt(json!({"GrantsAdd": grants, "DryRun": true})).await;
    assert_eq!(team.fake.now().tenants(), before.tenants());

    let adopted = team.adopt(json!({"GrantsAdd": grants})).await;
    assert_rejected(&adopted, 200, &["apply to blog_web from the next change", "can intercept"]);
    assert_eq!(adopted.json(), preview.json());
    let tenant = adopted.json()["Tenant"].take();
    for grant in ["port:8080", "host:blog.example.com", "volume:blog_data"] {
        assert!(tenant["Grants"].as_array().unwrap().contains(&grant.into()), "{tenant}");
    }
    assert_eq!(tenant["Quotas"][0]["Summary"], "60/120");
    assert!(team.fake.now().tasks().eq(before.tasks()), "the adoption replaced a task");

    // The old tasks still have raw sockets and can reach their hosts.
    let bo = team.add_deployer("bo", "blog").await;
    let exec = team.call(&bo, "POST", "/containers/blog_web.1/exec", &json!({"Cmd": ["sh"]})).await;
    assert_denied(&exec, &["not isolated", "`shoal service update --force blog_web`"]);
    let assert_isolated = |expected: &str| {
        let state = team.fake.now();
        assert_eq!(state.tasks().count(), 60);
        for spec in state.tasks().map(|task| &task.spec) {
            assert_eq!(spec.container.image, expected);
            assert!(spec.confinement.is_some() && spec.networks[1].aliases.is_empty(), "{spec:?}");
        }
    };
    assert_ok(&team.update(&bo, path, "", |old| *old = with(spec, image("app:2"))).await);
    assert_isolated("app:2");
    assert_ok(&team.update(&bo, path, "&rollback=previous", |_| {}).await);
    assert_isolated("app:1");
    assert_ok(&team.remove(&bo, path).await);
    assert_ok(&team.remove(&bo, "/networks/blog_default").await);
}

#[tokio::test]
async fn obstacle_is_reported_with_its_remedy_and_changes_nothing() {
    let web = |fields| ("services", service_with("blog", "web", [fields]));
    let edge = |fields| ("services", service_with("edge", "proxy", [fields]));
    let unlabeled = |spec| with(spec, json!({"Labels": null}));
    let raw = container(json!({"CapabilityAdd": ["CAP_NET_RAW"]}));
    for ((kind, spec), problem, remedy) in [
        (web(bind_mount()), "bind mount", "shoal service update --mount-rm /host blog_web"),
        (web(with(bind_mount(), json!({"Mode": {"ReplicatedJob": {}}}))), "bind mount", "--mount-rm /host"),
        (web(raw), "NET_RAW", "--cap-drop NET_RAW blog_web"),
        (web(joined("host", &[])), "host's network", "--network-rm host blog_web"),
        (web(host_port(443)), "host mode", "--publish-rm 80/tcp --publish-add 443:80/tcp blog_web"),
        (web(volume("wiki_data", Value::Null)), "volume wiki_data", "--allow 'volume:wiki_data'"),
        (web(joined("proxy", &["db"])), "the name db", "--allow 'host:db'"),
        (("services", service("blog_pay", "db")), "service blog_pay_db", "--stack blog_pay"),
        (("secrets", content("blog_pay", "key")), "secret blog_pay_key", "--stack blog_pay"),
        (("services", service("Blog", "db")), "service Blog_db", "--stack Blog"),
        (("services", unlabeled(service("blog", "db"))), "service blog_db", "--label-add"),
        (("secrets", unlabeled(content("blog", "key"))), "secret blog_key", "--allow 'secret:blog_key'"),
        (edge(joined("blog_default", &[])), "belongs to tenant blog", "--network-rm blog_default edge_proxy"),
        (edge(volume("blog_data", Value::Null)), "belongs to tenant blog", "--mount-rm /v edge_proxy"),
        (edge(joined("proxy", &["blog_web"])), "reserved for tenant blog", "--network-add proxy edge_proxy"),
    ] {
        let team = Team::new().await;
        team.create_proxy_network().await;
        team.create(ROOT, "networks", &network("blog", "default")).await;
        team.create(ROOT, kind, &spec).await;
        let before = team.fake.now();
        for is_dry_run in [true, false] {
            assert_rejected(&team.adopt(json!({"DryRun": is_dry_run})).await, 409, &[problem, remedy]);
        }
        let user = json!({"Name": "bo", "Role": "deployer", "Stacks": ["blog"]});
        assert_rejected(&team.call(ROOT, "POST", "/shoal/v1/users", &user).await, 409, &[problem]);
        assert_eq!(team.fake.now(), before);
    }
}

#[tokio::test]
async fn nested_stacks_are_adopted_together() {
    let team = Team::new().await;
    for stack in ["blog", "blog_pay"] {
        team.create(ROOT, "services", &service(stack, "db")).await;
    }
    assert_ok(&team.adopt(json!({"StacksAdd": ["blog", "blog_pay"]})).await);
    let inner = team.change_tenant("blog", json!({"StacksRemove": ["blog_pay"]})).await;
    assert_rejected(&inner, 409, &["service blog_pay_db"]);
    // The user would silently get the other stack too.
    let user = json!({"Name": "bo", "Role": "deployer", "Stacks": ["blog_pay"]});
    assert_rejected(&team.call(ROOT, "POST", "/shoal/v1/users", &user).await, 409, &["--tenant blog"]);
}

#[tokio::test]
async fn privileged_revision_blocks_the_adoption_until_it_can_be_discarded() {
    let (team, path) = (Team::new().await, "/services/blog_web");
    let watched = [bind_mount(), port(0), label("shoal.heal.errors", "2x")];
    team.create(ROOT, "services", &service_with("blog", "web", watched)).await;
    team.fake.disable_reconciling();
    assert_ok(&team.patch(ROOT, path, container(json!({"Mounts": []}))).await);
    let earlier = ["an earlier revision of service blog_web", "bind mount"];
    assert_rejected(&team.adopt(json!({})).await, 409, &earlier);
    team.remove_tasks();

    // A rollout can start tasks of the old revision, and keeps it as the rollback target.
    let id = team.fake.now().service_named("blog_web").unwrap().id;
    await_promotion(&team.fake, "blog_web");
    assert_rejected(&team.adopt(json!({})).await, 409, &earlier);
    team.fake.apply(vec![Write::Rollout(id, None), Write::ServiceUpdate(id, None)]);

    assert_rejected(&team.adopt(json!({})).await, 200, &["blog_web cannot be rolled back"]);
    let bo = team.add_deployer("bo", "blog").await;
    assert_eq!(team.get(ROOT, path).await.json()["PreviousSpec"], Value::Null);
    assert!(team.update(&bo, path, "&rollback=previous", |_| {}).await.status >= 400);
}

#[tokio::test]
async fn adopted_object_without_the_prefix_stays_with_its_tenant() {
    let team = Team::new().await;
    team.create(ROOT, "secrets", &with(content("blog", "key"), json!({"Name": "key"}))).await;
    let bo = team.add_deployer("bo", "blog").await;
    let unlabel = team.update(&bo, "/secrets/key", "", |spec| spec["Labels"] = json!({})).await;
    assert_rejected(&unlabel, 403, &[STACK_LABEL]);
    assert_ok(&team.remove(&bo, "/secrets/key").await);
}

#[tokio::test]
async fn removed_tenant_returns_its_objects_to_the_administrators() {
    let (team, path) = (Team::new().await, format!("{TENANTS}/shop"));
    team.create(&team.deployer, "services", &service("shop", "web")).await;
    assert_rejected(&team.remove(ROOT, &path).await, 409, &["shoal user rm dan"]);
    assert_ok(&team.remove(ROOT, "/shoal/v1/users/dan").await);
    // Without users, the profile still applies.
    assert_eq!(team.patch(ROOT, "/services/shop_web", bind_mount()).await.status, 403);
    assert_ok(&team.remove(ROOT, &path).await);
    assert_eq!(team.get(ROOT, &path).await.status, 404);
    assert_ok(&team.patch(ROOT, "/services/shop_web", bind_mount()).await);
    assert!(team.fake.now().tasks().all(|task| task.spec.confinement.is_none()));

    // A new tenant with the same name inherits nothing.
    let user = json!({"Name": "bo", "Role": "deployer", "Tenant": "shop", "Stacks": ["wiki"]});
    let bo = add_user(&team.server, user).await["Token"].as_str().unwrap().to_owned();
    assert_eq!(team.get(&bo, "/services").await.json(), json!([]));
}

/// Checkpoints have these versions, and a restore drops the users whose version is older.
#[tokio::test]
async fn users_count_as_changed_when_their_tenant_loses_a_right() {
    let team = Team::new().await;
    let versions = || {
        let state = team.fake.now();
        Vec::from_iter(state.tokens().users().filter(|it| it.name == "dan").map(|it| it.changed_at))
    };
    for (request, is_changed) in [
        (json!({"StacksAdd": ["blog"], "GrantsAdd": ["port:80"]}), false),
        (json!({"StacksRemove": ["blog"]}), true),
        (json!({"GrantsRemove": ["port:80"]}), true),
    ] {
        let before = versions();
        assert_ok(&team.change_tenant("shop", request.clone()).await);
        assert_eq!(versions() > before, is_changed, "{request}");
    }
}

#[tokio::test]
async fn invalid_change_of_a_tenant_is_rejected_with_the_field_name() {
    let team = Team::new().await;
    for (field, request) in [
        ("Stacks", json!({"StacksRemove": ["shop"]})),
        ("Stacks", json!({"StacksRemove": ["shpo"]})),
        ("Stacks", json!({"StacksAdd": ["*"]})),
        ("Grants", json!({"GrantsRemove": ["network:porxy"]})),
        ("Grants", json!({"GrantsAdd": ["device:/dev/sda"]})),
        ("Grants", json!({"GrantsAdd": ["port:1-65535"]})),
        ("Quotas", json!({"Quotas": ["disk=1"]})),
        ("Quotas", json!({"Quotas": ["task-memory=0"]})),
    ] {
        let reply = team.change_tenant("shop", request.clone()).await;
        assert!(reply.status == 400 && reply.message().starts_with(field), "{request}: {}", reply.message());
    }
    assert_eq!(team.change_tenant("blog", json!({})).await.status, 404);
    assert_rejected(&team.adopt(json!({"Name": "shop"})).await, 409, &["already exists"]);
}
