//! Checks the declared operations and `docs/reference/openapi.json` against the server.

use std::collections::BTreeSet;

use serde_json::Value;
use shoal_api_types::v1::operations;

use super::fake::Fake;
use super::harness::Server;
use crate::route::all_routes;

#[test]
fn every_declared_operation_has_a_handler() {
    let declared = operations::all().map(|it| format!("{} {}", it.method.as_str(), it.path));
    let declared: BTreeSet<_> = declared.collect();
    let routed: BTreeSet<_> = all_routes().list().into_iter().filter(|it| it.contains(" /shoal/")).collect();

    assert_eq!(Vec::from_iter(declared.difference(&routed)), [""; 0], "add these to route/v1.rs");
    assert_eq!(Vec::from_iter(routed.difference(&declared)), [""; 0], "these are not in operations::all");
}

#[tokio::test]
async fn every_documented_operation_is_routed() {
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/openapi.json");
    let document: Value = serde_json::from_slice(&std::fs::read(file).unwrap()).unwrap();
    let server = Server::start(&Fake::manager(), None).await;
    let unrouted = server.call("GET", "/shoal/v1/none", "").await.message();
    let paths = document["paths"].as_object().unwrap();
    assert!(!paths.is_empty());
    for (path, operations) in paths {
        for (method, operation) in operations.as_object().unwrap() {
            let body = if operation.get("requestBody").is_some() { "{}" } else { "" };
            let reply = server.call(&method.to_uppercase(), &path.replace("{name}", "data"), body).await;
            assert!(reply.status == 200 || reply.message() != unrouted, "{method} {path}");
            let status = reply.status.to_string();
            assert!(operation["responses"].get(&status).is_some(), "{method} {path}: undocumented {status}");
        }
    }
}
