//! Tests that a deployer can manage its stack, and cannot reach anything else.

mod catalog_names;
mod names;
mod plans;
mod ports;
mod raw_sockets;
mod revisions;
mod scope;
mod volumes;

use serde_json::{Value, json};

use crate::tests::access::{service, with};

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

fn file(kind: &str, id: &str, name: &str) -> Value {
    let file = json!({"Name": "f", "UID": "0", "GID": "0", "Mode": 256});
    container(
        json!({format!("{kind}s"): [{format!("{kind}ID"): id, format!("{kind}Name"): name, "File": file}]}),
    )
}

fn ok(body: &Value) -> String {
    format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.to_string().len())
}

pub(super) fn host_port(number: u16) -> Value {
    json!({"EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": number, "PublishMode": "host"}]}})
}

/// Returns a deployer's service with this hostname in `network`.
pub(super) fn spy(network: &str, hostname: &str) -> Value {
    let settings = json!({"Networks": [{"Target": network}], "ContainerSpec": {"Hostname": hostname}});
    with(service("shop", "spy"), task(settings))
}
