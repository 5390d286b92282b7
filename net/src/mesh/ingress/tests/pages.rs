//! Error pages and maintenance pages.

use super::fixture::{APP, Fixture, REQUEST, Stub, get, post, response, settle};

const CATCH_ALL: &str = "routers.page.rule=HostRegexp(`.+`)\nrouters.page.priority=1";
const ALLOWLIST: &str = "ipallowlist.sourcerange=203.0.113.9";

/// Returns an ingress on which `app` is stopped and `page` runs.
fn with_page(labels: &str) -> Fixture {
    let mut fixture = Fixture::without_task();
    fixture.deploy("page", labels);
    fixture.start_task("page", Stub::responding(|_| response(200, &[], "sorry")));
    fixture
}

#[tokio::test]
async fn error_gets_its_page_and_keeps_its_status() {
    let mut fixture = with_page("");
    fixture.start_task("app", Stub::responding(|_| response(500, &[("retry-after", "7")], "trace")));
    fixture
        .set_middleware("errors.status=404,500-599\nerrors.service=page@swarm\nerrors.query=/{status}.html");

    let reply = fixture.send(post("http://a.test/pay", "card").header("cookie", "a=b")).await;
    assert_eq!((reply.status, &*reply.header("retry-after")), (500, "7"));
    assert_eq!(reply.body, "sorry");
    let [_, page] = fixture.received_exactly();
    assert_eq!(
        (page.head.method.as_str(), &*page.target(), &*page.header("cookie")),
        ("GET", "/500.html", "")
    );

    fixture.set_middleware("errors.status=404\nerrors.service=page");
    assert_eq!(fixture.send(get("http://a.test/")).await.body, "trace");
}

#[tokio::test]
async fn stopped_service_gets_the_catch_all_page_without_private_data() {
    let fixture = with_page(CATCH_ALL);

    let reply = fixture.send(post("http://a.test/pay?token=1", "card").header("authorization", "key")).await;
    assert_eq!((reply.status, &*reply.header("cache-control")), (503, "no-store"));
    assert_eq!(reply.body, "sorry");
    let [page] = fixture.received_exactly();
    assert!(page.target() == "/pay" && page.body.is_empty() && page.header("authorization").is_empty());

    fixture.forward(get("http://a.test/page.css").header("sec-fetch-dest", "style")).await;
}

#[tokio::test]
async fn native_catch_all_serves_unknown_names_and_stopped_services() {
    let fixture = with_page("shoal.route=*:PORT");

    for (url, status) in [("https://b.c.test/", 200), ("https://a.test/", 503), ("http://a.test/", 503)] {
        let reply = fixture.send(get(url)).await;
        assert_eq!(reply.status, status, "{url}");
        assert_eq!(reply.body, "sorry", "{url}");
    }
}

#[tokio::test]
async fn default_login_admits_its_users_to_the_maintenance_page() {
    let mut fixture = with_page(CATCH_ALL);
    fixture.configure(|settings| {
        let users = "cy:{SHA}mN7MYuzjmaIu0w1JDvMzvn/ec4U=";
        settings.middlewares.insert("login.basicauth.users".into(), users.into());
        settings.default_middlewares = vec!["login".into()];
    });
    assert_eq!(fixture.reject(get("http://a.test/")).await.status, 401);

    let request = get("http://a.test/").header("authorization", "Basic Y3k6Y29ycmVjdCBob3JzZSBiYXR0ZXJ5");
    assert_eq!(fixture.send(request.header("cookie", "a=b")).await.body, "sorry");
    let [page] = fixture.received_exactly();
    assert!(page.header("authorization").is_empty() && page.header("cookie").is_empty());
}

#[tokio::test]
async fn maintenance_page_avoids_no_middleware() {
    let mut fixture = with_page(CATCH_ALL);
    let guard = format!("middlewares.guard.{ALLOWLIST}");
    let between = "routers.b.rule=Host(`a.test`)\nrouters.b.priority=11\nrouters.b.middlewares=guard";

    for labels in ["routers.page.middlewares=guard", between] {
        fixture.deploy("page", &format!("{CATCH_ALL}\n{guard}\n{labels}"));
        assert_eq!(fixture.reject(get("http://a.test/")).await.status, 503, "{labels}");
    }

    fixture.deploy("page", CATCH_ALL);
    fixture.set_middleware(ALLOWLIST);
    assert_eq!(fixture.reject(get("http://a.test/")).await.status, 403);
}

#[tokio::test]
async fn service_that_is_scaled_to_zero_wakes_despite_a_catch_all() {
    let mut fixture = with_page(CATCH_ALL);
    fixture.scale_from_zero();

    let mut client = fixture.connect(REQUEST).await;
    settle().await;
    fixture.start_task("app", Stub::ok());

    assert_eq!(client.read_status().await, 200);
    assert_eq!(fixture.received_exactly::<1>()[0].service, "app");
}

#[tokio::test]
async fn stopped_login_for_a_path_does_not_expose_that_path_of_a_catch_all() {
    let mut fixture = with_page(CATCH_ALL);

    for paths in ["PathPrefix(`/admin`)", "PathRegexp(`^/admin`)"] {
        fixture.deploy("app", &format!("routers.login.rule=Host(`a.test`) && {paths}"));
        let reply = fixture.send(get("http://a.test/admin/keys").header("sec-fetch-dest", "image")).await;

        let [page] = fixture.received_exactly();
        assert_eq!((reply.status, &*page.target()), (503, "/"), "{paths}");
    }
}

#[tokio::test]
async fn stopped_login_for_a_host_does_not_expose_an_application_for_all_hosts() {
    let mut fixture = with_page("");

    for priority in ["", "routers.page.priority=2"] {
        fixture.deploy("page", &format!("routers.page.rule=HostRegexp(`.+`)\n{priority}"));
        fixture.deploy("app", "routers.login.rule=Host(`a.test`)\nrouters.login.priority=100");

        assert_eq!(fixture.reject(get("http://a.test/keys")).await.status, 503, "{priority}");
    }
}

#[tokio::test]
async fn pages_keep_the_cors_and_hsts_headers_of_their_route() {
    let mut fixture = with_page(CATCH_ALL);
    let middlewares = "middlewares.h.headers.accesscontrolalloworiginlist=https://b.test
        middlewares.h.headers.stsseconds=60
        middlewares.e.errors.status=503
        middlewares.e.errors.service=page";

    for order in ["h", "e,h", "h,e"] {
        fixture.deploy("app", &format!("{APP}\n{middlewares}\nrouters.app.middlewares={order}"));
        let reply = fixture.send(get("https://a.test/").header("origin", "https://b.test")).await;

        assert_eq!(reply.body, "sorry", "{order}");
        assert_eq!(reply.header("access-control-allow-origin"), "https://b.test", "{order}");
        assert_eq!(reply.header("strict-transport-security"), "max-age=60", "{order}");
    }
}

#[tokio::test]
async fn path_that_the_catch_all_lacks_gets_its_index() {
    let mut fixture = Fixture::without_task();
    fixture.deploy("page", CATCH_ALL);
    let files = Stub::responding(|request| match request.target().as_str() {
        "/" => response(200, &[], "sorry"),
        _ => response(404, &[], "no such file"),
    });
    fixture.start_task("page", files);

    let reply = fixture.send(get("http://a.test/cart")).await;
    assert_eq!(reply.status, 503);
    assert_eq!(reply.body, "sorry");
}

#[tokio::test]
async fn missing_page_replaces_no_error() {
    let mut fixture = Fixture::without_task();
    fixture.deploy("page", "");
    fixture.start_task("page", Stub::responding(|_| response(404, &[], "no such file")));
    fixture.start_task("app", Stub::responding(|_| response(500, &[], "try again")));
    fixture.set_middleware("errors.status=500\nerrors.service=page");

    assert_eq!(fixture.send(get("http://a.test/")).await.body, "try again");
}

#[tokio::test]
async fn aborted_upload_gets_the_page_for_its_size() {
    let mut fixture = with_page("");
    fixture.start_task("app", Stub::ok());
    let labels = "routers.app.middlewares=b,e
        middlewares.b.buffering.maxrequestbodybytes=1100001
        middlewares.e.errors.status=400-599
        middlewares.e.errors.service=page
        middlewares.e.errors.query=/{status}";
    let head = "POST / HTTP/1.1\r\nHost: a.test\r\nTransfer-Encoding: chunked\r\n\r\n";
    // More than is read ahead, so that the request has reached the task.
    let start = "a".repeat(1_100_000);

    for scheme in ["http", "h2c"] {
        fixture.deploy("app", &format!("{APP}\n{labels}\nservices.app.loadbalancer.server.scheme={scheme}"));
        let mut client = fixture.connect(format!("{head}{:x}\r\n{start}\r\n", start.len())).await;
        settle().await;
        client.write("2\r\n45\r\n0\r\n\r\n").await;

        assert_eq!(client.read_status().await, 413, "{scheme}");
        assert_eq!(fixture.received_exactly::<1>()[0].target(), "/413", "{scheme}");
    }
}
