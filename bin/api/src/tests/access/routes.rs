//! Checks every route of the router against every role. The lists are not derived from the
//! declarations of the operations, so a wrong access rule must be written twice to pass.

use std::time::Duration;

use serde_json::{Value, json};

use super::{Team, Token, assert_denied};
use crate::access::rules::{Rule, is_change, needs_quorum, rule};
use crate::route::all_routes;
use crate::tests::fake::Fake;
use crate::tests::harness::Server;
use crate::{ApiListener, ServeOptions};

/// The routes that a viewer may use. All others must be denied.
const VIEWER: &str = "HEAD /_ping, GET /_ping, GET /version, GET /info, GET /events, GET /swarm, \
    GET /nodes, GET /nodes/{id}, GET /tasks, GET /tasks/{id}, GET /tasks/{id}/logs, \
    GET /services, GET /services/{id}, GET /services/create, GET /services/{id}/logs, \
    GET /networks, GET /networks/{id}, GET /networks/create, GET /networks/prune, \
    GET /secrets, GET /secrets/{id}, GET /secrets/create, GET /configs, GET /configs/{id}, GET /configs/create, \
    GET /shoal/v1/audit, GET /shoal/v1/containers, GET /shoal/v1/engines, GET /shoal/v1/explain, \
    GET /shoal/v1/history, GET /shoal/v1/names, GET /shoal/v1/overview, GET /shoal/v1/ports, \
    GET /shoal/v1/remote, GET /shoal/v1/schedules, GET /shoal/v1/volume-moves, GET /shoal/v1/volumes, \
    GET /shoal/v1/volumes/{name}, GET /shoal/v1/whoami, GET /shoal/v1/previews, GET /shoal/v1/tenants, \
    GET /shoal/v1/tenants/{name}, GET /shoal/v1/ingress, GET /shoal/v1/routes, GET /shoal/v1/certificates, \
    GET /shoal/v1/sources, GET /shoal/v1/sources/{name}, \
    GET /shoal/v1/connections, GET /shoal/v1/stacks/{name}/paths, \
    GET /shoal/v1/logs, GET /shoal/v1/stacks, GET /shoal/v1/stacks/{name}/releases, \
    GET /shoal/v1/removed-stacks, GET /shoal/v1/stacks/{name}, GET /shoal/v1/stacks/{name}/rollback, \
    GET /shoal/v1/stacks/{name}/releases/{number}";
/// The routes of a viewer that cannot be limited to one tenant.
const UNFILTERED: &str = "GET /shoal/v1/engines";
/// The additional routes of a deployer. The state machine checks the object's owner.
const DEPLOYER: &str = "POST /shoal/v1/plan, POST /shoal/v1/apply, \
    POST /shoal/v1/stacks/{name}/releases, DELETE /shoal/v1/stacks/{name}/releases, \
    DELETE /shoal/v1/stacks/{name}/previews/{preview}, \
    POST /shoal/v1/stacks/{name}/rollback, POST /shoal/v1/stacks/{name}/cancel, \
    POST /shoal/v1/stacks/{name}/uploads, POST /shoal/v1/stacks/{name}/uploads/check, \
    POST /shoal/v1/builds/check, \
    GET /shoal/v1/stacks/{name}/releases/{number}/source, GET /shoal/v1/stacks/{name}/releases/{number}/input, \
    GET /shoal/v1/stacks/{name}/variables, PUT /shoal/v1/stacks/{name}/variables, \
    DELETE /shoal/v1/stacks/{name}, GET /shoal/v1/volume-backups, POST /shoal/v1/volumes/{name}/backup, \
    POST /shoal/v1/sources/{name}/resume, POST /shoal/v1/sources/{name}/report, \
    POST /services/create, POST /services/{id}/update, DELETE /services/{id}, DELETE /services/create, \
    POST /shoal/v1/services/{name}/runs, POST /shoal/v1/runs/{name}/wait, \
    POST /secrets/create, POST /secrets/{id}/update, DELETE /secrets/{id}, DELETE /secrets/create, \
    POST /shoal/v1/tasks/{name}/forward, PUT /shoal/v1/stacks/{name}/volumes/{volume}, \
    POST /configs/create, POST /configs/{id}/update, DELETE /configs/{id}, DELETE /configs/create, \
    POST /networks/create, DELETE /networks/{id}, DELETE /networks/create, DELETE /networks/prune";
/// The operations whose responses are confidential, so that each request is audited.
const CONFIDENTIAL: &str = "GET /shoal/v1/backups/{name}, GET /shoal/v1/volumes/{name}/archive";
/// The operations other than `GET` that change nothing.
const UNAUDITED: &str = "POST /shoal/v1/plan, POST /shoal/v1/explain/container, \
    POST /shoal/v1/sources/{name}/report, POST /shoal/v1/builds/check, \
    POST /shoal/v1/runs/{name}/wait, POST /shoal/v1/stacks/{name}/uploads/check";
/// The operations other than `GET` whose users are not confirmed by a quorum beforehand.
const UNCONFIRMED: &str = "POST /shoal/v1/plan, POST /shoal/v1/apply";
/// Requests that the router's fallback would pass to an engine.
const ENGINE: &str = "POST /build, POST /commit, POST /auth, POST /session, POST /grpc, GET /system/df, \
    GET /plugins, POST /plugins/pull, GET /images/json, GET /images/get, POST /images/load, \
    POST /images/create, DELETE /images/app, GET /distribution/../json, POST /volumes/create, \
    POST /volumes/prune, DELETE /volumes/data, POST /containers/prune, DELETE /containers/c, \
    POST /containers/c/start, POST /containers/c/kill, POST /containers/c/update, POST /containers/c/attach, \
    GET /containers/c/attach/ws, GET /containers/c/archive, PUT /containers/c/archive, GET /containers/c/export, \
    GET /containers/c/top, GET /containers/c/changes, POST /exec/e/start, GET /exec/e/json, \
    GET /v1.41.0/info, GET /v1.41/v1.41/info, GET //info, GET /volumes/..%2Fcontainers%2Fc%2Fexport, \
    GET /containers/c%2Fexport%3F/json, GET /containers/../json, GET /shoal/v1/unknown, GET /shoal/v2/whoami";

fn routes() -> Vec<String> {
    all_routes().list()
}

fn example(route: &str) -> (&str, String) {
    let (method, pattern) = route.split_once(' ').unwrap();
    (
        method,
        pattern
            .replace("{id}", "x")
            .replace("{name}", "x")
            .replace("{number}", "1")
            .replace("{volume}", "x")
            .replace("{preview}", "x"),
    )
}

fn lists(list: &str, route: &str) -> bool {
    list.split(", ").any(|listed| listed == route)
}

/// Returns whether the route's rule has rejected the request. Handlers give other reasons.
async fn is_denied(server: &Server, token: &Token, route: &str) -> bool {
    let (method, path) = example(route);
    let body = if matches!(method, "GET" | "HEAD") { Value::Null } else { json!({}) };
    let reply = super::call(server, token, method, &format!("{path}?until=1"), &body).await;
    assert_ne!(reply.status, 401, "{route}");
    reply.status == 403 && (method == "HEAD" || reply.message().starts_with(&format!("{method} /")))
}

#[test]
fn every_route_has_a_rule() {
    let routes = routes();
    for route in &routes {
        let (method, path) = example(route);
        let segments: Vec<_> = path.split('/').skip(1).collect();
        assert!(rule(method, &segments).is_some(), "{route} has no rule in access/rules.rs");
    }
    for listed in VIEWER.split(", ").chain(DEPLOYER.split(", ")) {
        assert!(routes.iter().any(|route| route == listed), "{listed} is not a route");
    }
}

#[test]
fn operations_are_audited_and_confirmed_unless_listed() {
    for route in routes().iter().filter(|route| route.contains(" /shoal/")) {
        let (method, path) = example(route);
        let segments: Vec<_> = path.split('/').skip(1).collect();
        let is_write = method != "GET";
        let is_confidential = lists(CONFIDENTIAL, route);

        assert_eq!(rule(method, &segments) == Some(Rule::Confidential), is_confidential, "{route}");
        assert_eq!(is_change(method, &segments), is_write && !lists(UNAUDITED, route), "{route}");

        let is_confirmed = is_confidential || is_write && !lists(UNCONFIRMED, route);
        assert_eq!(needs_quorum(method, &segments), is_confirmed, "{route}");
    }
}

#[tokio::test]
async fn every_route_admits_exactly_its_roles_on_both_endpoints() {
    let team = Team::new().await;
    let options = ServeOptions { grace: Duration::ZERO, ..ServeOptions::default() };
    let cluster = Server::listening(&team.fake, None, options, ApiListener::cluster).await;
    for server in [&team.server, &cluster] {
        // The mock engine never responds.
        team.fake.set_engine(crate::tests::fake::OWN, "/nonexistent".as_ref());
        for route in routes() {
            let (views, deploys) = (lists(VIEWER, &route), lists(DEPLOYER, &route));
            assert_eq!(is_denied(server, &team.viewer, &route).await, !views, "viewer: {route}");
            assert_eq!(
                is_denied(server, &team.deployer, &route).await,
                !views && !deploys || lists(UNFILTERED, &route),
                "deployer: {route}"
            );
            let (method, path) = example(&route);
            let unknown = super::call(server, &"shoal_0".to_owned(), method, &path, &Value::Null).await;
            assert_eq!(unknown.status, 401, "{route}");
        }
        for token in [&team.viewer, &team.deployer] {
            assert_eq!(super::call(server, token, "GET", "/images/app/json", &Value::Null).await.status, 404);
        }
        assert_denied(
            &super::call(server, &team.viewer, "POST", "/containers/c/exec", &json!({})).await,
            &[],
        );
        for request in ENGINE.split(", ") {
            for token in [&team.viewer, &team.deployer] {
                let (method, path) = example(request);
                assert_denied(&super::call(server, token, method, &path, &json!({})).await, &[]);
            }
        }
    }
}

#[tokio::test]
async fn administrator_may_use_every_route() {
    let team = Team::new().await;
    team.fake.set_engine(crate::tests::fake::OWN, "/nonexistent".as_ref());
    // Leaving ends the cluster, so it comes last.
    let (leave, others): (Vec<_>, Vec<_>) = routes().into_iter().partition(|it| it == "POST /swarm/leave");
    for route in others.iter().chain(&leave) {
        assert!(!is_denied(&team.server, &team.administrator, route).await, "{route}");
    }
}

#[tokio::test]
async fn token_grants_nothing_on_a_read_only_socket() {
    let team = Team::new().await;
    let socket = Server::listening(&team.fake, None, ServeOptions::default(), ApiListener::read_only).await;
    let reply = super::call(&socket, &team.administrator, "GET", "/swarm", &Value::Null).await;
    assert_eq!(reply.status, 403);
}

#[tokio::test]
async fn foreign_bearer_token_does_not_affect_a_local_client() {
    let server = Server::start(&Fake::manager(), None).await;
    assert_eq!(
        super::call(&server, &"portainer-jwt".to_owned(), "GET", "/swarm", &Value::Null).await.status,
        200
    );
}
