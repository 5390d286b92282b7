use proptest::prelude::*;

use super::*;
use crate::PublishedHost;
use crate::labels::Labels;

fn matches(rule: &Rule, host: &str, path: &str) -> bool {
    let request = RequestView {
        host,
        path,
        method: "GET",
        client: [10, 0, 0, 7].into(),
        has_header: &|name, test| name == "x-team" && test("blue"),
        has_parameter: &|name, test| name == "page" && test("2"),
    };
    Work::run(usize::MAX, |work| rule.matches(&request, work)).unwrap().0
}

fn declare(labels: &[(&str, &str)]) -> Declaration {
    let labels = labels.iter().map(|(key, value)| (format!("traefik.http.{key}"), (*value).to_owned()));
    let mut all = Labels::from([
        ("traefik.enable".into(), "True".into()),
        ("traefik.http.services.app.loadbalancer.server.port".into(), "80".into()),
        ("traefik.http.routers.app.rule".into(), "Host(`a.test`)".into()),
    ]);
    all.extend(labels);
    Declaration::of(&all, Some(&TraefikSettings::default()))
}

#[test]
fn rules_of_both_traefik_versions_match() {
    for (rule, host, path, expected) in [
        ("Host(`A.test`)", "a.test", "/", true),
        ("Host(`a.test`, `b.test`)", "b.test", "/", true),
        ("Host(`*.a.test`)", "x.y.a.test", "/", false),
        ("Host(\"a.test\") && PathPrefix(`/api`)", "a.test", "/apiary", true),
        ("Host(`b.test`) || Host(`a.test`) && Path(`/x`)", "b.test", "/y", true),
        ("(Host(`b.test`) || Host(`a.test`)) && !PathPrefix(`/y`)", "b.test", "/y", false),
        ("HostRegexp(`{name:[a-z]{2}}.a.test`)", "xy.a.test", "/", true),
        ("hostregexp(`{host:.+}.a.test`)", "xy.a.test.evil", "/", false),
        ("HostRegexp(`^[a-z]{2}\\.a\\.test$`)", "xy.a.test", "/", true),
        ("Path(`/users/{id:[0-9]+}`)", "a.test", "/users/12", true),
        ("PathPrefix(`/.`)", "a.test", "/index", false),
        ("PathPrefix(`/café`)", "a.test", "/caf%C3%A9/menu", true),
        ("ClientIP(`10.0.0.0/8`) && Method(`get`)", "a.test", "/", true),
        ("Headers(`X-Team`, `blue`) && Query(`page=2`) && Query(`page`, `2`)", "a.test", "/", true),
    ] {
        assert_eq!(matches(&rule.parse().unwrap(), host, path), expected, "{rule}");
    }
}

#[test]
fn invalid_rules_are_rejected() {
    let deep = format!("{}Host(`a`)", "!".repeat(100));
    for rule in
        ["", "Host(a)", "Host(``)", "Host(`a`) Host(`b`)", "Host(`a`) &&", "Hosts(`a`)", "Path(`a`)", &deep]
    {
        assert!(rule.parse::<Rule>().unwrap_err().to_string().starts_with("invalid "), "{rule}");
    }
}

#[test]
fn native_route_matches_whole_segments() {
    let labels = Labels::from([("shoal.route".into(), "App.test/api/:8000".into())]);
    let rule = &Declaration::of(&labels, None).routers[0].rule;
    assert_eq!(
        ["/api", "/api/x", "/apiary"].map(|path| matches(rule, "app.test", path)),
        [true, true, false]
    );
    for text in [
        "a.test",
        "a.test:0",
        "a.test:80/tcp",
        "https://a.test:80",
        "80:80/https",
        "80.:80",
        "a.*.test:80",
        "a/*:80",
    ] {
        assert!(text.parse::<PublishedHost>().is_err(), "{text}");
    }
}

#[test]
fn unsupported_label_is_named_and_its_router_still_matches() {
    for (key, value) in [
        ("routers.app.tls.options", "mtls@file"),
        ("routers.app.middleware", "auth"),
        ("routers.app.service", "api@internal"),
        ("routers.app.rule", "Host(`a.test`) && Cookie(`x`)"),
        ("services.app.weighted.services[0].name", "x"),
    ] {
        let router = declare(&[(key, value)]).routers.remove(0);
        assert_eq!(router.backend.unwrap_err().label, format!("traefik.http.{key}"));
        assert!(router.is_https && matches(&router.rule, "a.test", "/"), "{key}");
    }
}

#[test]
fn middleware_with_unknown_or_invalid_option_is_an_error() {
    for (key, value) in [
        ("plugin.geo.allow", "de"),
        ("ratelimit.period", "0s"),
        ("ratelimit.redis.endpoints", "redis:6379"),
        ("inflightreq.amount", "0"),
        ("errors.status", "200-599"),
        ("basicauth.users", "ann:secret"),
        ("ipallowlist.sourcerange", "office"),
        ("headers.customrequestheaders.Content-Length", "0"),
    ] {
        let key = format!("middlewares.m.{key}");
        let error = declare(&[(&key, value)]).middlewares.remove("m").unwrap().unwrap_err();
        assert!(error.label.eq_ignore_ascii_case(&format!("traefik.http.{key}")), "{error}");
        assert!(!error.problem.contains("secret"), "{error}");
    }
}

#[test]
fn entry_points_select_the_ports() {
    for (entry_points, expected) in [
        ("", (true, Plain::Redirect)),
        ("web,websecure", (true, Plain::Redirect)),
        ("web", (false, Plain::Fallback)),
        ("internal", (false, Plain::Skip)),
    ] {
        let router = declare(&[("routers.app.entryPoints", entry_points)]).routers.remove(0);
        assert_eq!((router.is_https, router.plain), expected, "{entry_points}");
    }
}

#[test]
fn service_with_too_many_expressions_rejects_the_requests_for_its_hosts() {
    let rule = format!("Host(`a.test`) && PathRegexp({})", ["`a{100}`"; 64].join(","));
    let declaration = declare(&[("routers.app.rule", &rule)]);
    assert!(declaration.invalid[0].problem.starts_with("too many regular expressions"));
    assert!(declaration.routers[0].backend.is_err() && matches(&declaration.routers[0].rule, "a.test", "/"));
}

#[test]
fn empty_chain_is_invalid() {
    assert!(declare(&[("middlewares.guard.chain.middlewares", "")]).middlewares["guard"].is_err());
}

fn rule_text() -> impl Strategy<Value = String> {
    let leaf = prop_oneof![
        "[ab]".prop_map(|host| format!("Host(`{host}.test`)")),
        Just("HostRegexp(`.+`)".to_owned()),
        "[xy]".prop_map(|path| format!("PathPrefix(`/{path}`)")),
    ];
    leaf.prop_recursive(4, 16, 2, |inner| {
        prop_oneof![
            inner.clone().prop_map(|rule| format!("!{rule}")),
            (inner.clone(), "&&|\\|\\|", inner).prop_map(|(a, operator, b)| format!("({a} {operator} {b})")),
        ]
    })
}

proptest! {
    #[test]
    fn rule_matches_only_its_claimed_hosts(text in rule_text(), host in "[abc]\\.test", path in "/[xyz]") {
        let rule: Rule = text.parse().unwrap();
        if let Some(claims) = rule.claims().filter(|_| matches(&rule, &host, &path)) {
            prop_assert!(claims.iter().any(|claim| claim.host == host));
        }
        prop_assert_eq!(rule.to_string().parse(), Ok(rule));
    }

    #[test]
    fn arbitrary_rule_does_not_panic(text in "(Host|Path|HostRegexp|[()`\"{}:,!é/ ]|&&|a){0,30}") {
        declare(&[("routers.app.rule", &text)]);
    }
}

#[test]
fn constraint_does_not_replace_the_enable_label() {
    let settings =
        TraefikSettings { constraint: Some(("zone".into(), "public".into())), ..TraefikSettings::default() };
    let selects = |labels: &[(&str, &str)]| {
        settings.selects(&labels.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect())
    };
    let labels = [("zone", "public"), ("traefik.enable", "true")];
    assert!(selects(&labels) && !selects(&labels[..1]) && !selects(&labels[1..]));
}
