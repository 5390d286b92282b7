//! Tests of a deployer's plans, and of the IDs that they generate.

use std::time::Duration;

use serde_json::{Value, json};
use shoal_model::{ContentKind, Network, NetworkId};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;
use crate::commit::check_new_ids;
use crate::tests::access::{content, network};

impl Team {
    /// Returns the response to a request for a plan that creates these services.
    async fn plan(&self, token: &Token, services: &[Value]) -> Value {
        let calls = Vec::from_iter(services.iter().map(|it| json!({"Path": "/services/create", "Body": it})));
        self.call(token, "POST", "/shoal/v1/plan?forecast=1", &json!({"Calls": calls})).await.json()
    }

    async fn apply(&self, token: &Token, planned: &Value) -> Reply {
        self.call(token, "POST", "/shoal/v1/apply", &planned["Plan"]).await
    }
}

#[tokio::test]
async fn plan_from_before_an_adoption_gets_the_profile_of_the_tenant() {
    let team = Team::new().await;
    let plain = team.plan(ROOT, &[service("blog", "web")]).await;
    let privileged = team.plan(ROOT, &[service_with("blog", "agent", [bind_mount()])]).await;
    let nested = team.plan(ROOT, &[service("blog_pay", "db")]).await;
    let bo = team.add_deployer("bo", "blog").await;
    for token in [ROOT, &bo] {
        assert_rejected(&team.apply(token, &privileged).await, 403, &["bind mount"]);
        assert_rejected(&team.apply(token, &nested).await, 403, &["stack blog_pay"]);
    }
    assert_ok(&team.apply(ROOT, &plain).await);
    assert!(team.fake.now().service_named("blog_web").unwrap().spec.task.confinement.is_some());
}

#[tokio::test]
async fn plans_are_checked_when_made_and_when_applied() {
    let team = Team::new().await;
    let dan = &team.deployer;
    team.limit("tasks=1").await;
    for second in [service_with("shop", "b", [bind_mount()]), service("shop", "b"), service("blog", "b")] {
        assert_eq!(team.plan(dan, &[service("shop", "a"), second]).await["Answers"][1]["Status"], 403);
    }
    let stolen = team.plan(ROOT, &[service("blog", "web")]).await;
    assert_rejected(&team.apply(dan, &stolen).await, 403, &["only its own objects"]);
    let preview = team.call(dan, "POST", "/shoal/v1/plan?forecast=1", &json!({"Plan": stolen["Plan"]})).await;
    assert_rejected(&preview, 403, &["only its own objects"]);
    let first = team.plan(dan, &[service("shop", "a")]).await;
    let second = team.plan(dan, &[service("shop", "b")]).await;
    assert_ok(&team.apply(dan, &first).await);
    assert_rejected(&team.apply(dan, &second).await, 403, &["quota tasks"]);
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
async fn plan_responses_are_limited_in_size() {
    let team = Team::new().await;
    team.create(ROOT, "configs", &with(content("shop", "big"), json!({"Data": "AAAA".repeat(250_000)})))
        .await;
    let calls = json!({"Calls": vec![json!({"Method": "GET", "Path": "/configs"}); 9]});
    let reply = team.call(&team.deployer, "POST", "/shoal/v1/plan", &calls).await;
    assert!(reply.status == 400 && reply.message().contains("responses exceed"), "{}", reply.status);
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
    team.remove_tasks();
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
