//! Tests for `/shoal/v1/nodes/{name}/maintenance`.

use serde_json::json;
use shoal_model::{ClusterContainer, ContainerHealth, ContainerId, ContainerState};
use shoal_state::store::ContainerChange;

use super::failures::{OTHER, cluster, update};

const FIRST: &str = "/shoal/v1/nodes/host1/maintenance";
const SECOND: &str = "/shoal/v1/nodes/host2/maintenance";
const MINUTE: &str = r#"{"Seconds": 60}"#;

#[tokio::test]
async fn window_excludes_other_nodes_until_it_ends() {
    let (fake, server) = cluster().await;
    let window = || fake.now().node(OTHER).unwrap().maintenance.unwrap();
    assert_eq!(server.call("POST", SECOND, MINUTE).await.status, 200);
    let first = window();

    assert_eq!(server.call("POST", SECOND, r#"{"Seconds": 600}"#).await.status, 200);
    assert_eq!(update(&server, "/nodes/host2", |spec| spec["Labels"] = json!({"a": "b"})).await.status, 200);
    assert!(window().started_at == first.started_at && window().until > first.until);
    assert_eq!(server.call("POST", FIRST, MINUTE).await.status, 409);

    for _ in 0..2 {
        assert_eq!(server.call("DELETE", SECOND, "").await.status, 200);
    }
    assert_eq!(server.call("POST", FIRST, MINUTE).await.status, 200);
}

#[tokio::test]
async fn invalid_window_changes_nothing() {
    let (fake, server) = cluster().await;

    for body in ["{}", r#"{"Seconds": 0}"#, r#"{"Seconds": 86401}"#] {
        assert_eq!(server.call("POST", FIRST, body).await.status, 400, "{body}");
    }
    assert_eq!(server.call("POST", "/shoal/v1/nodes/other/maintenance", MINUTE).await.status, 404);
    assert!(!fake.now().nodes().any(|node| node.in_maintenance()));
}

#[tokio::test]
async fn preview_lists_the_cluster_containers_of_the_node() {
    let (fake, server) = cluster().await;
    let container = ClusterContainer {
        id: ContainerId::from_u128(1),
        name: "search".into(),
        ..ClusterContainer::default()
    };
    let changes = [
        ContainerChange::Create(Box::new(container.clone())),
        ContainerChange::Assign(OTHER),
        ContainerChange::Created("a".repeat(64)),
        ContainerChange::Report(ContainerState::Running, ContainerHealth::None),
    ];
    fake.apply(changes.map(|change| change.to(&container)).into());

    assert_eq!(server.call("GET", SECOND, "").await.json()["Staying"][0]["Interrupts"], true);
    assert_eq!(server.call("GET", FIRST, "").await.json()["Staying"], json!([]));
}
