//! Fields that the next version adds to the real `ContainerSpec` and `Route`.

use shoal_agent::mesh::{IngressChange, Perimeter, PerimeterHost};
use shoal_state::ingress::routes;
use shoal_state::testkit;
use shoal_wire::codec::CodecError;
use shoal_wire::withhold::Withhold as _;

use super::*;

/// A reader for which every object is too new.
const ANCIENT: ShoalVersion = ShoalVersion::new(0, 0);

#[test]
fn new_fields_round_trip_in_their_own_format() {
    let spec = ContainerSpec { next_version_field: true, ..task_spec().container };
    let both = (spec, Route { next_version_field: true, ..route() });

    let encoded = codec::encode(&both, ShoalVersion::NEXT).unwrap();
    let current = codec::encode(&(task_spec().container, route()), ShoalVersion::CURRENT).unwrap();
    assert_eq!(encoded.len(), current.len() + 2);
    assert_eq!(codec::decode::<(ContainerSpec, Route)>(&encoded, ShoalVersion::NEXT).unwrap(), both);
}

#[test]
fn new_fields_are_never_dropped_for_an_older_reader() {
    let spec = ContainerSpec { next_version_field: true, ..task_spec().container };
    let route = Route { next_version_field: true, ..route() };
    for version in [ShoalVersion::BASE, ShoalVersion::CURRENT] {
        assert!(matches!(codec::encode(&spec, version), Err(CodecError::TooNew { .. })));
        assert!(matches!(codec::encode(&route, version), Err(CodecError::TooNew { .. })));
    }
}

#[test]
fn unreadable_http_route_still_matches_and_rejects_its_requests() {
    let mut service = testkit::service(1, "web");
    service.spec.labels.insert("shoal.route".into(), "example.com/admin:80".into());
    let mut state = State::default();
    let writes = vec![Write::ServiceCreate(service.into())];
    state.apply(1, 1, Command { writes, ..Command::default() }).unwrap();
    let route = routes(&state).remove(0);
    let change = IngressChange::Route((route.service, route.name.clone()), Some(Arc::new(route.clone())));
    assert_eq!(change.for_reader(ShoalVersion::BASE), change);

    let IngressChange::Route(_, Some(sent)) = change.for_reader(ANCIENT) else {
        panic!("the route was removed")
    };
    assert!(sent.rule == route.rule && sent.precedence() == route.precedence());
    assert!(sent.action.as_ref().is_err_and(|error| error.ends_with("upgrade this node")));
}

#[test]
fn unreadable_perimeter_keeps_its_hosts_and_closes_all_openings() {
    let ports = || [(Protocol::Tcp, 80)].into();
    let host =
        PerimeterHost { advertised: "10.0.0.1".parse().unwrap(), reported: Vec::new(), ports: ports() };
    let perimeter = Perimeter {
        hosts: [(node(1), host.clone())].into(),
        ingress: ports(),
        outbound: [("shop".into(), vec!["10.0.0.0/8".parse().unwrap()])].into(),
    };
    assert_eq!(perimeter.for_reader(ShoalVersion::BASE), perimeter);

    let hosts = [(node(1), PerimeterHost { ports: [].into(), ..host })].into();
    assert_eq!(perimeter.for_reader(ANCIENT), Perimeter { hosts, ..Perimeter::default() });
}
