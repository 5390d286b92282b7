//! Describes where a project can be reached.

use shoal_api_types::v1::HttpRoute;
use shoal_api_types::{Port, Service, ServiceSpec};

use super::spec::is_public;
use crate::compose::Project;
use crate::placement;

/// The usual ports of SSH, mail, DNS, databases and message brokers, which get no URL.
const OTHER_PROTOCOLS: [u64; 14] =
    [22, 25, 53, 587, 993, 1433, 1883, 3306, 5432, 5672, 6379, 9092, 11211, 27017];

/// Lists the public ports of the project that its `deployed` specs do not have yet.
pub fn new_ports(project: &Project, deployed: &[ServiceSpec]) -> Vec<String> {
    let mut lines = Vec::new();
    for service in &project.services {
        let open =
            deployed.iter().find(|spec| spec.name() == service.name).map(public_ports).unwrap_or_default();
        let new = public_ports(&service.spec).into_iter().filter(|port| !open.contains(port));
        lines.extend(new.map(|port| format!("{}: {port}", service.key)));
    }
    lines
}

fn public_ports(spec: &ServiceSpec) -> Vec<String> {
    let describe = |port: &Port| {
        let published = port.published_port().filter(|number| *number != 0);
        let published = published.map_or_else(|| "a free port".to_owned(), |number| number.to_string());
        let place = match placement::of(spec, port) {
            "" if port.publish_mode() == "host" => "the hosts of its tasks",
            "" => "every host",
            addresses => addresses,
        };
        format!("{published} -> {}/{} on {place}", port.target_port().unwrap_or_default(), port.protocol())
    };

    spec.ports().iter().filter(|port| is_public(spec, port)).map(describe).collect()
}

/// Returns the addresses of a deployed service. `host` is the name or address of a node.
pub fn of_service(service: &Service, routes: &[HttpRoute], host: &str) -> Vec<String> {
    let mut addresses = Vec::new();
    for port in service.ports() {
        let (Some(published), Some(target)) = (port.published_port(), port.target_port()) else { continue };
        let host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };

        addresses.push(match (placement::of(service.spec(), port), port.protocol()) {
            ("", protocol) if port.publish_mode() == "host" => {
                format!("port {published}/{protocol} on the hosts of its tasks")
            }
            ("", "tcp") if matches!(target, 443 | 8443) => format!("https://{host}:{published}"),
            ("", "tcp") if !OTHER_PROTOCOLS.contains(&target) => format!("http://{host}:{published}"),
            ("", protocol) => format!("{host}:{published}/{protocol}"),
            (bound, protocol) => format!("port {published}/{protocol}, only on {bound} of the hosts"),
        });
    }

    for route in routes.iter().filter(|route| route.service == service.name()) {
        let remark = match route.status.as_str() {
            "ready" => String::new(),
            "off" => " (not served until an administrator runs `shoal ingress enable`)".to_owned(),
            status => format!(" ({status}: see `shoal route ls`)"),
        };
        addresses.extend(route.urls.iter().map(|url| format!("{url}{remark}")));
    }
    addresses
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::api::decode;
    use crate::compose::testing::compose_project;

    fn project(ports: &str) -> Project {
        compose_project(
            "shop",
            &[("compose.yaml", &format!("services: {{web: {{image: a, ports: [{ports}]}}}}"))],
        )
        .0
    }

    #[test]
    fn port_is_listed_when_it_becomes_public() {
        let first = project("'80:8000', '127.0.0.1:81:8001'");
        assert_eq!(new_ports(&first, &[]), ["web: 80 -> 8000/tcp on every host"]);

        let deployed = [first.services[0].spec.clone()];
        assert_eq!(
            new_ports(&project("'80:8000', '81:8001'"), &deployed),
            ["web: 81 -> 8001/tcp on every host"]
        );
    }

    #[test]
    fn only_reachable_web_ports_get_a_plain_url() {
        let spec = project("'80:80', '127.0.0.1:81:81', '5432:5432'").services.remove(0).spec;
        let service = decode(&json!({"Endpoint": {"Ports": spec.ports()}, "Spec": spec})).unwrap();
        let route = HttpRoute {
            service: "shop_web".into(),
            urls: vec!["https://a.test".into()],
            status: "no certificate".into(),
            ..HttpRoute::default()
        };

        let expected = [
            "http://[fd00::1]:80",
            "port 81/tcp, only on 127.0.0.1 of the hosts",
            "[fd00::1]:5432/tcp",
            "https://a.test (no certificate: see `shoal route ls`)",
        ];
        assert_eq!(of_service(&service, &[route], "fd00::1"), expected);
    }
}
