//! The choice of a route, the ingress's own responses, and its records of requests.

use shoal_agent::mesh::PROBE_TOKEN;
use shoal_model::Secret;
use shoal_state::ingress::{Certificate, Challenge, Order};

use super::fixture::{APP, CLIENT, Fixture, Stub, call, get, post, response};

/// Rejects every client of the tests with 403.
const CLOSED: &str = "middlewares.closed.ipallowlist.sourcerange=203.0.113.0/24";

/// Starts a task for each service, which has a name and labels.
fn with_services(services: &[(&str, &str)]) -> Fixture {
    let mut fixture = Fixture::new();
    for (name, labels) in services {
        fixture.deploy(name, labels);
        fixture.start_task(name, Stub::ok());
    }
    fixture
}

#[tokio::test]
async fn most_specific_host_and_path_get_the_request() {
    let fixture = with_services(&[
        ("site", "shoal.route=www.a.test:PORT/http"),
        ("api", "shoal.route=www.a.test/api:PORT/http"),
        ("wildcard", "shoal.route=*.a.test:PORT/http"),
        ("rest", "routers.rest.rule=HostRegexp(`.+`)\nrouters.rest.priority=1"),
    ]);

    for is_http2 in [false, true] {
        for (url, service) in [
            ("http://www.a.test/", "site"),
            ("http://WWW.A.test.:8080/", "site"),
            ("http://www.a.test/api", "api"),
            ("http://www.a.test/api/v1?a=b", "api"),
            ("http://www.a.test/apiary", "site"),
            ("http://other.a.test/api", "wildcard"),
            ("http://deep.other.a.test/", "rest"),
            ("http://[2001:db8::1]:80/", "rest"),
        ] {
            assert_eq!(fixture.forward(get(url).http2(is_http2)).await.service, service, "{url}");
        }
    }
}

#[tokio::test]
async fn rules_see_the_method_headers_query_and_client() {
    let rule = "routers.beta.rule=Host(`a.test`) && \
        (Method(`POST`) || Header(`X-Beta`, `1`) || Query(`team`, `a b`) || ClientIP(`203.0.113.0/24`))";
    let fixture = with_services(&[("app", APP), ("beta", rule)]);

    for (request, service) in [
        (get("http://a.test/"), "app"),
        (post("http://a.test/", ""), "beta"),
        (get("http://a.test/").header("x-beta", "0").header("x-beta", "1"), "beta"),
        (get("http://a.test/").header("x-beta", "10"), "app"),
        (get("http://a.test/?x&t%65am=a+b"), "beta"),
        (get("http://a.test/?team=a"), "app"),
        (get("http://a.test/").sent_by("203.0.113.9"), "beta"),
        (get("http://a.test/").header("x-forwarded-for", "203.0.113.9"), "app"),
    ] {
        let received = fixture.forward(request).await;
        assert_eq!(received.service, service, "{received:?}");
    }
}

#[tokio::test]
async fn each_request_of_a_connection_is_routed_by_its_own_host() {
    let fixture = with_services(&[("app", APP), ("other", "routers.other.rule=Host(`b.test`)")]);

    for is_http2 in [false, true] {
        let mut session = fixture.session(&get("https://a.test/").http2(is_http2)).await;
        session.send(get("https://a.test/")).await;
        session.send(get("https://b.test/")).await;

        let services = Vec::from_iter(fixture.received().into_iter().map(|received| received.service));
        assert_eq!(services, ["app", "other"]);
    }
}

#[tokio::test]
async fn open_connection_follows_changed_routes() {
    let mut fixture = Fixture::with_app();
    let mut session = fixture.session(&get("http://a.test/")).await;
    assert_eq!(session.send(get("http://a.test/")).await.status, 200);

    fixture.deploy("app", "routers.app.rule=Host(`b.test`)");
    assert_eq!(session.send(get("http://a.test/")).await.status, 404);
    assert_eq!(session.send(get("http://b.test/")).await.status, 200);

    fixture.configure(|settings| settings.is_enabled = false);
    assert_eq!(session.send(get("http://b.test/")).await.status, 404);
}

#[tokio::test]
async fn error_pages_show_only_their_status() {
    let mut fixture = Fixture::without_task();
    fixture.deploy("noop", "routers.noop.rule=Host(`noop.test`)\nrouters.noop.service=noop@internal");

    for (url, page) in [
        ("https://unknown.test/", "404 Not Found\n"),
        ("http://a.test/", "503 Service Unavailable\n"),
        ("http://noop.test/", "418 I'm a teapot\n"),
    ] {
        let reply = fixture.reject(get(url)).await;
        assert_eq!(reply.body, page);
        assert!(page.starts_with(&reply.status.to_string()));
        assert_eq!(reply.header("content-type"), "text/plain; charset=utf-8");
        assert_eq!(reply.header("x-content-type-options"), "nosniff");
    }
}

#[tokio::test]
async fn https_route_redirects_plain_requests() {
    let mut fixture = with_services(&[("app", "shoal.route=a.test:PORT/https")]);
    fixture.forward(get("https://a.test/")).await;

    let reply = fixture.reject(get("http://a.test:80/a?b")).await;
    assert_eq!(reply.status, 301);
    assert_eq!(reply.header("location"), "https://a.test/a?b");

    fixture.configure(|settings| settings.https_port = 8443);
    let reply = fixture.reject(post("http://a.test/a", "data")).await;
    assert_eq!(reply.status, 308);
    assert_eq!(reply.header("location"), "https://a.test:8443/a");
}

#[tokio::test]
async fn route_is_served_only_on_its_ports() {
    let fixture = with_services(&[
        ("plain", "shoal.route=plain.test:PORT/http"),
        ("secure", "routers.secure.rule=Host(`secure.test`)\nrouters.secure.tls=true"),
        ("private", "routers.private.rule=Host(`private.test`)\nrouters.private.entrypoints=internal"),
    ]);

    fixture.forward(get("http://plain.test/")).await;
    fixture.forward(get("https://secure.test/")).await;
    for url in ["https://plain.test/", "http://secure.test/", "http://private.test/", "https://private.test/"]
    {
        assert_eq!(fixture.reject(get(url)).await.status, 404, "{url}");
    }
}

#[tokio::test]
async fn plain_router_does_not_bypass_the_middlewares_of_its_https_twin() {
    let labels = format!(
        "routers.admin.rule=Host(`a.test`) && PathPrefix(`/admin`)
        routers.admin.entrypoints=websecure
        routers.admin.middlewares=closed
        {CLOSED}
        routers.twin.rule=Host(`a.test`) && PathPrefix(`/`)
        routers.twin.entrypoints=web
        routers.twin.priority=1000"
    );
    let mut fixture = with_services(&[("app", &labels)]);
    fixture.configure(|settings| settings.traefik.redirects = true);

    fixture.forward(get("http://a.test/public")).await;
    assert_eq!(fixture.reject(get("http://a.test/admin")).await.status, 301);
    assert_eq!(fixture.reject(get("https://a.test/admin")).await.status, 403);
}

#[tokio::test]
async fn invalid_route_rejects_its_requests_instead_of_leaving_them_to_another() {
    let admin =
        "routers.admin.rule=Host(`a.test`) && PathPrefix(`/admin`)\nrouters.admin.middlewares=missing";
    let fixture = with_services(&[("app", APP), ("admin", admin)]);

    fixture.forward(get("http://a.test/")).await;
    assert_eq!(fixture.reject(get("http://a.test/admin")).await.status, 503);
}

#[tokio::test]
async fn other_spellings_of_a_path_do_not_bypass_its_middlewares() {
    let labels = format!(
        "{APP}
        routers.api.rule=Host(`a.test`) && PathPrefix(`/api`)
        routers.api.middlewares=strip
        middlewares.strip.stripprefix.prefixes=/api
        routers.admin.rule=Host(`a.test`) && (PathPrefix(`/admin`) || PathPrefix(`/api/admin`))
        routers.admin.middlewares=closed
        {CLOSED}"
    );
    let fixture = with_services(&[("app", &labels)]);

    for path in ["/x/..%2Fadmin", "/x;a%2Fb/..%2Fadmin", "/x/..;/admin", "/x%5C..%5Cadmin", "/apiadmin"] {
        assert_eq!(fixture.reject(get(&format!("http://a.test{path}"))).await.status, 400, "{path}");
    }

    // Rejecting these as ambiguous would be as safe as normalizing them.
    for path in ["//admin", "/%61dmin", "/./admin", "/x/../admin", "/x/%2e%2E/admin"] {
        let status = fixture.reject(get(&format!("http://a.test{path}"))).await.status;
        assert!(matches!(status, 400 | 403), "{path}: {status}");
    }
}

#[tokio::test]
async fn unambiguous_request_arrives_unchanged() {
    let fixture = Fixture::with_app();

    for is_http2 in [false, true] {
        for target in
            ["/b?c", "/projects/group%2Fname", "/a;jsessionid=1", "/?discount=100%", "/a/?b=/../%2e"]
        {
            let request = post(&format!("https://a.test:8443{target}"), "abc").header("x-custom", "1");
            let received = fixture.forward(request.http2(is_http2)).await;

            assert_eq!(received.target(), target);
            assert_eq!(received.head.method, "POST");
            assert_eq!(received.header("host"), "a.test:8443");
            assert_eq!(received.header("x-custom"), "1");
            assert_eq!(received.body, "abc");
        }
    }
}

#[tokio::test]
async fn host_is_replaced_if_the_service_asks_for_that() {
    let labels = format!("{APP}\nservices.app.loadbalancer.passhostheader=false");
    let fixture = with_services(&[("app", &labels)]);

    let received = fixture.forward(get("http://a.test/")).await;
    assert_eq!(received.header("host"), format!("localhost:{}", fixture.port()));
    assert_eq!(received.header("x-forwarded-host"), "a.test");
}

#[tokio::test]
async fn acme_challenge_is_served_ahead_of_all_routes_while_its_order_lasts() {
    let mut fixture = with_services(&[("app", "shoal.route=a.test:PORT/https")]);
    let challenge = Challenge::Http { token: "token".into(), response: "token.thumbprint".into() };
    let order = Order {
        directory: String::new(),
        url: String::new(),
        key: Secret::default(),
        challenge: Some(challenge),
    };
    fixture.store_certificate("a.test", Certificate { order: Some(order), ..Certificate::default() });

    for host in ["a.test", "without-route.test"] {
        let reply = fixture.reject(get(&format!("http://{host}/.well-known/acme-challenge/token"))).await;
        assert_eq!(reply.status, 200);
        assert_eq!(reply.body, "token.thumbprint");
    }

    // A service can have an ACME client of its own.
    fixture.forward(get("https://a.test/.well-known/acme-challenge/other")).await;

    fixture.store_certificate("a.test", Certificate::default());
    assert_eq!(fixture.reject(get("http://a.test/.well-known/acme-challenge/token")).await.status, 301);

    let probe = fixture.reject(get(&format!("http://a.test/.well-known/acme-challenge/{PROBE_TOKEN}"))).await;
    assert_eq!(probe.body, fixture.config().challenges[PROBE_TOKEN]);
}

#[tokio::test]
async fn counters_of_a_service_outlast_changes_of_its_routes() {
    let mut fixture = Fixture::without_task();
    let stub =
        Stub::responding(|request| response(if request.body.is_empty() { 500 } else { 200 }, &[], "hello"));
    fixture.start_task("app", stub);

    fixture.send(post("http://a.test/", "abc")).await;
    fixture.deploy("app", "routers.app.rule=Host(`b.test`)");
    fixture.send(get("http://b.test/")).await;
    fixture.send(call("HEAD", "http://unknown.test/")).await;

    let stats = fixture.stats("app");
    assert_eq!([stats.responses, stats.errors, stats.first_byte.count()], [2, 1, 2]);
    assert_eq!([stats.bytes_in, stats.bytes_out, stats.open], [3, 10, 0]);
}

#[tokio::test]
async fn access_log_describes_requests_without_their_query() {
    let log = tempfile::NamedTempFile::new().unwrap();
    let subscriber = tracing_subscriber::fmt().with_ansi(false).with_writer(log.reopen().unwrap()).finish();
    let _logging = tracing::subscriber::set_default(subscriber);

    let mut fixture = Fixture::with_app();
    fixture.forward(get("http://a.test/unlogged")).await;
    fixture.configure(|settings| settings.has_access_log = true);
    fixture.forward(get("http://a.test/page?token=hidden")).await;

    let text = std::fs::read_to_string(log.path()).unwrap();
    let expected = format!(r#"client={CLIENT} method=GET host="a.test" path=/page status=200 route="app""#);
    assert!(text.contains(&expected) && !text.contains("hidden") && !text.contains("unlogged"), "{text}");
}
