//! Tests that clients cannot fill the memory with responses that they do not read.

use std::time::Duration;

use serde_json::json;
use shoal_model::{Node, NodeId, NodeSpec};
use shoal_state::store::Write;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

use super::{ROOT, Team, Token, content, network, service, with};
use crate::tests::allocator::peak_bytes;

/// Sends a request and reads only the response's status.
async fn stall(team: &Team, token: &Token, path: &str) -> (UnixStream, u16) {
    let mut stream = team.server.connect().await;
    let request = format!("GET {path} HTTP/1.1\r\nHost: docker\r\nAuthorization: Bearer {token}\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut start = [0; 12];
    stream.read_exact(&mut start).await.unwrap();
    (stream, String::from_utf8_lossy(&start[9..]).parse().unwrap())
}

#[test]
fn unread_list_holds_a_fraction_of_its_size() {
    const OBJECTS: usize = 100;
    const LABEL_BYTES: usize = 60_000;
    const CLIENTS: usize = 4;
    // The server runs on this thread, whose allocations are counted.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let team = runtime.block_on(async {
        let (team, filler) = (Team::new().await, "x".repeat(LABEL_BYTES));
        for number in 0..OBJECTS {
            let (name, labels) = (number.to_string(), json!({"Labels": {"filler": filler}}));
            for (kind, spec) in [
                ("services", service("blog", &name)),
                ("configs", content("blog", &name)),
                ("secrets", content("blog", &name)),
                ("networks", network("blog", &name)),
            ] {
                team.create(ROOT, kind, &with(spec, labels.clone())).await;
            }
            let spec =
                NodeSpec { labels: [("filler".to_owned(), filler.clone())].into(), ..NodeSpec::default() };
            let node = Node { id: NodeId::from_u128(100 + number as u128), spec, ..Node::default() };
            team.fake.apply(vec![Write::NodeCreate(Box::new(node))]);
        }
        team
    });
    for path in ["/services", "/tasks", "/configs", "/secrets", "/networks", "/nodes"] {
        let whole = runtime.block_on(team.get(&team.viewer, path));
        assert!(whole.body.len() > OBJECTS * LABEL_BYTES, "{path}");
        assert!(whole.json().as_array().unwrap().len() >= OBJECTS, "{path}");
        let peak = peak_bytes(|| {
            runtime.block_on(async {
                let mut stalled = Vec::new();
                for token in [ROOT, &team.viewer].into_iter().cycle().take(CLIENTS) {
                    let (stream, status) = stall(&team, token, path).await;
                    assert_eq!(status, 200, "{path}");
                    stalled.push(stream);
                }
                // Let the server fill its buffers.
                tokio::time::sleep(Duration::from_millis(200)).await;
            });
        });
        assert!(peak.cast_unsigned() / CLIENTS < whole.body.len() / 4, "{path}: {peak} bytes");
    }
}

#[tokio::test]
async fn unread_large_responses_are_limited_per_client() {
    let team = Team::new().await;
    let large = with(content("blog", "large"), json!({"Data": "A".repeat(660_000)}));
    let path = format!("/configs/{}", team.create(ROOT, "configs", &large).await);
    let mut stalled = Vec::new();
    while let (stream, 200) = stall(&team, ROOT, &path).await {
        stalled.push(stream);
        assert!(stalled.len() < 110, "no response was rejected");
    }
    assert_eq!(team.get(ROOT, &path).await.status, 429);
    assert_eq!(team.get(ROOT, "/nodes").await.status, 200);
    assert_eq!(team.get(&team.administrator, &path).await.status, 200);

    drop(stalled);
    let released = async {
        while team.get(ROOT, &path).await.status != 200 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(10), released).await.unwrap();
}
