//! Tests of users, roles and the audit log.

mod credentials;
mod fairness;
mod non_interference;
mod port_forward;
mod routes;
mod tenants;
mod unread;
mod viewer;
mod volume_import;

use std::sync::Arc;

use serde_json::{Value, json};
use shoal_model::labels::STACK_LABEL;

use super::fake::{Fake, OWN};
use super::harness::{Reply, Server};
use super::proxying::MockEngine;

/// A cluster with one user of each role. The deployer's tenant `shop` has the stack `shop` and a
/// grant for the network `proxy`.
struct Team {
    fake: Arc<Fake>,
    server: Server,
    /// The engine behind requests that address this node by its ID.
    engine: MockEngine,
    viewer: Token,
    deployer: Token,
    administrator: Token,
}

/// A user's token, or an empty string for the local administrator.
type Token = String;
const ROOT: &Token = &String::new();

impl Team {
    async fn new() -> Self {
        let (fake, engine) = (Fake::manager(), MockEngine::start());
        fake.set_engine(OWN, &engine.socket());
        let server = Server::start(&fake, None).await;
        assert_eq!(server.call("POST", "/shoal/v1/remote", "{}").await.status, 200);
        let token = async |user| add_user(&server, user).await["Token"].as_str().unwrap().to_owned();
        let viewer = token(json!({"Name": "vera", "Role": "viewer"})).await;
        let deployer = json!({"Name": "dan", "Role": "deployer", "Stacks": ["shop"], "Networks": ["proxy"]});
        let deployer = token(deployer).await;
        let administrator = token(json!({"Name": "ada", "Role": "administrator"})).await;
        Self { fake, server, engine, viewer, deployer, administrator }
    }

    async fn call(&self, token: &Token, method: &str, path: &str, body: &Value) -> Reply {
        call(&self.server, token, method, path, body).await
    }

    async fn get(&self, token: &Token, path: &str) -> Reply {
        self.call(token, "GET", path, &Value::Null).await
    }

    /// Creates an object and returns its ID.
    async fn create(&self, token: &Token, kind: &str, spec: &Value) -> String {
        let reply = self.call(token, "POST", &format!("/{kind}/create"), spec).await;
        assert_eq!(reply.status, 201, "{}", reply.message());
        let created = reply.json();
        created["ID"].as_str().or_else(|| created["Id"].as_str()).unwrap().to_owned()
    }

    /// Changes the spec of the object at `path`, as the local administrator sees it.
    async fn update(&self, token: &Token, path: &str, query: &str, change: impl FnOnce(&mut Value)) -> Reply {
        let mut object = self.get(ROOT, path).await.json();
        change(&mut object["Spec"]);
        let url = format!("{path}/update?version={}{query}", object["Version"]["Index"]);
        self.call(token, "POST", &url, &object["Spec"]).await
    }
}

async fn call(server: &Server, token: &Token, method: &str, path: &str, body: &Value) -> Reply {
    let header = if token.is_empty() { String::new() } else { format!("Authorization: Bearer {token}\r\n") };
    let body = if body.is_null() { String::new() } else { body.to_string() };
    server.request_with(method, path, &header, &body).await
}

async fn add_user(server: &Server, user: Value) -> Value {
    let reply = server.call("POST", "/shoal/v1/users", &user.to_string()).await;
    assert_eq!(reply.status, 200, "{}", reply.message());
    reply.json()
}

fn service(stack: &str, name: &str) -> Value {
    json!({
        "Name": format!("{stack}_{name}"),
        "Labels": {STACK_LABEL: stack},
        "TaskTemplate": {"ContainerSpec": {"Image": "app:1"}, "Networks": [{"Target": "none"}]},
    })
}

fn network(stack: &str, name: &str) -> Value {
    json!({"Name": format!("{stack}_{name}"), "Labels": {STACK_LABEL: stack}, "Driver": "overlay"})
}

/// Returns the spec of a secret or config whose data is `hunter2`.
fn content(stack: &str, name: &str) -> Value {
    json!({"Name": format!("{stack}_{name}"), "Labels": {STACK_LABEL: stack}, "Data": "aHVudGVyMg=="})
}

/// Returns `base` with the fields of `patch` added recursively.
fn with(mut base: Value, patch: Value) -> Value {
    match (&mut base, patch) {
        (Value::Object(fields), Value::Object(changes)) => {
            for (name, value) in changes {
                let merged = with(fields.remove(&name).unwrap_or_default(), value);
                fields.insert(name, merged);
            }
            base
        }
        (_, patch) => patch,
    }
}

#[track_caller]
fn assert_denied(reply: &Reply, parts: &[&str]) {
    let message = String::from_utf8_lossy(&reply.body);
    assert_eq!(reply.status, 403, "expected {parts:?}: {message}");
    let is_explained = parts.iter().chain(&["missing permission"]).all(|part| message.contains(part));
    assert!(is_explained, "expected {parts:?}: {message}");
}
