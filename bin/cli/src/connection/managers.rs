//! Derives the addresses at which a client reaches the managers. Does no I/O.
//!
//! Only administrators set a node's role and labels, so a worker cannot add an address.

use std::net::SocketAddr;

use shoal_api_types::Node;
use shoal_api_types::v1::RemoteAccess;
use shoal_model::labels::SSH_LABEL;

use crate::host::{HOSTS_MAX, Host, SshHost, split_port};

fn managers(nodes: &[Node]) -> impl Iterator<Item = &Node> {
    nodes.iter().filter(|node| node.is_manager()).take(HOSTS_MAX)
}

/// Returns the managers' addresses for a client that is connected to `in_use`, as `HOST:PORT`.
pub(super) fn over_tls(nodes: &[Node], remote: &RemoteAccess, in_use: &str) -> Vec<Host> {
    let used_port = split_port(in_use).and_then(|(_, port)| port);
    let port = remote.cluster_port.filter(|port| Some(*port) == used_port).unwrap_or(remote.port);

    // `remote.endpoints` follows the Raft members, which lag behind a promotion or a demotion.
    let addresses = managers(nodes).filter_map(|node| node.addr().parse().ok());
    addresses.map(|ip| Host::Tls(SocketAddr::new(ip, port).to_string())).collect()
}

/// Returns the managers' addresses for a client that has the `known` hosts, and uses the first.
pub(super) fn over_ssh(nodes: &[Node], known: &[Host]) -> Vec<Host> {
    let labels: Vec<SshHost> =
        managers(nodes).filter_map(|node| SshHost::parse(node.labels().get(SSH_LABEL)?)).collect();
    let (socket, as_root) = match known.first() {
        Some(Host::Ssh(in_use)) => (in_use.socket.clone(), in_use.as_root),
        _ => (None, true),
    };

    // A label has the login of the administrator who added the host. Other users keep their own.
    let labeled = known.iter().find_map(|host| {
        let Host::Ssh(own) = host else { return None };
        Some((own, labels.iter().find(|label| label.host == own.host && label.port == own.port)?))
    });
    let own_login = labeled.filter(|(own, label)| own.user != label.user).map(|(own, _)| own);

    let address = |label: &SshHost| {
        let user = own_login.unwrap_or(label).user.clone();
        Host::Ssh(SshHost { user, socket: socket.clone(), as_root, ..label.clone() })
    };
    labels.iter().map(address).collect()
}

/// Updates the `known` hosts after the managers have changed from `before` to `now`. An address
/// that has never been a manager's is the user's choice, and stays.
pub(super) fn merge(known: &[Host], before: &[Host], now: &[Host]) -> Vec<Host> {
    let kept = known.iter().filter(|host| now.contains(host) || !before.contains(host));

    let mut hosts = Vec::new();
    for host in kept.chain(now) {
        if hosts.len() < HOSTS_MAX && !hosts.contains(host) {
            hosts.push(host.clone());
        }
    }
    hosts
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn hosts(list: &str) -> Vec<Host> {
        list.split_whitespace().map(|host| host.parse().unwrap()).collect()
    }

    fn nodes() -> Vec<Node> {
        let node = |role: &str, label: &str, addr: &str| json!({"Spec": {"Role": role, "Labels": {SSH_LABEL: label}}, "Status": {"Addr": addr}});
        let nodes = [
            node("manager", "root@a", "10.0.0.1"),
            node("manager", "ubuntu@b:2222", "fd00::2"),
            node("manager", "-oProxyCommand=id", "example.com"),
            node("worker", "root@w", "10.0.0.4"),
        ];
        serde_json::from_value(json!(nodes)).unwrap()
    }

    #[test]
    fn workers_and_invalid_labels_add_no_address() {
        let found = over_ssh(&nodes(), &hosts("ssh://root@a/s"));

        assert_eq!(found, hosts("ssh://root@a/s ssh://ubuntu@b:2222/s"));
    }

    #[test]
    fn personal_login_applies_to_all_managers() {
        let found = over_ssh(&nodes(), &hosts("ssh://me@demoted ssh://me@a"));

        assert_eq!(found, hosts("ssh://me@a ssh://me@b:2222"));
    }

    #[test]
    fn tls_addresses_keep_the_cluster_endpoint_but_not_the_port_of_a_tunnel() {
        let remote = RemoteAccess { port: 1, cluster_port: Some(2), ..RemoteAccess::default() };

        assert_eq!(over_tls(&nodes(), &remote, "localhost:9"), hosts("tcp://10.0.0.1:1 tcp://[fd00::2]:1"));
        assert_eq!(over_tls(&nodes(), &remote, "a:2"), hosts("tcp://10.0.0.1:2 tcp://[fd00::2]:2"));
    }

    #[test]
    fn only_former_managers_are_dropped() {
        let known = hosts("tcp://balancer:1 tcp://a:1 tcp://b:1");

        let merged = merge(&known, &hosts("tcp://a:1 tcp://b:1"), &hosts("tcp://c:1 tcp://b:1"));

        assert_eq!(merged, hosts("tcp://balancer:1 tcp://b:1 tcp://c:1"));
    }

    #[test]
    fn merged_list_stays_within_the_limit() {
        let many: Vec<Host> = (1..100).map(|port| Host::Tls(format!("a:{port}"))).collect();

        assert_eq!(merge(&many[..3], &[], &many), many[..HOSTS_MAX]);
    }
}
