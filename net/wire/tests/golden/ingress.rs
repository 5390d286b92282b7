//! The records and messages of the HTTP ingress.

use shoal_agent::mesh::{IngressChange, IngressConfig, IngressRoster, IngressUpdate, Origins};
use shoal_state::ingress::*;
use shoal_wire::withhold::Withhold as _;

use super::*;

const MIDDLEWARES: &str = "a.addprefix.prefix=/a b.basicauth.users=a:{SHA}qUqP5cyxm6YcTAhz05Hph5gvu9M= c.compress=true \
    d.forwardauth.address=https://a.test/b e.headers.accesscontrolalloworiginlist=* f.ipallowlist.sourcerange=::1 \
    g.redirectregex.regex=a g.redirectregex.replacement=b h.redirectscheme.scheme=https i.replacepath.path=/a \
    j.stripprefix.prefixes=/a";
const RULE: &str = "Host(`a`) && !HostRegexp(`b`) || Path(`/c`) || PathPrefix(`/d`) || PathRegexp(`e`) || Method(`GET`) \
    || Header(`f`, `g`) || HeaderRegexp(`h`, `i`) || Query(`j`, `k`) || QueryRegexp(`l`, `m`) || ClientIP(`::1`)";

/// Also checks that a snapshot restores the records.
pub(crate) fn ingress() -> Vec<u8> {
    let mut settings =
        IngressSettings { is_enabled: true, reads_traefik_labels: true, ..IngressSettings::default() };
    settings.middlewares = MIDDLEWARES
        .split(' ')
        .filter_map(|it| it.split_once('='))
        .map(|(key, value)| (key.into(), value.into()))
        .collect();
    let (provider, zones, delay) =
        (DnsProvider::Rfc2136("a:53".into()), vec!["b".into()], Duration::from_secs(1));
    settings.acme.dns = Some(DnsSettings { provider, zones, secret: "c".into(), delay });
    let (key, challenge) =
        (Secret(vec![1]), Some(Challenge::Http { token: "d".into(), response: "e".into() }));
    let (chain, names, source) = (vec![vec![2]], vec!["a".into()], Source::Acme("f".into()));
    let issued = Issued {
        chain,
        key: key.clone(),
        names,
        issuer: "g".into(),
        not_before: Timestamp(3),
        not_after: Timestamp(4),
        source,
    };
    let certificate = Certificate {
        issued: Some(Arc::new(issued)),
        order: Some(Order { directory: "f".into(), url: "h".into(), key: key.clone(), challenge }),
        failure: Some(Failure { cause: "i".into(), count: 5, retry_at: Timestamp(6), settings: Some(7) }),
        ..Certificate::default()
    };
    let mut service = shoal_state::testkit::service(1, "web");
    let labels = [
        ("shoal.route", "b/c:80"),
        ("shoal.route.middlewares", "a,b,c,d,e,f,g,h,i,j"),
        ("shoal.route.sticky", "true"),
        ("traefik.enable", "true"),
        ("traefik.http.routers.a.rule", RULE),
    ];
    service.spec.labels = labels.map(|(key, value)| (key.into(), value.into())).into();
    let writes = vec![
        IngressWrite::Settings(settings).into(),
        IngressWrite::Account(Some(AcmeAccount {
            directory: "f".into(),
            email: "j".into(),
            credentials: key,
        }))
        .into(),
        IngressWrite::Certificate("a".into(), certificate).into(),
        Write::ServiceCreate(service.into()),
    ];
    let mut state = State::default();
    state.apply(0, 1, Command { writes: writes.clone(), ..Command::default() }).unwrap();
    assert_eq!(decoded(&records(&state)), state);
    let with_fixed_error =
        |route: HttpRoute| Arc::new(HttpRoute { action: route.action.map_err(|_| "l".to_owned()), ..route });
    let config = IngressConfig::of(&state, &Vec::from_iter(routes(&state).into_iter().map(with_fixed_error)));
    assert!(
        config.routes.values().any(|route| route.action.as_ref().is_ok_and(|it| it.middlewares.len() == 10))
    );
    let update = ToNode::Ingress(IngressUpdate {
        changes: config.changes_since(None),
        completes: Some(8),
        roster: None,
    });
    let rest = (
        IngressWrite::RemoveCertificate("a".into(), 9),
        ApplyError::InvalidRoute("k".into()),
        FromNode::IngressApplied(8),
    );
    bytes(&(writes, records(&state), update, rest))
}

pub(crate) fn callers() -> Vec<u8> {
    let roster = IngressRoster { nodes: [node(1)].into(), has_tenants: true };
    let origins = Origins {
        ingress_nodes: Some(roster.nodes.clone()),
        hosts: [(node(1), ["10.0.0.1".parse().unwrap()].into())].into(),
        advertised: ["10.0.0.1".parse().unwrap()].into(),
        bridges: vec!["172.18.0.1/16".parse().unwrap()],
    };
    let update = IngressUpdate { changes: Vec::new(), completes: Some(2), roster: Some(roster) };
    let settings = IngressSettings { dashboard_middlewares: vec!["a".into()], ..IngressSettings::default() };
    codec::encode(&(update, origins, settings), ShoalVersion::new(0, 4)).unwrap()
}

/// Also checks that a node of 0.3 gets each of the routes as one that rejects its requests.
pub(crate) fn limits_and_servers() -> Vec<u8> {
    let mut settings = IngressSettings::default();
    let shared = [("a.inflightreq.amount", "1"), ("b.errors.status", "404"), ("b.errors.service", "c")];
    settings.middlewares.extend(shared.map(|(key, value)| (key.to_owned(), value.to_owned())));
    let state = State::default().with_ingress(settings);

    let mut actions = Vec::new();
    for (key, value) in [
        ("middlewares", "a"),
        ("middlewares", "b"),
        ("rate-limit", "2/1s"),
        ("max-body", "3"),
        ("servers", "https://d"),
    ] {
        let mut service = shoal_state::testkit::service(1, "web");
        service.spec.labels.insert("shoal.route".into(), "e:80".into());
        service.spec.labels.insert(format!("shoal.route.{key}"), value.into());
        let route = Arc::new(routes_of(&state, None, &service).remove(0));

        let change = IngressChange::Route((None, String::new()), Some(Arc::clone(&route)));
        assert!(matches!(codec::encode(&change, ShoalVersion::BASE), Err(codec::CodecError::TooNew { .. })));
        let sent = change.for_reader(ShoalVersion::BASE);
        assert!(
            matches!(sent, IngressChange::Route(_, Some(it)) if it.rule == route.rule && it.action.is_err())
        );
        actions.push(route.action.clone().unwrap());
    }
    codec::encode(&actions, ShoalVersion::new(0, 4)).unwrap()
}

pub(crate) fn tls() -> Vec<u8> {
    let mut service = shoal_state::testkit::service(1, "mail");
    service.spec.labels.insert("shoal.route".into(), "a:443/tls".into());
    let routes = routes_of(&State::default(), None, &service);

    let certificate = Certificate { prefers_tls: true, ..Certificate::default() };
    let mut config = IngressConfig::default();
    config.tls_challenges.insert("b".into(), "c".into());

    let all = (routes, certificate, Challenge::TlsAlpn("c".into()), config.changes_since(None), config);
    codec::encode(&all, ShoalVersion::new(0, 4)).unwrap()
}

pub(crate) fn imported() -> Vec<u8> {
    use shoal_model::ingress::{EntryPoint, Imported};

    let entry_point =
        EntryPoint { middlewares: vec!["a".into()], is_default: true, has_tls: false, redirects: true };
    let imported = Imported {
        service: "b".into(),
        constraint: Some("Label(`c`, `d`)".parse().unwrap()),
        default_rule: "e".into(),
        entry_points: [("f".into(), entry_point)].into(),
        tls_options: vec!["g".into()],
        routes: [("h".into(), "i".into())].into(),
    };
    let mut settings =
        IngressSettings { default_middlewares: vec!["j".into()], ..IngressSettings::default() };
    settings.traefik.imported = Some(imported.into());
    codec::encode(&settings, ShoalVersion::new(0, 4)).unwrap()
}

/// The entry name, and what nodes report about dead tasks and paths.
pub(crate) fn entry_name() -> Vec<u8> {
    use shoal_agent::mesh::{EntryZone, Options};
    use shoal_agent::overlay::NodePath;
    use shoal_agent::traffic::{Outlier, ProbeFailure, RouteReport};

    let (node, task) = (NodeId::from_u128(1), TaskId::from_u128(2));
    let entry = EntryName { name: "entry.a.test".into(), name_servers: vec!["ns.a.test".into()] };
    let settings = IngressSettings { entry: Some(entry.clone()), ..IngressSettings::default() };
    let zone = EntryZone { entry, addresses: [(node, vec![[192, 0, 2, 1].into()])].into() };

    let report = RouteReport {
        outliers: vec![Outlier { task, port: 80, failure: ProbeFailure::Unreachable, is_ejected: true }],
        blocked_paths: vec![NodePath { node, has_traffic: true }],
        ..RouteReport::default()
    };
    let options = Options { is_updating: true, ..Options::default() };

    assert!(codec::encode(&settings, ShoalVersion::new(0, 4)).is_err(), "an older node would not answer");
    codec::encode(&(settings, zone, report, options), ShoalVersion::new(0, 5)).unwrap()
}
