//! The middlewares other than those for authentication.

use async_compression::tokio::bufread::GzipDecoder;
use tokio::io::AsyncReadExt as _;

use super::fixture::{APP, Call, Fixture, PROXY, Stub, call, get, post, response};

const OFFICE: &str = "203.0.113.9";

/// Starts `app` with a task that responds with 2,000 bytes. Each request header `reply-NAME`
/// becomes the response header `NAME`.
fn with_mirror() -> Fixture {
    let mut fixture = Fixture::without_task();
    let stub = Stub::responding(|request| {
        let mirrored =
            request.head.headers.iter().filter_map(|(name, value)| {
                Some((name.as_str().strip_prefix("reply-")?, value.to_str().ok()?))
            });
        let status = if request.head.headers.contains_key("range") { 206 } else { 200 };
        response(status, &Vec::from_iter(mirrored), &"x".repeat(2_000))
    });
    fixture.start_task("app", stub);
    fixture
}

#[tokio::test]
async fn addprefix_prepends_a_path_that_a_request_cannot_leave() {
    let mut fixture = Fixture::with_app();
    fixture.set_middleware("addprefix.prefix=/public");

    assert_eq!(fixture.forward(get("http://a.test/a?b")).await.target(), "/public/a?b");
    for path in ["/..%2Fsecret", "/..;/secret", "/..%5Csecret"] {
        assert_eq!(fixture.reject(get(&format!("http://a.test{path}"))).await.status, 400, "{path}");
    }
}

#[tokio::test]
async fn stripprefix_removes_and_names_the_first_matching_prefix() {
    let mut fixture = Fixture::with_app();
    fixture.set_middleware("stripprefix.prefixes=/api/v1,/api");

    for (sent, target, prefix) in [
        ("/api/v1/users?a=b", "/users?a=b", "/api/v1"),
        ("/api/v2", "/v2", "/api"),
        ("/api", "/", "/api"),
        ("/other", "/other", ""),
    ] {
        let request = get(&format!("http://a.test{sent}")).header("x-forwarded-prefix", "/forged");
        let received = fixture.forward(request).await;
        assert_eq!(received.target(), target);
        assert_eq!(received.header("x-forwarded-prefix"), prefix);
    }
}

#[tokio::test]
async fn replacepath_sets_a_literal_path_and_names_the_original() {
    let mut fixture = Fixture::with_app();
    fixture.set_middleware("replacepath.path=/price/$1");

    let received = fixture.forward(get("http://a.test/old?a=b")).await;
    assert_eq!(received.target(), "/price/$1?a=b");
    assert_eq!(received.header("x-replaced-path"), "/old");
}

#[tokio::test]
async fn replacepathregex_rewrites_only_matching_paths_and_creates_no_dot_segment() {
    let mut fixture = Fixture::with_app();
    fixture.set_middleware("replacepathregex.regex=^/files-(.*)\nreplacepathregex.replacement=/public/$1");

    assert_eq!(fixture.forward(get("http://a.test/files-a?b")).await.target(), "/public/a?b");
    assert_eq!(fixture.reject(get("http://a.test/files-../secret")).await.status, 400);

    let unmatched = fixture.forward(get("http://a.test/other")).await;
    assert_eq!(unmatched.target(), "/other");
    assert_eq!(unmatched.header("x-replaced-path"), "");
}

#[tokio::test]
async fn redirectscheme_redirects_only_the_other_scheme() {
    let mut fixture = Fixture::with_app();

    for (options, get_status, post_status, location) in [
        ("", 302, 307, "https://a.test/a?b"),
        ("redirectscheme.permanent=true", 301, 308, "https://a.test/a?b"),
        ("redirectscheme.port=8443", 302, 307, "https://a.test:8443/a?b"),
    ] {
        fixture.set_middleware(&format!("redirectscheme.scheme=https\n{options}"));
        let reply = fixture.reject(get("http://a.test:8080/a?b")).await;

        assert_eq!(reply.status, get_status);
        assert_eq!(reply.header("location"), location);
        assert_eq!(fixture.reject(post("http://a.test/", "data")).await.status, post_status);
        fixture.forward(get("https://a.test/")).await;
    }
}

#[tokio::test]
async fn redirectregex_redirects_the_urls_that_it_changes() {
    let mut fixture = Fixture::with_app();
    fixture.set_middleware(
        "redirectregex.regex=^https?://a.test/(?:old|new)/(.*)
        redirectregex.replacement=https://a.test/new/${1}
        redirectregex.permanent=true",
    );

    let reply = fixture.reject(get("http://a.test/old/page?a=b")).await;
    assert_eq!(reply.status, 301);
    assert_eq!(reply.header("location"), "https://a.test/new/page?a=b");

    fixture.forward(get("https://a.test/new/page")).await;
    fixture.forward(get("http://a.test/other")).await;
}

#[tokio::test]
async fn ipallowlist_admits_only_its_ranges() {
    let mut fixture = Fixture::with_app();

    for kind in ["ipallowlist", "ipwhitelist"] {
        fixture.set_middleware(&format!("{kind}.sourcerange=203.0.113.0/24, 2001:db8::7"));

        fixture.forward(get("http://a.test/").sent_by(OFFICE)).await;
        fixture.forward(get("http://a.test/").sent_by("2001:db8::7")).await;
        assert_eq!(fixture.reject(get("http://a.test/").header("x-forwarded-for", OFFICE)).await.status, 403);
    }
}

#[tokio::test]
async fn ipallowlist_strategy_reads_only_the_hops_of_a_trusted_proxy() {
    let mut fixture = Fixture::with_app();
    let via = |chain: &str| get("http://a.test/").header("x-forwarded-for", chain);

    for strategy in ["depth=2", "excludedips=10.0.0.0/8"] {
        fixture
            .set_middleware(&format!("ipallowlist.sourcerange={OFFICE}\nipallowlist.ipstrategy.{strategy}"));
        fixture.forward(via("1.2.3.4, 203.0.113.9, 10.0.0.2").sent_by(PROXY)).await;

        for request in [
            via("203.0.113.9, 10.0.0.2"),
            via("203.0.113.9, 1.2.3.4, 10.0.0.2").sent_by(PROXY),
            via("203.0.113.9, unknown, 10.0.0.2").sent_by(PROXY),
            via("10.0.0.2").sent_by(PROXY),
        ] {
            assert_eq!(fixture.reject(request).await.status, 403, "{strategy}");
        }
    }
}

#[tokio::test]
async fn headers_sets_and_removes_headers_in_all_spellings() {
    let mut fixture = with_mirror();
    fixture.set_middleware(
        "headers.customrequestheaders.X-Team=blue
        headers.customrequestheaders.X-Debug=
        headers.customresponseheaders.X-Reply=yes
        headers.customresponseheaders.Server=
        headers.framedeny=true
        headers.referrerpolicy=no-referrer",
    );

    let request = get("http://a.test/")
        .header("x-team", "red")
        .header("x_team", "red")
        .header("x-debug", "1")
        .header("reply-x-reply", "no")
        .header("reply-server", "stub");
    let reply = fixture.send(request).await;

    let [received] = fixture.received_exactly();
    assert_eq!(["x-team", "x_team", "x-debug"].map(|name| received.header(name)), ["blue", "", ""]);
    assert_eq!(
        ["x-reply", "server", "x-frame-options", "referrer-policy"].map(|name| reply.header(name)),
        ["yes", "", "DENY", "no-referrer"]
    );
}

#[tokio::test]
async fn headers_requires_https_only_of_secure_requests_unless_it_is_forced() {
    let mut fixture = Fixture::with_app();
    let options = "headers.stsseconds=60\nheaders.stsincludesubdomains=true\nheaders.stspreload=true";
    let policy = "max-age=60; includeSubDomains; preload";

    fixture.set_middleware(options);
    assert_eq!(fixture.send(get("https://a.test/")).await.header("strict-transport-security"), policy);
    assert_eq!(fixture.send(get("http://a.test/")).await.header("strict-transport-security"), "");

    fixture.set_middleware(&format!("{options}\nheaders.forcestsheader=true"));
    assert_eq!(fixture.send(get("http://a.test/")).await.header("strict-transport-security"), policy);

    fixture.set_middleware("headers.sslredirect=true");
    assert_eq!(fixture.reject(get("http://a.test/")).await.status, 301);
}

#[tokio::test]
async fn headers_allows_only_its_origins() {
    let mut fixture = Fixture::with_app();
    fixture.set_middleware(
        r"headers.accesscontrolalloworiginlist=https://b.test
        headers.accesscontrolalloworiginlistregex=^https://[a-z]+\.c\.test$
        headers.accesscontrolallowmethods=GET,PUT
        headers.accesscontrolallowcredentials=true
        headers.addvaryheader=true",
    );

    for (origin, is_allowed) in
        [("https://b.test", true), ("https://www.c.test", true), ("https://b.test.evil", false)]
    {
        let allowed = if is_allowed { origin } else { "" };

        let reply = fixture.send(get("http://a.test/").header("origin", origin)).await;
        assert_eq!(reply.header("access-control-allow-origin"), allowed);
        assert_eq!(reply.header("vary"), "Origin");

        let options = || call("OPTIONS", "http://a.test/").header("origin", origin);
        fixture.forward(options()).await;

        let preflight = fixture.reject(options().header("access-control-request-method", "PUT")).await;
        assert_eq!(preflight.status, 200);
        assert_eq!(preflight.header("access-control-allow-origin"), allowed);
        assert_eq!(preflight.header("access-control-allow-methods"), "GET,PUT");
        assert_eq!(preflight.header("access-control-allow-credentials"), "true");
    }
}

#[tokio::test]
async fn headers_replaces_the_origin_and_transport_policies_of_the_task() {
    let mut fixture = with_mirror();
    fixture.set_middleware("headers.accesscontrolalloworiginlist=*\nheaders.stsseconds=60");

    let request = get("https://a.test/")
        .header("reply-access-control-allow-origin", "*")
        .header("reply-strict-transport-security", "max-age=0");
    let reply = fixture.send(request).await;

    assert_eq!(reply.header("access-control-allow-origin"), "*");
    assert_eq!(reply.header("strict-transport-security"), "max-age=60");
}

fn accepting_gzip() -> Call {
    get("http://a.test/").header("accept-encoding", "br, GZIP;q=0.5")
}

#[tokio::test]
async fn compress_encodes_a_response_and_adapts_its_headers() {
    let mut fixture = with_mirror();
    fixture.set_middleware("compress=true");

    let reply = fixture
        .send(accepting_gzip().header("reply-etag", "\"1\"").header("reply-accept-ranges", "bytes"))
        .await;
    assert_eq!(
        ["content-encoding", "vary", "etag", "accept-ranges"].map(|name| reply.header(name)),
        ["gzip", "Accept-Encoding", "W/\"1\"", ""]
    );

    let mut text = String::new();
    GzipDecoder::new(&reply.body[..]).read_to_string(&mut text).await.unwrap();
    assert_eq!(text, "x".repeat(2_000));
}

#[tokio::test]
async fn compress_skips_responses_excluded_by_client_task_or_options() {
    let mut fixture = with_mirror();
    let html = || accepting_gzip().header("reply-content-type", "text/html; charset=utf-8");

    for (options, request, encoding) in [
        ("compress=true", get("http://a.test/"), ""),
        ("compress=true", get("http://a.test/").header("accept-encoding", "gzip;q=0"), ""),
        ("compress=true", accepting_gzip().header("range", "bytes=0-1999"), ""),
        ("compress=true", accepting_gzip().header("reply-content-encoding", "br"), "br"),
        ("compress=true", accepting_gzip().header("reply-cache-control", "public, no-transform"), ""),
        ("compress=true", accepting_gzip().header("reply-content-type", "image/png"), ""),
        ("compress.minresponsebodybytes=2001", html(), ""),
        ("compress.minresponsebodybytes=2000", html(), "gzip"),
        ("compress.excludedcontenttypes=text/html", html(), ""),
        ("compress.includedcontenttypes=application/json", html(), ""),
        ("compress.includedcontenttypes=text/html", html(), "gzip"),
    ] {
        fixture.set_middleware(options);
        let reply = fixture.send(request).await;

        assert_eq!(reply.header("content-encoding"), encoding, "{options}: {:?}", reply.headers);
        assert_eq!(reply.body.len() < 2_000, encoding == "gzip", "{options}: {:?}", reply.headers);
    }
}

#[tokio::test]
async fn chain_runs_in_order_on_the_request_and_in_reverse_on_any_response() {
    let mut fixture = Fixture::with_app();
    let labels = format!(
        "{APP}
        routers.app.middlewares=outer,rest
        middlewares.rest.chain.middlewares=office,inner
        middlewares.outer.headers.customrequestheaders.X-Last=outer
        middlewares.outer.headers.customresponseheaders.X-Last=outer
        middlewares.office.ipallowlist.sourcerange={OFFICE}
        middlewares.inner.headers.customrequestheaders.X-Last=inner
        middlewares.inner.headers.customresponseheaders.X-Last=inner
        middlewares.inner.headers.customresponseheaders.X-Inner=yes"
    );
    fixture.deploy("app", &labels);

    let admitted = fixture.send(get("http://a.test/").sent_by(OFFICE)).await;
    assert_eq!(fixture.received()[0].header("x-last"), "inner");
    assert_eq!([admitted.header("x-last"), admitted.header("x-inner")], ["outer", "yes"]);

    let rejected = fixture.reject(get("http://a.test/")).await;
    assert_eq!(rejected.status, 403);
    assert_eq!([rejected.header("x-last"), rejected.header("x-inner")], ["outer", ""]);
}

#[tokio::test]
async fn shared_middleware_applies_to_a_native_route() {
    let mut fixture = Fixture::with_app();
    fixture.deploy("app", "shoal.route=a.test:PORT/http\nshoal.route.middlewares=office");
    fixture.configure(|settings| {
        settings.middlewares.insert("office.ipallowlist.sourcerange".into(), OFFICE.into());
    });

    fixture.forward(get("http://a.test/").sent_by(OFFICE)).await;
    assert_eq!(fixture.reject(get("http://a.test/")).await.status, 403);
}
