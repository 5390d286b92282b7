use std::time::Duration;

use shoal_model::ingress::Middleware;
use shoal_model::labels::{ROTATED_BY, STACK_LABEL};
use shoal_model::problems::{Object, Severity};
use shoal_model::{
    Content, ContentId, ContentKind, ContentSpec, Meta, Secret, Service, ServiceId, Timestamp,
};

use super::*;
use crate::auth::tests::create_tenant;
use crate::store::{ApplyError, Command};
use crate::testkit::Cluster;
use crate::testkit::catalog::{port, service};

const DAY: Duration = Duration::from_secs(86_400);
const NOW: Timestamp = Timestamp(1_000_000_000_000);

fn attempt(cluster: &mut Cluster, write: Write) -> Result<(), ApplyError> {
    cluster.apply(Command { at: cluster.now, writes: vec![write], ..Command::default() }).map(drop)
}

fn configure(cluster: &mut Cluster, change: impl FnOnce(&mut IngressSettings)) -> Result<(), ApplyError> {
    let mut settings = IngressSettings::clone(&cluster.state.ingress.settings.clone().unwrap_or_default());
    change(&mut settings);
    attempt(cluster, IngressWrite::Settings(settings).into())
}

/// Returns a cluster that reads Traefik's labels, with the tenant `shop` and its host
/// `shop.example.com`.
fn cluster() -> Cluster {
    let mut cluster = Cluster::without_consul_api();
    cluster.write(create_tenant("shop"));
    let mut tenant = cluster.state.tenants.get("shop").unwrap().clone();
    tenant
        .grants
        .extend(["network:net", "label:traefik.*", "host:shop.example.com"].map(|it| it.parse().unwrap()));
    cluster.write(Write::Tenant(tenant.into()));
    configure(&mut cluster, |it| (it.is_enabled, it.reads_traefik_labels) = (true, true)).unwrap();
    cluster
}

/// Creates a service. A label that starts with a dot is one of Traefik's.
fn deploy(cluster: &mut Cluster, name: &str, labels: &[&str]) -> Result<(), ApplyError> {
    let mut new: Service = service(cluster.state.services().count() as u128 + 1, name, Vec::new(), &[]);
    new.spec.labels.extend(name.split_once('_').map(|(stack, _)| (STACK_LABEL.into(), stack.into())));
    let required = [".services.own.loadbalancer.server.port=80", "traefik.enable=true"];
    let required = required.iter().filter(|_| labels.iter().any(|label| label.starts_with('.')));
    for (key, value) in labels.iter().chain(required).map(|label| label.split_once('=').unwrap()) {
        let prefix = if key.starts_with('.') { "traefik.http" } else { "" };
        new.spec.labels.insert(format!("{prefix}{key}"), value.into());
    }
    crate::tenancy::confine(&cluster.state, None, &mut new.spec);
    attempt(cluster, Write::ServiceCreate(new.into()))
}

fn action(cluster: &Cluster, service: u128) -> Result<Action, String> {
    routes(&cluster.state)
        .into_iter()
        .find(|it| it.service == Some(ServiceId::from_u128(service)))
        .unwrap()
        .action
}

fn store(cluster: &mut Cluster, name: &str, change: impl FnOnce(&mut Certificate)) {
    let mut certificate = Certificate::default();
    let (names, source) = (vec![name.to_owned()], Source::Acme(LETS_ENCRYPT.into()));
    let (not_before, not_after) = (NOW, NOW.plus(DAY * 90));
    let issued = Issued {
        chain: Vec::new(),
        key: Secret::default(),
        names,
        issuer: String::new(),
        not_before,
        not_after,
        source,
    };
    certificate.set_issued(issued, NOW);
    change(&mut certificate);
    cluster.write(IngressWrite::Certificate(name.into(), certificate).into());
}

#[test]
fn conflicting_route_is_rejected_in_either_notation_with_its_owner() {
    let mut cluster = cluster();
    deploy(&mut cluster, "blog", &["shoal.route=a.example.com:80"]).unwrap();
    for label in ["shoal.route=A.example.com:81", ".routers.a.rule=Host(`a.example.com`)"] {
        let error = deploy(&mut cluster, "wiki", &[label]).unwrap_err().to_string();
        assert!(error.contains("a.example.com is already routed to service blog"), "{error}");
    }
    let error = configure(&mut cluster, |it| it.dashboard_host = Some("a.example.com".into())).unwrap_err();
    assert!(error.to_string().contains("routed to service blog"), "{error}");
    deploy(&mut cluster, "wiki", &["shoal.route=a.example.com/wiki:80"]).unwrap();
    deploy(&mut cluster, "rest", &["shoal.route=*.example.com:80"]).unwrap();
    let names = Vec::from_iter(routes(&cluster.state).into_iter().map(|route| route.name));
    assert_eq!(names, ["https://a.example.com/wiki", "https://a.example.com", "https://*.example.com"]);
}

#[test]
fn ingress_and_services_cannot_have_the_same_port() {
    let mut cluster = cluster();
    let publish = |number| Write::ServiceCreate(service(1, "proxy", vec![port(number, 80)], &[]).into());
    assert!(attempt(&mut cluster, publish(443)).is_err());
    attempt(&mut cluster, publish(8443)).unwrap();
    let error = configure(&mut cluster, |it| it.https_port = 8443).unwrap_err();
    assert!(error.to_string().contains("already published by service proxy"), "{error}");
}

#[test]
fn route_fails_closed_until_its_middleware_is_defined() {
    let mut cluster = cluster();
    deploy(&mut cluster, "blog", &[".routers.a.rule=Host(`a.test`)", ".routers.a.middlewares=office@file"])
        .unwrap();
    assert!(action(&cluster, 1).unwrap_err().contains("middleware office@file is not defined"));
    let mut define = |key: &str, value: &str| {
        configure(&mut cluster, |it| it.middlewares = [(key.into(), value.into())].into()).unwrap();
        action(&cluster, 1)
    };
    assert!(
        define("office.chain.middlewares", "office").unwrap_err().contains("no chain that contains itself")
    );
    assert_eq!(define("office.ipallowlist.sourcerange", "10.0.0.0/8").unwrap().middlewares.len(), 1);
}

#[test]
fn tenant_cannot_match_or_take_other_hosts() {
    let mut cluster = cluster();
    for label in [
        "shoal.route=blog.example.com:80",
        "shoal.route=*.example.com:80",
        ".routers.a.rule=PathPrefix(`/`)",
        ".routers.a.rule=HostRegexp(`.+`)",
        ".routers.a.rule=Host(`shop.example.com`) || Path(`/login`)",
        ".routers.a.rule=!Host(`shop.example.com`)",
    ] {
        assert!(matches!(deploy(&mut cluster, "shop_web", &[label]), Err(ApplyError::Denied(_))), "{label}");
    }
    let error = deploy(&mut cluster, "blog", &["shoal.route=shop.example.com/blog:80"]).unwrap_err();
    assert!(error.to_string().contains("belongs to tenant shop"), "{error}");
    deploy(&mut cluster, "shop_web", &["shoal.route=shop.example.com:80"]).unwrap();
}

#[test]
fn references_stay_within_one_owner() {
    let mut cluster = cluster();
    let labels = [
        ".routers.a.rule=Host(`shop.example.com`)",
        ".routers.a.service=admin",
        ".middlewares.auth.headers.customrequestheaders.x-user=root",
    ];
    deploy(&mut cluster, "shop_web", &labels).unwrap();
    let labels =
        [".routers.a.rule=Host(`a.test`)", ".routers.a.service=admin", ".routers.a.middlewares=auth"];
    deploy(&mut cluster, "blog", &[&labels[..], &[".services.admin.loadbalancer.server.port=81"]].concat())
        .unwrap();
    assert!(action(&cluster, 1).unwrap_err().contains("service admin is not defined"));
    assert!(action(&cluster, 2).unwrap_err().contains("middleware auth is not defined"));

    let check = |address| {
        [
            ".routers.a.middlewares=check".to_owned(),
            format!(".middlewares.check.forwardauth.address={address}"),
        ]
    };
    for (at, address) in
        ["http://blog:80", "http://169.254.169.254/", "http://shop_web:80"].into_iter().enumerate()
    {
        let (rule, [used, defined]) =
            (format!(".routers.a.rule=Host(`shop.example.com`) && Path(`/{at}`)"), check(address));
        deploy(&mut cluster, &format!("shop_{at}"), &[&rule, &used, &defined]).unwrap();
    }
    assert!(action(&cluster, 3).is_err() && action(&cluster, 4).is_err());
    let own = action(&cluster, 5).unwrap().middlewares;
    assert!(matches!(&own[..], [Middleware::ForwardAuth(it)] if it.service == Some(ServiceId::from_u128(1))));
}

#[test]
fn each_name_gets_its_method_unless_a_wildcard_covers_it() {
    let mut cluster = cluster();
    let label = "shoal.route=a.example.org:80,b.localhost:80,c.internal:80,plain.example.org:80/http,\
                 *.example.net:80,d.example.net:80";
    deploy(&mut cluster, "blog", &[label]).unwrap();
    let methods = |cluster: &Cluster| {
        let needs = needs(&cluster.state, &routes(&cluster.state), NOW);
        Vec::from_iter(needs.into_iter().map(|(name, method)| format!("{name} {:?}", method.ok())))
    };
    let common = ["a.example.org Some(Http)", "b.localhost Some(Local)", "c.internal Some(Local)"];
    assert_eq!(
        methods(&cluster),
        [&["*.example.net None"][..], &common, &["d.example.net Some(Http)"]].concat()
    );
    let (provider, zones) = (DnsProvider::Rfc2136(String::new()), vec!["example.net".into()]);
    let dns = DnsSettings { provider, zones, secret: String::new(), delay: DAY };
    configure(&mut cluster, |it| it.acme.dns = Some(dns)).unwrap();
    assert_eq!(methods(&cluster), [&["*.example.net Some(Dns)"][..], &common].concat());
}

#[test]
fn alert_names_the_cause_and_becomes_critical_before_the_expiry() {
    let mut cluster = cluster();
    deploy(&mut cluster, "blog", &["shoal.route=a.example.org:80,b.example.org:80"]).unwrap();
    let failure = Failure { cause: "connection refused".into(), count: 1, retry_at: NOW, settings: None };
    store(&mut cluster, "a.example.org", |it| it.failure = Some(failure));
    store(&mut cluster, "b.example.org", |_| {});
    let on_day = |day| certificate_problems(&cluster.state, &routes(&cluster.state), NOW.plus(DAY * day));
    assert!(
        matches!(&on_day(61)[..], [it] if it.severity == Severity::Warning && it.cause.ends_with("connection refused"))
    );
    assert!(
        matches!(&on_day(85)[..], [a, b] if a.severity == Severity::Critical && b.cause.ends_with("not been renewed yet"))
    );
}

#[test]
fn problem_of_a_tenants_certificate_belongs_to_its_service() {
    let mut cluster = cluster();
    deploy(&mut cluster, "shop_web", &["shoal.route=shop.example.com:80"]).unwrap();
    let failure = Failure { cause: "connection refused".into(), count: 1, retry_at: NOW, settings: None };
    store(&mut cluster, "shop.example.com", |it| it.failure = Some(failure));

    let problems = certificate_problems(&cluster.state, &routes(&cluster.state), NOW.plus(DAY * 61));
    let objects: Vec<_> = problems.iter().map(|problem| problem.subject.object()).collect();
    assert_eq!(objects, [Object::Service("shop_web")]);
}

#[test]
fn settings_and_certificates_survive_a_snapshot() {
    let mut cluster = cluster();
    store(&mut cluster, "a.example.org", |_| {});
    assert_eq!(State::from_records(cluster.state.records()).unwrap().ingress, cluster.state.ingress);
    let stale = IngressWrite::Certificate("a.example.org".into(), Certificate::default());
    assert!(matches!(attempt(&mut cluster, stale.into()), Err(ApplyError::OutOfSequence(_))));
}

#[test]
fn shared_middleware_reveals_no_credentials_to_a_tenant() {
    let mut cluster = cluster();
    deploy(&mut cluster, "shop_web", &["shoal.route=shop.example.com:80", "shoal.route.middlewares=key"])
        .unwrap();
    let mut define = |key: &str, value: &str| {
        configure(&mut cluster, |it| it.middlewares = [(key.into(), value.into())].into()).unwrap();
        action(&cluster, 1)
    };
    assert!(define("key.headers.customrequestheaders.x-api-key", "hunter2").is_err());
    let login = define("key.basicauth.users", "a:{SHA}qUqP5cyxm6YcTAhz05Hph5gvu9M=").unwrap();
    assert!(matches!(login.middlewares[..], [Middleware::BasicAuth { removes_header: true, .. }]));
}

#[test]
fn default_login_that_a_route_also_names_applies_once() {
    let mut cluster = cluster();
    configure(&mut cluster, |it| {
        it.middlewares =
            [("login.basicauth.users".into(), "a:{SHA}qUqP5cyxm6YcTAhz05Hph5gvu9M=".into())].into();
        it.default_middlewares = vec!["login".into()];
    })
    .unwrap();
    deploy(&mut cluster, "shop_web", &["shoal.route=shop.example.com:80", "shoal.route.middlewares=login"])
        .unwrap();

    let steps = action(&cluster, 1).unwrap().middlewares;
    assert!(matches!(steps[..], [Middleware::BasicAuth { .. }]), "{steps:?}");
}

#[test]
fn limit_in_a_label_follows_only_leading_error_pages() {
    let mut cluster = cluster();
    let labels = [
        "shoal.route=a.test:80",
        "shoal.route.rate-limit=1/1s",
        "shoal.route.middlewares=pages,zip",
        ".middlewares.pages.errors.status=429",
        ".middlewares.pages.errors.service=own",
        ".middlewares.zip.compress=true",
    ];
    deploy(&mut cluster, "blog", &labels).unwrap();

    let steps = action(&cluster, 1).unwrap().middlewares;
    assert!(
        matches!(steps[..], [Middleware::Errors(_), Middleware::RateLimit(_), Middleware::Compress { .. }]),
        "{steps:?}"
    );
}

#[test]
fn unused_certificates_count_toward_the_quota_of_their_tenant() {
    let mut cluster = cluster();
    let mut tenant = cluster.state.tenants.get("shop").unwrap().clone();
    tenant.grants.extend("host:*.shop.example.com".parse());
    tenant.limits.insert(crate::tenancy::Quota::Routes, 2);
    cluster.write(Write::Tenant(tenant.into()));
    store(&mut cluster, "old.shop.example.com", |_| {});
    deploy(&mut cluster, "shop_web", &["shoal.route=a.shop.example.com:80,b.shop.example.com:80"]).unwrap();
    let needs = needs(&cluster.state, &routes(&cluster.state), NOW);
    assert_eq!(Vec::from_iter(needs.values().map(Result::is_ok)), [true, false]);
}

#[test]
fn traefik_labels_without_a_router_count_toward_the_quota_of_routes() {
    let labels: Vec<_> = (0..7_000).map(|it| format!(".middlewares.m{it}.chain.middlewares=a")).collect();
    let labels: Vec<_> = labels.iter().map(String::as_str).collect();

    for (minor, count, is_accepted) in [(5, 100, true), (5, 7_000, false), (4, 7_000, true)] {
        let mut cluster = cluster();
        cluster.state.needs = shoal_model::version::ShoalVersion::new(0, minor);

        let result = deploy(&mut cluster, "shop_web", &labels[..count]).map_err(|error| error.to_string());

        assert_eq!(result.is_ok(), is_accepted, "{minor} {count}: {result:?}");
        assert!(result.err().is_none_or(|error| error.contains("quota") && error.contains("routes")));
    }
}

#[test]
fn wildcard_of_another_ca_does_not_prevent_orders() {
    let mut cluster = cluster();
    deploy(&mut cluster, "blog", &["shoal.route=a.example.org:80"]).unwrap();
    store(&mut cluster, "*.example.org", |_| {});
    assert!(needs(&cluster.state, &routes(&cluster.state), NOW).is_empty());
    configure(&mut cluster, |it| it.acme.directory = Some("https://ca.test".into())).unwrap();
    assert_eq!(needs(&cluster.state, &routes(&cluster.state), NOW).len(), 1);
}

#[test]
fn duplicate_from_before_the_switch_is_reported() {
    let mut cluster = cluster();
    configure(&mut cluster, |it| it.reads_traefik_labels = false).unwrap();
    for name in ["blog", "wiki"] {
        deploy(&mut cluster, name, &[".routers.a.rule=Host(`a.test`)"]).unwrap();
    }
    configure(&mut cluster, |it| it.reads_traefik_labels = true).unwrap();
    assert!(
        action(&cluster, 1).is_ok()
            && action(&cluster, 2).unwrap_err().starts_with("service blog has the same")
    );
}

#[test]
fn shared_authentication_server_trusts_no_forwarding_header_on_a_tenants_route() {
    let mut cluster = cluster();
    let options = [("address", "https://sso.example.com"), ("trustforwardheader", "true")];
    let shared = options.map(|(key, value)| (format!("sso.forwardauth.{key}"), value.to_owned()));
    configure(&mut cluster, |it| it.middlewares.extend(shared)).unwrap();

    for (id, name, host, is_trusted) in [(1, "blog", "blog", true), (2, "shop_web", "shop", false)] {
        let route = format!("shoal.route={host}.example.com:80");
        deploy(&mut cluster, name, &[&route, "shoal.route.middlewares=sso"]).unwrap();

        let middlewares = action(&cluster, id).unwrap().middlewares;
        let [Middleware::ForwardAuth(server)] = &middlewares[..] else { panic!("{middlewares:?}") };
        assert_eq!(server.trusts_forwarding, is_trusted, "{name}");
    }
}

#[test]
fn only_administrators_reach_servers_outside_the_cluster() {
    let mut cluster = cluster();
    let outside = [".routers.a.service=nas", ".services.nas.loadbalancer.server.url=http://192.0.2.7:5000"];
    let pages = [
        ".routers.a.middlewares=m",
        ".middlewares.m.errors.status=404",
        ".middlewares.m.errors.service=http://192.0.2.7:5000",
    ];
    for (at, labels) in [&outside[..], &pages[..]].into_iter().enumerate() {
        for stack in ["shop", "admin"] {
            let rule = format!(".routers.a.rule=Host(`{stack}.example.com`) && Path(`/{at}`)");
            deploy(&mut cluster, &format!("{stack}_{at}"), &[labels, &[rule.as_str()][..]].concat()).unwrap();
        }
    }

    for route in routes(&cluster.state) {
        assert_eq!(route.action.is_err(), route.is_tenants);
        assert_eq!(route.tenant.is_some(), route.is_tenants);
        assert_eq!(route.external_servers().len(), usize::from(!route.is_tenants));
    }
}

#[test]
fn shared_error_pages_never_come_from_a_tenants_service() {
    let mut cluster = cluster();
    let shared = [("m.errors.status".into(), "404".into()), ("m.errors.service".into(), "own".into())];
    configure(&mut cluster, |it| it.middlewares = shared.into()).unwrap();
    let targets =
        |cluster: &Cluster| Vec::from_iter(routes(&cluster.state)[0].targets().map(|it| it.0.as_u128()));

    deploy(
        &mut cluster,
        "shop_web",
        &[".routers.a.rule=Host(`shop.example.com`)", ".routers.a.middlewares=m"],
    )
    .unwrap();
    assert_eq!(targets(&cluster), [1]);

    deploy(&mut cluster, "pages", &[".routers.a.rule=Host(`pages.test`)"]).unwrap();
    assert_eq!(targets(&cluster), [2, 1]);
}

#[test]
fn users_file_is_the_newest_secret_of_the_same_owner() {
    let mut cluster = cluster();
    for stack in ["admin", "shop"] {
        let rule = format!(".routers.a.rule=Host(`{stack}.example.com`)");
        let labels =
            [rule.as_str(), ".routers.a.middlewares=m", ".middlewares.m.basicauth.usersfile=/etc/users"];
        deploy(&mut cluster, &format!("{stack}_web"), &labels).unwrap();
    }

    let mut rotate = |name: &str, line: &str| {
        let spec = ContentSpec {
            kind: ContentKind::Secret,
            name: name.into(),
            labels: [(ROTATED_BY.key.into(), "update".into())].into(),
            is_template: false,
            data: Secret(format!("# users\n{line}\r\n").into_bytes()),
        };
        let id = ContentId::from_u128(cluster.next_id());
        cluster.write(Write::ContentCreate(Box::new(Content { meta: Meta::default(), id, spec })));

        assert!(action(&cluster, 2).unwrap_err().contains("secret or config users not found"));
        action(&cluster, 1)
    };

    for (name, user) in [("users", "ann"), ("users.2", "bob")] {
        let steps = rotate(name, &format!("{user}:{{SHA}}qUqP5cyxm6YcTAhz05Hph5gvu9M=")).unwrap().middlewares;
        assert!(
            matches!(&steps[..], [Middleware::BasicAuth { users, .. }] if users.len() == 1 && users[0].0 == user)
        );
    }
    let error = rotate("users.3", "hunter2:hunter2").unwrap_err();
    assert!(error.contains("line 2") && !error.contains("hunter2"), "{error}");
}

#[test]
fn catch_all_is_for_administrators_and_needs_no_certificate() {
    let mut cluster = cluster();
    assert!(deploy(&mut cluster, "shop_pages", &["shoal.route=*:80"]).is_err());

    deploy(&mut cluster, "pages", &["shoal.route=*:80"]).unwrap();
    assert!(needs(&cluster.state, &routes(&cluster.state), NOW).is_empty());
}

#[test]
fn passthrough_has_the_owners_and_conflicts_of_other_routes() {
    let mut cluster = cluster();
    deploy(&mut cluster, "blog", &["shoal.route=a.example.com/blog:80"]).unwrap();
    deploy(&mut cluster, "mail", &["shoal.route=b.example.com:443/tls"]).unwrap();
    assert!(!needs(&cluster.state, &routes(&cluster.state), NOW).contains_key("b.example.com"));

    for (name, route) in [
        ("other", "a.example.com:443/tls"),
        ("other", "b.example.com:443/tls"),
        ("other", "b.example.com/path:80"),
        ("other", "shop.example.com:443/tls"),
        ("shop_mail", "c.example.com:443/tls"),
    ] {
        assert!(deploy(&mut cluster, name, &[&format!("shoal.route={route}")]).is_err(), "{route}");
    }

    for (name, is_served) in [("*", false), ("c.example.com", false), ("shop.example.com", true)] {
        let rule = format!("traefik.tcp.routers.a.rule=HostSNI(`{name}`)");
        let labels = [rule.as_str(), "traefik.enable=true", "traefik.tcp.routers.a.tls.passthrough=true"];
        let _ = deploy(&mut cluster, &format!("shop_{}", name.len()), &labels);

        let has_route = routes(&cluster.state).iter().any(|route| route.is_tenants && route.is_passthrough);
        assert_eq!(has_route, is_served, "{name}");
    }
}

#[test]
fn service_has_a_thousand_names_that_no_other_can_take() {
    let mut cluster = cluster();
    let label = |first: usize| {
        let routes = Vec::from_iter((first..first + 1_000).map(|number| format!("c{number}.example.com:80")));
        format!("shoal.route={}", routes.join(","))
    };

    deploy(&mut cluster, "shops", &[&label(0)]).unwrap();
    assert_eq!(needs(&cluster.state, &routes(&cluster.state), NOW).len(), 1_000);

    let error = deploy(&mut cluster, "other", &[&label(999)]).unwrap_err().to_string();
    assert!(error.contains("c999.example.com is already routed"), "{error}");
}

mod imported {
    use shoal_model::ingress::{EntryPoint, Imported};

    use super::*;

    const RULE: &str = ".routers.a.rule=Host(`a.test`)";

    /// Returns a cluster whose entry point `web` redirects, and whose `websecure` has `middlewares`.
    fn importing(middlewares: &[&str], mut imported: Imported) -> Cluster {
        let middlewares = middlewares.iter().map(|name| (*name).to_owned()).collect();
        imported.entry_points.insert("web".into(), EntryPoint { redirects: true, ..EntryPoint::default() });
        imported.entry_points.insert("websecure".into(), EntryPoint { middlewares, ..EntryPoint::default() });

        let mut cluster = cluster();
        configure(&mut cluster, |it| it.traefik.imported = Some(imported.into())).unwrap();
        cluster
    }

    fn names(state: &State) -> Vec<String> {
        routes(state).into_iter().map(|route| route.name).collect()
    }

    #[test]
    fn tenant_cannot_redefine_default_and_entry_point_middlewares() {
        let mut cluster = importing(&["entry@swarm"], Imported::default());
        configure(&mut cluster, |it| {
            it.middlewares = [("all.addprefix.prefix".into(), "/all".into())].into();
            it.default_middlewares = vec!["all".into()];
        })
        .unwrap();
        let labels = [
            ".routers.a.rule=Host(`shop.example.com`)",
            ".middlewares.all.compress=true",
            ".middlewares.entry.compress=true",
        ];
        deploy(&mut cluster, "shop_web", &labels).unwrap();
        assert!(action(&cluster, 1).unwrap_err().contains("entry@swarm is not defined"));

        deploy(
            &mut cluster,
            "edge",
            &["shoal.route=a.test:80", ".middlewares.entry.addprefix.prefix=/entry"],
        )
        .unwrap();
        let expected = ["/all", "/entry"].map(|prefix| Middleware::AddPrefix(prefix.into()));
        assert_eq!(action(&cluster, 1).unwrap().middlewares, expected);
        assert_eq!(action(&cluster, 2).unwrap().middlewares, expected[..1]);
    }

    #[test]
    fn routers_that_got_no_requests_in_traefik_are_not_served() {
        let constraint = Some("!LabelRegex(`scope`, `^in`) || Label(`public`, `1`)".parse().unwrap());
        let mut cluster = importing(&[], Imported { constraint, ..Imported::default() });
        deploy(&mut cluster, "internal", &[RULE, "scope=internal"]).unwrap();
        deploy(&mut cluster, "plain", &[RULE, ".routers.a.entrypoints=web"]).unwrap();
        deploy(&mut cluster, "twins", &[RULE, ".routers.b.rule=Host(`a.test`)", ".routers.b.tls=true"])
            .unwrap();
        assert_eq!(names(&cluster.state), ["b"]);
    }

    #[test]
    fn router_without_entry_points_stays_on_a_private_default() {
        let entry_points = [("vpn".into(), EntryPoint { is_default: true, ..EntryPoint::default() })].into();
        let mut cluster = importing(&[], Imported { entry_points, ..Imported::default() });
        deploy(&mut cluster, "blog", &[RULE]).unwrap();
        assert!(action(&cluster, 1).unwrap_err().contains("unknown entry point"));
    }

    #[test]
    fn default_rule_completes_a_router() {
        let default_rule = "Host(`{{ normalize .Name }}.test`)".into();
        let mut cluster = importing(&[], Imported { default_rule, ..Imported::default() });
        deploy(&mut cluster, "my_blog", &[".routers.a.tls=true"]).unwrap();
        assert_eq!(routes(&cluster.state)[0].rule.hosts(), ["my-blog.test"]);
    }

    #[test]
    fn routes_and_services_of_files_are_only_for_administrators() {
        let labels = [
            ("routers.nas@file.rule", "Host(`nas.test`)"),
            ("routers.nas@file.service", "nas@file"),
            ("services.nas@file.loadbalancer.servers[0].url", "http://192.0.2.1"),
        ];
        let labels = labels.map(|(key, value)| (format!("traefik.http.{key}"), value.to_owned()));
        let mut cluster = importing(&[], Imported { routes: labels.into(), ..Imported::default() });
        assert_eq!(routes(&cluster.state)[0].external_servers(), [("192.0.2.1".to_owned(), 80)]);

        let labels = [".routers.a.rule=Host(`shop.example.com`)", ".routers.a.service=nas@file"];
        deploy(&mut cluster, "shop_web", &labels).unwrap();
        assert!(action(&cluster, 1).is_err());
        assert_eq!(names(&cluster.state.view_of(["shop"])), ["a"]);
    }
}
