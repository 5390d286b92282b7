//! The spellings of a path, and the work of matching it.

use super::fixture::{APP, Fixture, Stub, get};

/// Takes about 500 steps for each `a`.
const SLOW: &str = "(?:a?){100}z";

fn url(path: &str) -> String {
    format!("http://a.test{path}")
}

#[tokio::test]
async fn dot_segment_in_any_reading_is_rejected() {
    let fixture = Fixture::with_app();
    for path in r"/. /a/../b /a%2F.. /a/%2e%2E /a\.. /a/..;x/b /a%252F%252e%252e /%25%32%65 /..%3Fa /..%20/"
        .split(' ')
    {
        assert_eq!(fixture.reject(get(&url(path))).await.status, 400, "{path}");
    }
}

#[tokio::test]
async fn spelling_of_a_path_survives_its_middlewares() {
    let mut fixture = Fixture::with_app();
    for (options, sent, received) in [
        ("compress=true", "/", "/"),
        ("stripprefix.prefixes=/api/v1", "/api/v1", ""),
        ("stripprefix.prefixes=/api/v1", "//%61pi//v1", ""),
        ("addprefix.prefix=/api/", "", "/api"),
        ("replacepathregex.regex=^/old/(.*)\nreplacepathregex.replacement=/new/$1", "/old", "/new"),
    ] {
        fixture.set_middleware(options);
        for rest in ["/https://b.test//c", "/a%2fb%2F%7e%41", "/a;b\\c/%2520", "/.../a..b/.c?d=/../"] {
            let request = fixture.forward(get(&url(&format!("{sent}{rest}")))).await;
            assert_eq!(request.target(), format!("{received}{rest}"), "{options}");
        }
    }
}

#[tokio::test]
async fn spelling_does_not_avoid_the_expression_of_a_middleware() {
    let mut fixture = Fixture::with_app();
    fixture.set_middleware("replacepathregex.regex=^/admin\nreplacepathregex.replacement=/denied");
    assert_eq!(fixture.forward(get(&url("//%61dmin"))).await.target(), "/denied");

    fixture.set_middleware("redirectregex.regex=test/admin\nredirectregex.replacement=test/login");
    assert_eq!(fixture.reject(get(&url("//%61dmin"))).await.status, 302);
}

#[tokio::test]
async fn ambiguous_path_is_normalized_or_rejected() {
    let mut fixture = Fixture::with_app();
    fixture.deploy("admin", "routers.admin.rule=Host(`a.test`) && PathPrefix(`/admin`)");
    fixture.start_task("admin", Stub::ok());

    for (sent, received) in
        [("/%61dmin", "/admin"), ("//x/admin", "/x/admin"), ("/admin//%61", "/admin//%61")]
    {
        assert_eq!(fixture.forward(get(&url(sent))).await.target(), received);
    }
    for path in ["/%2561dmin", "/%2Fadmin", "/;/admin", "/\\x/admin"] {
        assert_eq!(fixture.reject(get(&url(path))).await.status, 400, "{path}");
    }
}

#[tokio::test]
async fn expression_that_strips_a_prefix_does_not_open_another_route() {
    let mut fixture = Fixture::with_app();
    fixture.set_middleware("replacepathregex.regex=^/api(.*)\nreplacepathregex.replacement=/$1");
    fixture.deploy("admin", "routers.admin.rule=Host(`a.test`) && PathPrefix(`/api/admin`)");

    assert_eq!(fixture.forward(get(&url("/api/users"))).await.target(), "/users");
    for path in ["/apiadmin", "/%61piadmin", "/api/%5Cx/admin"] {
        assert_eq!(fixture.reject(get(&url(path))).await.status, 400, "{path}");
    }
}

#[tokio::test]
async fn request_that_needs_too_much_matching_reaches_no_other_route() {
    let mut fixture = Fixture::with_app();
    fixture.deploy("slow", &format!("routers.slow.rule=Host(`a.test`) && PathRegexp(`{SLOW}`)"));
    fixture.start_task("slow", Stub::ok());
    let request = |length| get(&url(&format!("/{}z", "a".repeat(length))));

    assert_eq!(fixture.reject(request(16_000)).await.status, 429);
    assert_eq!(fixture.rejected(), [("matching", 1)]);
    for length in [1, 500] {
        assert_eq!(fixture.forward(request(length)).await.service, "slow");
    }
}

#[tokio::test]
async fn middlewares_share_the_matching_work_of_their_request() {
    let mut fixture = Fixture::with_app();
    let text = "b".repeat(5_000);

    for (number, options) in [
        format!("replacepathregex.regex={SLOW}\nmiddlewares.m.replacepathregex.replacement=/"),
        format!("redirectregex.regex={SLOW}\nmiddlewares.m.redirectregex.replacement=/"),
        format!("headers.accesscontrolalloworiginlistregex={SLOW}"),
    ]
    .iter()
    .enumerate()
    {
        for (network, rule, status) in
            [(1, String::new(), 200), (2, format!(" && !PathRegexp(`{SLOW}`)"), 429)]
        {
            fixture
                .deploy("app", &format!("{APP}{rule}\nrouters.app.middlewares=m\nmiddlewares.m.{options}"));
            let request = get(&url(&format!("/{text}"))).header("origin", &text);
            let reply = fixture.send(request.sent_by(&format!("203.0.{network}.{number}"))).await;
            assert_eq!(reply.status, status, "{options}");
        }
    }
}

#[tokio::test]
async fn client_that_has_used_its_matching_time_does_not_affect_another() {
    let mut fixture = Fixture::with_app();
    fixture.deploy("app", &format!("{APP} && !PathRegexp(`{SLOW}`)"));
    let request = || get(&url(&format!("/{}", "a".repeat(7_000))));

    let mut served = 0;
    while fixture.send(request()).await.status != 429 {
        served += 1;
        assert!(served < 1_000, "the client should be limited");
    }

    fixture.forward(request().sent_by("203.0.113.9")).await;
    fixture.forward(get(&url("/"))).await;
}

#[tokio::test]
async fn redirect_keeps_the_spelling_unless_that_changes_its_host() {
    let mut fixture = Fixture::with_app();
    for (origin, sent, location) in [
        ("https://b.test", "/old/https://c.test/%7e?d", "https://b.test/https://c.test/%7e?d"),
        ("", "/old//c.test", "/c.test"),
    ] {
        fixture.set_middleware(&format!(
            "redirectregex.regex=^.*/old/(.*)\nredirectregex.replacement={origin}/$1"
        ));
        assert_eq!(fixture.reject(get(&url(sent))).await.header("location"), location);
    }
}
