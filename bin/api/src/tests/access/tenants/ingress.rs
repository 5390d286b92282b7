//! Tests of the settings, routes and certificates of the HTTP ingress.

use serde_json::{Value, json};
use shoal_model::ClusterId;
use shoal_net::pki::web;

use super::*;

const INGRESS: &str = "/shoal/v1/ingress";
const CERTIFICATES: &str = "/shoal/v1/certificates";

fn pem_for(host: &str) -> Value {
    let ca = web::create_ca("Test CA", ClusterId::from_u128(1)).unwrap();
    let (certificate, key) = web::for_server(&ca, "site", vec![host.to_owned()]).unwrap();
    json!({"PEM": certificate.pem() + &key.serialize_pem()})
}

#[tokio::test]
async fn invalid_setting_is_named_and_changes_nothing() {
    let team = Team::new().await;
    for (field, request) in [
        ("Placement", json!({"Placement": "workers"})),
        ("HTTPPort", json!({"HTTPPort": 443})),
        ("TrustedProxies", json!({"TrustedProxies": ["proxy"]})),
        ("TrustedProxies", json!({"ProxyProtocol": true})),
        ("DashboardHost", json!({"DashboardHost": "*.example.com"})),
        ("ACMEDirectory", json!({"ACMEDirectory": "http://ca.test"})),
        ("ACMEEmail", json!({"ACMEEmail": "ann"})),
        ("ACMERoots", json!({"ACMERoots": "root"})),
        ("DNSProvider", json!({"DNSZones": ["example.com"]})),
        ("DNSSecret", json!({"DNSProvider": "cloudflare", "DNSZones": ["example.com"], "DNSSecret": "none"})),
        ("MiddlewaresAdd", json!({"MiddlewaresAdd": {"a.ratelimit.average": "many"}})),
        ("MiddlewaresRemove", json!({"MiddlewaresRemove": ["a"]})),
    ] {
        assert_rejected(&team.call(ROOT, "POST", INGRESS, &request).await, 400, &[&format!("{field}: ")]);
    }
    assert_ok(&team.call(ROOT, "POST", INGRESS, &json!({"Enabled": true, "DryRun": true})).await);
    assert_eq!(team.fake.now().ingress().settings, None);
}

#[tokio::test]
async fn users_see_no_credentials_and_deployers_only_their_own_hosts() {
    let team = Team::new().await;
    let users = json!({"login.basicauth.users": "ann:$apr1$H6uskkkW$IgXLP6ewTrSuBkTrqE8wj/"});
    assert_ok(&team.call(ROOT, "POST", INGRESS, &json!({"Enabled": true, "MiddlewaresAdd": users})).await);
    team.grant(&["host:shop.example.com"]).await;
    for stack in ["shop", "blog"] {
        let labels = [
            label("shoal.route", &format!("{stack}.example.com:80")),
            label("shoal.route.middlewares", "login"),
        ];
        team.create(ROOT, "services", &service_with(stack, "web", labels)).await;
        assert_ok(&team.call(ROOT, "POST", CERTIFICATES, &pem_for(&format!("{stack}.example.com"))).await);
    }
    for path in [INGRESS, "/shoal/v1/routes", CERTIFICATES, "/shoal/v1/audit", "/shoal/v1/overview"] {
        let [all, own] = [team.get(ROOT, path).await, team.get(&team.deployer, path).await]
            .map(|it| it.json().to_string());
        assert!(!all.contains("apr1") && !all.contains("PRIVATE") && !own.contains("blog"), "{all} {own}");
    }
    for path in ["/shoal/v1/routes", CERTIFICATES] {
        assert_rejected(&team.get(&team.deployer, path).await, 200, &["shop.example.com"]);
    }
}

#[tokio::test]
async fn certificate_in_use_is_neither_removed_nor_replaced_by_a_shorter_one() {
    let (team, pem) = (Team::new().await, pem_for("blog.example.com"));
    assert_ok(&team.call(ROOT, "POST", INGRESS, &json!({"Enabled": true})).await);
    team.create(
        ROOT,
        "services",
        &service_with("blog", "web", [label("shoal.route", "blog.example.com:80")]),
    )
    .await;
    assert_eq!(team.call(ROOT, "POST", CERTIFICATES, &pem).await.json()[0]["Status"], "valid");
    assert_eq!(team.call(ROOT, "POST", CERTIFICATES, &pem).await.json(), json!([]));
    let path = format!("{CERTIFICATES}/blog.example.com");
    assert_rejected(&team.remove(ROOT, &path).await, 409, &["a route uses it"]);
    assert_ok(&team.remove(ROOT, "/services/blog_web").await);
    assert_ok(&team.remove(ROOT, &path).await);
}

#[tokio::test]
async fn route_is_not_ready_with_missing_pages_or_an_unused_outside_server() {
    let team = Team::new().await;
    let labels = [
        label("shoal.route", "blog.example.com:80/http"),
        label("shoal.route.servers", "http://192.0.2.7"),
        label("shoal.route.middlewares", "m"),
    ];
    team.create(ROOT, "services", &service_with("blog", "web", labels)).await;

    for (server, status) in
        [("pages", "degraded"), ("http://pages", "degraded"), ("http://a.test", "unknown")]
    {
        let options = json!({"m.errors.status": "503", "m.errors.service": server});
        let request = json!({"Enabled": true, "MiddlewaresAdd": options});
        let reply = team.call(ROOT, "POST", INGRESS, &request).await.json();
        assert_eq!(reply["Routes"][0]["Status"], status, "{reply}");
        assert_eq!(reply["Warnings"].to_string().contains("no error pages"), status == "degraded");
    }
}

#[tokio::test]
async fn replaced_default_middleware_causes_a_warning() {
    let team = Team::new().await;
    let options = json!({"office.ipallowlist.sourcerange": "192.0.2.0/24", "zip.compress": "true"});

    for (name, is_dropped) in [("office", false), ("office", false), ("zip", true)] {
        let request = json!({"MiddlewaresAdd": options, "DefaultMiddlewares": [name]});
        let reply = team.call(ROOT, "POST", INGRESS, &request).await.json();
        assert_eq!(reply["Warnings"].to_string().contains("office no longer"), is_dropped, "{reply}");
    }
}

#[tokio::test]
async fn middleware_and_users_file_are_kept_while_a_route_needs_them() {
    let team = Team::new().await;
    let users = json!({"Name": "users", "Data": "YW5uOiRhcHIxJEg2dXNra2tXJElnWExQNmV3VHJTdUJrVHJxRTh3ai8="});
    team.create(ROOT, "secrets", &users).await;
    let request = json!({"Enabled": true, "MiddlewaresAdd": {"m.basicauth.usersfile": "users"}});
    assert_ok(&team.call(ROOT, "POST", INGRESS, &request).await);
    let labels = [label("shoal.route", "blog.example.com:80"), label("shoal.route.middlewares", "m")];
    team.create(ROOT, "services", &service_with("blog", "web", labels)).await;

    let unhashed = json!({"Name": "users.2", "Data": "YW5uOnB3", "Labels": {"shoal.rotated-by": "update"}});
    assert_rejected(&team.call(ROOT, "POST", "/secrets/create", &unhashed).await, 409, &["blog_web"]);

    let removal = json!({"MiddlewaresRemove": ["m"]});
    assert_rejected(&team.remove(ROOT, "/secrets/users").await, 409, &["blog_web"]);
    assert_rejected(&team.call(ROOT, "POST", INGRESS, &removal).await, 409, &["blog_web"]);

    assert_ok(&team.remove(ROOT, "/services/blog_web").await);
    assert_ok(&team.remove(ROOT, "/secrets/users").await);
    assert_ok(&team.call(ROOT, "POST", INGRESS, &removal).await);
}

#[tokio::test]
async fn proxy_loses_its_ports_only_together_with_the_start_of_the_ingress() {
    let team = Team::new().await;
    team.create(ROOT, "services", &service_with("edge", "proxy", [port(80)])).await;
    let version = team.fake.now().service_named("edge_proxy").unwrap().meta.spec_version;

    for (version, new_port, is_dry_run, is_switched) in [
        (version + 1, 81, false, false),
        (version, 443, false, false),
        (version, 81, true, false),
        (version, 81, false, true),
    ] {
        let spec = service_with("edge", "proxy", [port(new_port)]);
        let proxy = json!({"Service": "edge_proxy", "Version": version, "Spec": spec});
        let request = json!({"Enabled": true, "DryRun": is_dry_run, "ReplacedProxy": proxy});
        let reply = team.call(ROOT, "POST", INGRESS, &request).await;
        assert_eq!(reply.json()["Warnings"] == json!([]), is_dry_run || is_switched, "{request}");

        let state = team.fake.now();
        let published = state.service_named("edge_proxy").unwrap().spec.endpoint.ports[0].published_port;
        assert_eq!(published != 80, is_switched, "{request}");
        assert_eq!(state.ingress().enabled().is_some(), is_switched, "{request}");
    }
}

#[tokio::test]
async fn tenant_filter_selects_services_by_their_owner() {
    let team = Team::new().await;
    for stack in ["shop", "edge"] {
        team.create(ROOT, "services", &service(stack, "proxy")).await;
    }

    for (tenant, listed, omitted) in [("shop", "shop_proxy", "edge_proxy"), ("", "edge_proxy", "shop_proxy")]
    {
        let path = format!("/services?filters=%7B%22tenant%22:%5B%22{tenant}%22%5D%7D");
        let list = team.get(ROOT, &path).await.json().to_string();
        assert!(list.contains(listed) && !list.contains(omitted), "{list}");
    }
}
