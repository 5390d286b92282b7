//! The `basicauth` and `forwardauth` middlewares.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;

use super::fixture::{CLIENT, Call, Fixture, PROXY, REQUEST, Stub, advance, get, post, response};

/// One user for each kind of hash. All have the password `correct horse battery`.
const USERS: &str = "basicauth.users=ann:$apr1$8FebyXOQ$QjZclKehWt9ejRhCaUzEH1,\
    bob:$2y$05$R81Fiu.2YJEPgvL0fuaP3OXaT3hDbcasYQ7Lln7YVFfsMVmBINPd.,cy:{SHA}mN7MYuzjmaIu0w1JDvMzvn/ec4U=";
const ADDRESS: &str = "forwardauth.address=http://auth:PORT/verify?realm=a";

fn logged_in(credentials: &str) -> Call {
    get("http://a.test/").header("authorization", &format!("Basic {}", BASE64_STANDARD.encode(credentials)))
}

#[tokio::test]
async fn basicauth_admits_a_user_with_the_right_password() {
    let mut fixture = Fixture::with_app();
    fixture.set_middleware(USERS);

    for user in ["ann", "bob", "cy"] {
        let received = fixture.forward(logged_in(&format!("{user}:correct horse battery"))).await;
        assert!(received.header("authorization").starts_with("Basic "));
    }
}

#[tokio::test]
async fn basicauth_asks_all_others_for_a_password() {
    let mut fixture = Fixture::with_app();
    fixture.set_middleware(&format!("{USERS}\nbasicauth.realm=Staff"));
    fixture.forward(logged_in("ann:correct horse battery")).await;

    let encoded = BASE64_STANDARD.encode("ann:correct horse battery");
    for request in [
        get("http://a.test/"),
        get("http://a.test/").header("authorization", "Basic !"),
        get("http://a.test/").header("authorization", &format!("Bearer {encoded}")),
        logged_in("ann"),
        logged_in("ann:wrong"),
        // An unknown name is checked against the first user's hash.
        logged_in("eve:correct horse battery"),
    ] {
        let reply = fixture.reject(request).await;
        assert_eq!(reply.status, 401);
        assert_eq!(reply.header("www-authenticate"), "Basic realm=\"Staff\"");
    }
}

#[tokio::test]
async fn basicauth_can_replace_the_password_with_the_name() {
    let mut fixture = Fixture::with_app();
    fixture.set_middleware(&format!("{USERS}\nbasicauth.removeheader=true\nbasicauth.headerfield=X-User"));

    let request = logged_in("cy:correct horse battery").header("x-user", "root").header("x_user", "root");
    let received = fixture.forward(request).await;
    assert_eq!(["authorization", "x-user", "x_user"].map(|name| received.header(name)), ["", "cy", ""]);
}

/// Admits the requests with the cookie `session=ok`, and redirects the others.
fn authentication_server() -> Stub {
    Stub::responding(|request| {
        if request.header("cookie") != "session=ok" {
            return response(302, &[("location", "https://login.test/")], "log in");
        }

        let headers = [
            ("x-user", "ann"),
            ("x-auth-team", "blue"),
            ("x-internal", "1"),
            ("set-cookie", "session=renewed"),
            ("set-cookie", "session_key=1"),
        ];
        response(200, &headers, "admitted")
    })
}

fn with_forward_auth(options: &str) -> Fixture {
    let mut fixture = Fixture::with_app();
    fixture.deploy("auth", "");
    fixture.start_task("auth", authentication_server());
    fixture.set_middleware(&format!("{ADDRESS}\n{options}"));
    fixture
}

#[tokio::test]
async fn forwardauth_describes_the_request_without_its_body() {
    let fixture = with_forward_auth("");

    let request =
        post("https://a.test/page?a=b", "data").header("cookie", "session=ok").header("x-custom", "1");
    assert_eq!(fixture.send(request).await.body, "hello");

    let [check, forwarded] = fixture.received_exactly();
    assert_eq!(check.head.method, "GET");
    assert_eq!(check.target(), "/verify?realm=a");
    assert_eq!(check.header("host"), format!("auth:{}", fixture.port()));
    assert_eq!(check.header("x-custom"), "1");
    assert_eq!(
        ["for", "host", "method", "proto", "uri"].map(|name| check.header(&format!("x-forwarded-{name}"))),
        [CLIENT, "a.test", "POST", "https", "/page?a=b"]
    );
    assert_eq!(check.body, "");
    assert_eq!(forwarded.body, "data");
}

#[tokio::test]
async fn forwardauth_describes_the_real_request_even_if_a_trusted_proxy_does_not() {
    let fixture = with_forward_auth("");

    let request = post("http://a.test/admin", "")
        .sent_by(PROXY)
        .header("x-forwarded-host", "public.test")
        .header("x-forwarded-method", "GET")
        .header("x-forwarded-uri", "/public");
    fixture.send(request).await;

    let [check] = fixture.received_exactly();
    assert_eq!(
        ["host", "method", "uri"].map(|name| check.header(&format!("x-forwarded-{name}"))),
        ["a.test", "POST", "/admin"]
    );
}

#[tokio::test]
async fn forwardauth_returns_a_denial_to_the_client() {
    let fixture = with_forward_auth("");

    let reply = fixture.send(get("http://a.test/")).await;
    assert_eq!(reply.status, 302);
    assert_eq!(reply.header("location"), "https://login.test/");
    assert_eq!(reply.body, "log in");

    let [check] = fixture.received_exactly();
    assert_eq!(check.service, "auth");
}

#[tokio::test]
async fn forwardauth_passes_on_only_the_selected_headers_and_cookies() {
    let fixture = with_forward_auth(
        "forwardauth.authrequestheaders=Cookie
        forwardauth.authresponseheaders=X-User,X-Role
        forwardauth.authresponseheadersregex=^X-Auth-
        forwardauth.addauthcookiestoresponse=session",
    );

    let mut request = get("http://a.test/").header("cookie", "session=ok").header("x-custom", "1");
    for name in ["x-user", "x_user", "x-role", "x-auth-level"] {
        request = request.header(name, "forged");
    }
    assert_eq!(fixture.send(request).await.header("set-cookie"), "session=renewed");

    let [check, forwarded] = fixture.received_exactly();
    assert_eq!(check.header("x-custom"), "");
    assert_eq!(
        ["x-user", "x-auth-team", "x-internal"].map(|name| forwarded.header(name)),
        ["ann", "blue", ""]
    );
    assert!(forwarded.head.headers.values().all(|value| value != "forged"), "{forwarded:?}");
}

#[tokio::test]
async fn forwardauth_reaches_a_server_outside_the_cluster() {
    let mut fixture = Fixture::with_app();
    let server = fixture.start_server("outside", authentication_server());
    fixture.set_middleware(&format!("forwardauth.address=http://{server}"));

    assert_eq!(fixture.send(get("http://a.test/")).await.status, 302);
    assert_eq!(fixture.send(get("http://a.test/").header("cookie", "session=ok")).await.body, "hello");
}

#[tokio::test]
async fn forwardauth_rejects_requests_while_its_server_is_absent_or_silent() {
    let mut fixture = Fixture::with_app();
    fixture.deploy("auth", "");

    for address in ["forwardauth.address=http://127.0.0.2:PORT", ADDRESS] {
        fixture.set_middleware(address);
        assert_eq!(fixture.reject(get("http://a.test/")).await.status, 503, "{address}");
    }

    let silent = fixture.start_manual_task("auth");
    let mut client = fixture.connect(REQUEST).await;
    let _server = silent.accept_request().await;
    advance(31).await;

    assert_eq!(client.read_status().await, 504);
    assert!(fixture.received().is_empty());
}

#[tokio::test]
async fn forwardauth_gets_other_forwarding_headers_only_if_it_trusts_them_and_never_another_host() {
    let mut fixture = with_forward_auth("");

    for (is_trusted, prefix) in [(false, ""), (true, "/claimed")] {
        let labels = format!(
            "routers.app.rule=Host(`a.test`)
            routers.app.middlewares=pose,m
            middlewares.pose.headers.customrequestheaders.Host=b.test
            middlewares.pose.headers.customrequestheaders.X-Original-URL=https://b.test/
            middlewares.m.{ADDRESS}
            middlewares.m.forwardauth.trustforwardheader={is_trusted}"
        );
        fixture.deploy("app", &labels);
        fixture.send(get("http://a.test/").sent_by(PROXY).header("x-forwarded-prefix", "/claimed")).await;

        let [check] = fixture.received_exactly();
        assert_eq!(check.header("x-forwarded-prefix"), prefix);
        assert_eq!(check.header("x-forwarded-host"), "a.test");
        assert_eq!(check.header("x-original-url"), "");
    }
}
