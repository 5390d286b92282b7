//! The `shoal port` commands.

use std::collections::BTreeSet;

use shoal_api_types::v1::operations::ListPorts;
use shoal_api_types::v1::{Container, PublishedPort, PublishedPorts};

use crate::args::{ListArgs, PortCommand};
use crate::client::Client;
use crate::error::Outcome;
use crate::output::{self, Format};

pub(crate) async fn run(client: &Client, subcommand: PortCommand) -> Outcome {
    let PortCommand::Ls { service, list } = subcommand;
    ls(client, service.as_deref(), list).await
}

async fn ls(client: &Client, service: Option<&str>, list: ListArgs) -> Outcome {
    let query = ListPorts { service: service.map(str::to_owned) };
    if list.format == Format::Json && !list.quiet {
        output::print(&output::json(&client.call_json(query).await?));
        return Ok(());
    }
    let PublishedPorts { ports, containers, .. } = client.call(query).await?;
    if list.quiet {
        let of_containers = containers.iter().flat_map(|container| &container.ports);
        let of_containers = of_containers.map(|port| format!("{}/{}", port.published_port, port.protocol));
        let mut seen = BTreeSet::new();
        let all = ports.iter().map(published).chain(of_containers);
        all.filter(|port| seen.insert(port.clone())).for_each(|port| output::print(&port));
        return Ok(());
    }
    output::print(&table(&ports));
    if !containers.is_empty() {
        output::print(&format!("\n{}", container_table(&containers)));
    }
    Ok(())
}

fn published(port: &PublishedPort) -> String {
    format!("{}/{}", port.published_port, port.protocol)
}

/// Formats the host addresses that a port is published on, or `*` for all.
fn at(addresses: &[String]) -> String {
    if addresses.is_empty() { "*".to_owned() } else { addresses.join(",") }
}

/// Returns the port's status on this host.
fn here(port: &PublishedPort) -> &str {
    match port.error.as_str() {
        "" if port.listening_at.is_empty() => "no such address",
        "" => "listening",
        error => error,
    }
}

fn table(ports: &[PublishedPort]) -> String {
    let row = |port: &PublishedPort| {
        vec![
            published(port),
            at(&port.host_addresses),
            port.service.clone(),
            port.target_port.to_string(),
            port.backends.to_string(),
            port.open_connections.to_string(),
            port.connections.to_string(),
            port.refused_connections.to_string(),
            port.retries.to_string(),
            here(port).to_owned(),
        ]
    };
    let rows: Vec<_> = ports.iter().map(row).collect();
    let headings =
        ["PORT", "AT", "SERVICE", "TARGET", "TASKS", "OPEN", "TOTAL", "REFUSED", "RETRIES", "HERE"];
    output::table(&headings, &rows)
}

fn container_table(containers: &[Container]) -> String {
    let rows = containers.iter().flat_map(|container| {
        container.ports.iter().map(|port| {
            vec![
                format!("{}/{}", port.published_port, port.protocol),
                at(&port.host_addresses),
                container.name.clone(),
                port.target_port.to_string(),
                container.state.clone(),
                if port.publish_mode == "ingress" { "all".to_owned() } else { container.node.clone() },
            ]
        })
    });
    output::table(&["PORT", "AT", "CONTAINER", "TARGET", "STATE", "NODES"], &rows.collect::<Vec<_>>())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn table_shows_why_port_is_not_listening() {
        let ports = [
            json!({"Service": "web", "Protocol": "tcp", "PublishedPort": 80, "TargetPort": 8080, "Backends": 3}),
            json!({"Service": "db", "Protocol": "tcp", "PublishedPort": 5432, "Error": "in use"}),
            json!({"Service": "in", "Protocol": "udp", "PublishedPort": 53, "HostAddresses": ["10.0.0.0/8", "::1"], "ListeningAt": []}),
        ];
        let text = table(&ports.map(|port| serde_json::from_value(port).unwrap()));
        assert!(text.contains("80/tcp     *                web       8080     3"), "{text}");
        let last = text.lines().nth(3).unwrap_or_default();
        assert!(last.contains("10.0.0.0/8,::1") && last.ends_with("no such address"), "{text}");
        assert!(text.lines().nth(2).is_some_and(|line| line.ends_with("in use")), "{text}");
    }
}
