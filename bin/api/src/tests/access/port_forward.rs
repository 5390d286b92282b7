//! Tests of connections that are forwarded to tasks.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

use super::{ROOT, Team, assert_denied, service};
use crate::tests::harness::Reply;
use crate::tests::proxying::read_until;

/// Forwards a connection as the deployer, and returns the ends of the client and the task.
async fn connect(team: &mut Team) -> (UnixStream, UnixStream) {
    team.create(ROOT, "services", &service("shop", "db")).await;
    let request = format!(
        "POST /shoal/v1/tasks/shop_db.1/forward?port=5432 HTTP/1.1\r\nHost: shoal\r\n\
         Authorization: Bearer {}\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\n",
        team.deployer
    );

    let mut client = team.server.connect().await;
    client.write_all(request.as_bytes()).await.unwrap();
    let head = read_until(&mut client, "\r\n\r\n").await;
    assert!(head.starts_with("HTTP/1.1 101"), "{head}");

    let mut task = team.engine.next().await;
    let request = read_until(&mut task, "\n").await;
    assert!(request.contains("port: 5432, allows_host_network: false"), "{request}");
    (client, task)
}

async fn read_all(stream: &mut UnixStream) -> String {
    let mut text = String::new();
    tokio::time::timeout(Duration::from_secs(30), stream.read_to_string(&mut text)).await.unwrap().unwrap();
    text
}

async fn request(team: &Team, task: &str, port: &str) -> Reply {
    team.call(&team.deployer, "POST", &format!("/shoal/v1/tasks/{task}/forward?port={port}"), &Value::Null)
        .await
}

#[tokio::test]
async fn connection_is_audited_and_survives_a_half_close() {
    let mut team = Team::new().await;
    let (mut client, mut task) = connect(&mut team).await;

    client.write_all(b"query").await.unwrap();
    client.shutdown().await.unwrap();
    assert_eq!(read_all(&mut task).await, "query");

    task.write_all(b"rows").await.unwrap();
    drop(task);
    assert_eq!(read_all(&mut client).await, "rows");

    let records = team.get(ROOT, "/shoal/v1/audit?user=dan&kind=exec").await.json();
    assert_eq!(records[0]["Description"], "forwarded a connection to port 5432 of shop_db.1");
}

#[tokio::test]
async fn revocation_closes_both_ends() {
    let mut team = Team::new().await;
    let (mut client, mut task) = connect(&mut team).await;

    team.call(ROOT, "DELETE", "/shoal/v1/users/dan", &Value::Null).await;

    assert_eq!([read_all(&mut client).await, read_all(&mut task).await], ["", ""]);
}

#[tokio::test]
async fn deployer_reaches_neither_foreign_nor_unconfined_tasks() {
    let team = Team::new().await;
    team.create(ROOT, "services", &service("blog", "db")).await;
    assert_eq!(request(&team, "blog_db.1", "80").await.status, 404);

    // The task was started before its stack had a tenant.
    team.call(ROOT, "POST", "/shoal/v1/tenants/shop/update", &json!({"StacksAdd": ["blog"]})).await;
    assert_denied(
        &request(&team, "blog_db.1", "80").await,
        &["not isolated", "`shoal service update --force blog_db`"],
    );
}

#[tokio::test]
async fn request_needs_a_port_and_an_upgrade() {
    let team = Team::new().await;
    team.create(ROOT, "services", &service("shop", "db")).await;

    for port in ["", "0", "65536", "10.0.0.1:80"] {
        assert!(request(&team, "shop_db.1", port).await.message().starts_with("invalid port"), "{port}");
    }
    assert!(request(&team, "shop_db.1", "80").await.message().contains("Upgrade"));
}
