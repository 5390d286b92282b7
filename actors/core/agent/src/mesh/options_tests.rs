use std::sync::Arc;
use std::time::Duration;

use shoal_model::{Balance, EndpointSpec, ServiceMode, ServiceSpec};

use super::Options;

fn options(labels: &[(&str, &str)]) -> Options {
    Options::of(&ServiceSpec {
        name: "web".into(),
        labels: labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect(),
        mode: ServiceMode::Replicated { replicas: 1 },
        task: Arc::default(),
        update: None,
        rollback: None,
        endpoint: EndpointSpec::default(),
    })
}

#[test]
fn invalid_stored_label_does_not_affect_other_options() {
    let options = options(&[("shoal.balance", "local"), ("shoal.drain", "soon")]);
    assert_eq!((options.balance, options.drain), (Balance::Local, Duration::from_secs(60)));
}

#[test]
fn drain_is_delayed_only_for_services_that_a_proxy_polls() {
    let port = ("traefik.http.services.web.loadbalancer.server.port", "80");
    for (labels, seconds) in [
        (&[][..], 0),
        (&[port], 20),
        (&[port, ("traefik.enable", "False")], 0),
        (&[port, ("traefik.swarm.lbswarm", "true")], 0),
        (&[port, ("traefik.docker.lbswarm", "true")], 0),
        (&[port, ("traefik.swarm.lbswarm", "false")], 20),
        (&[port, ("shoal.drain", "5s")], 5),
        (&[port, ("shoal.drain.delay", "0s")], 0),
        (&[("shoal.drain.delay", "35s")], 35),
    ] {
        assert_eq!(options(labels).drain_delay.as_secs(), seconds, "{labels:?}");
    }
}

#[test]
fn drain_label_counts_as_set_even_with_the_default_value() {
    assert!(!options(&[]).is_drain_set && options(&[("shoal.drain", "60s")]).is_drain_set);
}
