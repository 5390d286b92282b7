//! Tests that a tenant can manage its stacks, and can neither change nor see anything else.

mod adoption;
mod ingress;
mod names;
mod plans;
mod previews;
mod profile;
mod quotas;
mod races;
mod releases;
mod runs;
mod several;
mod sources;
mod uploads;
mod view;

use serde_json::{Value, json};
use shoal_state::store::Write;

use super::{ROOT, Team, Token, add_user, service, with};
use crate::tests::harness::Reply;

const TENANTS: &str = "/shoal/v1/tenants";

impl Team {
    async fn try_create(&self, token: &Token, kind: &str, spec: &Value) -> Reply {
        self.call(token, "POST", &format!("/{kind}/create"), spec).await
    }

    /// Adds `fields` to the spec of the object at `path`.
    async fn patch(&self, token: &Token, path: &str, fields: Value) -> Reply {
        self.update(token, path, "", |spec| *spec = with(spec.take(), fields)).await
    }

    async fn remove(&self, token: &Token, path: &str) -> Reply {
        self.call(token, "DELETE", path, &Value::Null).await
    }

    async fn change_tenant(&self, name: &str, request: Value) -> Reply {
        self.call(ROOT, "POST", &format!("{TENANTS}/{name}/update"), &request).await
    }

    /// Adds grants to the tenant `shop`.
    async fn grant(&self, grants: &[&str]) {
        assert_ok(&self.change_tenant("shop", json!({"GrantsAdd": grants})).await);
    }

    /// Sets a limit of the tenant `shop`.
    async fn limit(&self, quota: &str) {
        assert_ok(&self.change_tenant("shop", json!({"Quotas": [quota]})).await);
    }

    /// Adds a deployer, whose tenant adopts `stack`, and returns its token.
    async fn add_deployer(&self, name: &str, stack: &str) -> Token {
        let user = json!({"Name": name, "Role": "deployer", "Stacks": [stack]});
        add_user(&self.server, user).await["Token"].as_str().unwrap().to_owned()
    }

    async fn create_proxy_network(&self) -> String {
        self.create(ROOT, "networks", &json!({"Name": "proxy", "Driver": "overlay", "Attachable": true}))
            .await
    }

    fn remove_tasks(&self) {
        self.fake.apply(self.fake.now().tasks().map(|task| Write::TaskRemove(task.id)).collect());
    }
}

#[track_caller]
fn assert_ok(reply: &Reply) {
    assert!(reply.status < 300, "{}: {}", reply.status, String::from_utf8_lossy(&reply.body));
}

#[track_caller]
fn assert_rejected(reply: &Reply, status: u16, parts: &[&str]) {
    let message = String::from_utf8_lossy(&reply.body);
    let is_expected = reply.status == status && parts.iter().all(|part| message.contains(part));
    assert!(is_expected, "expected {status} with {parts:?}, got {}: {message}", reply.status);
}

/// Returns a service with all of these fields.
fn service_with<const N: usize>(stack: &str, name: &str, fields: [Value; N]) -> Value {
    fields.into_iter().fold(service(stack, name), with)
}

fn task(fields: Value) -> Value {
    json!({"TaskTemplate": fields})
}

fn container(fields: Value) -> Value {
    task(json!({"ContainerSpec": fields}))
}

fn image(name: &str) -> Value {
    container(json!({"Image": name}))
}

fn label(key: &str, value: &str) -> Value {
    json!({"Labels": {key: value}})
}

fn replicas(count: u64) -> Value {
    json!({"Mode": {"Replicated": {"Replicas": count}}})
}

fn joined(network: &str, aliases: &[&str]) -> Value {
    task(json!({"Networks": [{"Target": network, "Aliases": aliases}]}))
}

fn volume(source: &str, options: Value) -> Value {
    container(
        json!({"Mounts": [{"Type": "volume", "Source": source, "Target": "/v", "VolumeOptions": options}]}),
    )
}

fn bind_mount() -> Value {
    container(json!({"Mounts": [{"Type": "bind", "Source": "/", "Target": "/host"}]}))
}

/// Returns the reference to a `Secret` or `Config`.
fn file(kind: &str, id: &str, name: &str) -> Value {
    let file = json!({"Name": "f", "UID": "0", "GID": "0", "Mode": 256});
    container(
        json!({format!("{kind}s"): [{format!("{kind}ID"): id, format!("{kind}Name"): name, "File": file}]}),
    )
}

/// With the number 0, the cluster assigns one.
fn port(number: u16) -> Value {
    json!({"EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": number}]}})
}

fn host_port(number: u16) -> Value {
    json!({"EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": number, "PublishMode": "host"}]}})
}

/// Returns an engine's response with this body.
fn ok(body: &impl ToString) -> String {
    let body = body.to_string();
    format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len())
}
