//! Tests for the dashboard's routes behind the API server's access checks.

use prometheus_client::encoding::text::encode;
use prometheus_client::registry::Registry;
use shoal_api::ApiListener;

use super::fake::Fake;
use super::harness::Server;
use super::{options, start};

#[tokio::test]
async fn dashboard_listener_serves_pages_but_not_api() {
    let server = Server::listening(&Fake::manager(), None, options(), ApiListener::dashboard_only).await;
    for path in ["/ui", "/ui/", "/ui/map", "/v1.41/%75i/m%61p", "/ui/dashboard.css", "/ui/icon.svg"] {
        assert_eq!(server.call("GET", path, "").await.status, 200, "{path}");
    }
    for (path, status) in
        [("/ui/../info", 404), ("/ui/%2e%2e/swarm", 404), ("/ui//", 404), ("/ui%2Fmap", 403)]
    {
        assert_eq!(server.call("GET", path, "").await.status, status, "{path}");
    }
}

#[tokio::test]
async fn read_only_socket_rejects_dashboard() {
    let server = Server::listening(&Fake::manager(), None, options(), ApiListener::read_only).await;
    for path in ["/ui", "/ui/", "/v1.41/%75i/map", "/ui/dashboard.js", "/ui/live"] {
        assert_eq!(server.call("GET", path, "").await.status, 403, "{path}");
    }
}

#[tokio::test]
async fn cross_site_links_work_but_forms_are_rejected_for_any_path_encoding() {
    let server = start(&Fake::manager(), None).await;
    let foreign = "Sec-Fetch-Site: cross-site\r\n";
    assert_eq!(server.request_with("GET", "/ui/", foreign, "").await.status, 200);
    for path in ["/ui", "/ui/nodes/host1", "/v1.41/%75i/n%6Fdes/host1", "/ui/sh%65ll"] {
        assert_eq!(server.request_with("POST", path, foreign, "do=drain").await.status, 403, "{path}");
    }
    assert_eq!(server.request_with("GET", "/ui/sh%65ll", foreign, "").await.status, 403);
    assert_eq!(server.request_with("GET", "/images/json", foreign, "").await.status, 403);
}

#[tokio::test]
async fn unknown_methods_and_paths_return_html_404_and_are_counted() {
    let (options, mut registry) = (options(), Registry::default());
    registry.register_collector(Box::new(options.rejections.clone()));
    let server = Server::with(&Fake::manager(), None, options).await;
    for (method, path) in [("HEAD", "/ui/live"), ("PUT", "/ui/"), ("POST", "/ui/charts"), ("GET", "/ui/none")]
    {
        let reply = server.call(method, path, "").await;
        assert_eq!((reply.status, reply.header("allow")), (404, None), "{method} {path}");
        assert_eq!(reply.header("content-type").unwrap(), "text/html; charset=utf-8");
    }
    let mut metrics = String::new();
    encode(&mut metrics, &registry).unwrap();
    assert!(metrics.contains("{kind=\"not_found\"} 4\n"), "{metrics}");
}
