//! The `shoal network` commands.

use std::time::Duration;

use serde_json::{Value, json};
use shoal_api_types::v1::operations::{ListConnections, ListServiceAddresses};
use shoal_api_types::v1::{Connection, NetworkAddresses, ServiceAddresses};
use shoal_api_types::{
    self as types, Ipam, IpamConfig, Map, Network, NetworkCreated, NetworkService, NetworksPruned, Port,
};

use crate::args::{ListArgs, NetworkCommand, NetworkCreate};
use crate::client::{Client, encode, filters};
use crate::error::{CliError, Outcome};
use crate::objects::{WithJson, decode, get_list, optional_map, without_json};
use crate::output::{self, Format};

/// How long the nodes look for refused connections.
const WATCH_TIME: Duration = Duration::from_secs(3);

pub(crate) async fn run(client: &Client, subcommand: NetworkCommand) -> Outcome {
    match subcommand {
        NetworkCommand::Create(flags) => create(client, &flags).await,
        NetworkCommand::Ls { list } => ls(client, list).await,
        NetworkCommand::Inspect { networks, verbose, pretty, .. } => {
            inspect(client, &networks, verbose, pretty).await
        }
        NetworkCommand::Names { service, list } => names(client, service.as_deref(), list).await,
        NetworkCommand::Connections { stack, format } => connections(client, stack, format).await,
        NetworkCommand::Prune { filter } => prune(client, &filter).await,
        NetworkCommand::Rm { networks } => {
            for network in networks {
                client.delete(&format!("/networks/{}", encode(&network))).await?;
                output::print(&network);
            }
            Ok(())
        }
    }
}

async fn connections(client: &Client, stack: Option<String>, format: Format) -> Outcome {
    client.call(ListConnections { stack: stack.clone() }).await?;
    tokio::time::sleep(WATCH_TIME).await;
    let found = client.call(ListConnections { stack }).await?;

    if format == Format::Json {
        output::print(&output::json(&found.connections));
    } else {
        let rows = Vec::from_iter(found.connections.iter().map(connection_row));
        let headings = ["CLIENT", "SERVER", "PORT", "OPEN", "COMPLETED", "FAILED", "ERROR"];
        output::print(&output::untruncated_table(&headings, &rows));
    }

    for warning in &found.warnings {
        print_status!("warning: {warning}");
    }
    Ok(())
}

fn connection_row(connection: &Connection) -> Vec<String> {
    let Connection { client, server, open, completed, failed, error, .. } = connection;
    let counts =
        [open, completed, failed].map(|count| if *count == 0 { "-".to_owned() } else { count.to_string() });

    [client.label(), server.label(), connection.port_text()]
        .into_iter()
        .chain(counts)
        .chain([error.clone()])
        .collect()
}

async fn create(client: &Client, flags: &NetworkCreate) -> Outcome {
    let created = client.post("/networks/create", &create_body(flags)?).await?;
    let created = decode::<NetworkCreated>(&created)?;
    if !created.warning.is_empty() {
        print_status!("warning: {}", created.warning);
    }
    output::print(&created.id);
    Ok(())
}

/// Builds the body of `POST /networks/create`.
pub(crate) fn create_body(flags: &NetworkCreate) -> Outcome<Value> {
    if flags.gateway.len() > flags.subnet.len() {
        return Err(CliError::Usage("each --gateway requires a matching --subnet".into()));
    }
    if flags.ip_range.len() > flags.subnet.len() {
        return Err(CliError::Usage("each --ip-range requires a matching --subnet".into()));
    }
    let subnets = flags.subnet.iter().enumerate().map(|(index, subnet)| IpamConfig {
        subnet: Some(subnet.clone()),
        gateway: flags.gateway.get(index).map(ToString::to_string),
        ip_range: flags.ip_range.get(index).cloned(),
        ..IpamConfig::default()
    });
    let ipam = Ipam { config: Some(subnets.collect()), ..Ipam::default() };
    let request = types::NetworkCreate {
        name: Some(flags.name.clone()),
        driver: Some(flags.driver.clone()),
        scope: Some("swarm".to_owned()),
        config_from: flags.config_from.clone().map(|name| types::ConfigReference { network: Some(name) }),
        attachable: flags.attachable.then_some(true),
        internal: flags.internal.then_some(true),
        enable_ipv6: flags.ipv6.then_some(true),
        ipam: (!flags.subnet.is_empty()).then_some(ipam),
        labels: optional_map(&flags.label),
        options: optional_map(&flags.opt),
        ..types::NetworkCreate::default()
    };
    Ok(json!(request))
}

async fn ls(client: &Client, list: ListArgs) -> Outcome {
    let networks: Vec<WithJson<Network>> = get_list(client, "/networks").await?;
    if list.quiet {
        networks.iter().for_each(|network| output::print(network.id()));
    } else if list.format == Format::Json {
        output::print(&output::json(&networks));
    } else {
        output::print(&table(&without_json(networks)));
    }
    Ok(())
}

/// Formats the table of `network ls`.
pub(crate) fn table(networks: &[Network]) -> String {
    let row = |network: &Network| {
        let ranges: Vec<&str> = network.subnets().iter().map(IpamConfig::subnet).collect();
        vec![
            network.id().chars().take(12).collect(),
            network.name().to_owned(),
            network.driver().to_owned(),
            network.scope().to_owned(),
            ranges.join(", "),
        ]
    };
    let mut rows: Vec<Vec<String>> = networks.iter().map(row).collect();
    rows.sort_by(|a, b| a[1].cmp(&b[1]));
    output::table(&["ID", "NAME", "DRIVER", "SCOPE", "SUBNET"], &rows)
}

async fn inspect(client: &Client, networks: &[String], verbose: bool, pretty: bool) -> Outcome {
    let mut found = Vec::new();
    for network in networks {
        let path = format!("/networks/{}?verbose={}", encode(network), verbose || pretty);
        found.push(client.get_as::<WithJson<Network>>(&path).await?);
    }
    if pretty {
        found.iter().for_each(|network| output::print(&describe(network)));
    } else {
        output::print(&output::json(&found));
    }
    Ok(())
}

fn describe(network: &Network) -> String {
    let range = |range: &IpamConfig| {
        let ip_range = range.ip_range();
        let ip_range =
            if ip_range.is_empty() { String::new() } else { format!(", addresses from {ip_range}") };
        format!("{} (gateway {}{ip_range})", range.subnet(), range.gateway())
    };
    let pairs =
        |map: &Map| map.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(" ");
    let flags = [
        ("internal", network.is_internal()),
        ("attachable", network.is_attachable()),
        ("enableipv6", network.has_ipv6()),
    ];
    let flags = flags.into_iter().filter_map(|(flag, is_set)| is_set.then_some(flag));
    let services = network.services.iter().flatten();
    let service = |(name, service): (&String, &NetworkService)| {
        let tasks = service.tasks().len();
        let address = match service.vip() {
            "" => String::new(),
            address => format!("{address}, "),
        };
        format!("{name} ({address}{tasks} tasks)")
    };
    let lines = [
        ("ID", network.id().to_owned()),
        ("Name", network.name().to_owned()),
        ("Driver", network.driver().to_owned()),
        ("Scope", network.scope().to_owned()),
        ("Ranges", network.subnets().iter().map(range).collect::<Vec<_>>().join(", ")),
        ("Is", flags.collect::<Vec<_>>().join(" ")),
        ("Labels", pairs(network.labels())),
        ("Options", pairs(network.options())),
        ("Services", services.map(service).collect::<Vec<_>>().join(", ")),
        ("Created", network.created().to_owned()),
    ];
    lines.iter().filter(|(_, v)| !v.is_empty()).map(|(name, value)| format!("{name:<14}{value}\n")).collect()
}

async fn names(client: &Client, service: Option<&str>, list: ListArgs) -> Outcome {
    let query = ListServiceAddresses { service: service.map(str::to_owned) };
    if list.format == Format::Json && !list.quiet {
        output::print(&output::json(&client.call_json(query).await?));
        return Ok(());
    }
    let services = client.call(query).await?;
    if list.quiet {
        services.iter().for_each(|service| output::print(&service.id));
    } else {
        output::print(&names_table(&services));
    }
    Ok(())
}

/// Formats the table of `network names`: each service with its virtual IPs, followed by its tasks.
fn names_table(services: &[ServiceAddresses]) -> String {
    let ports = |ports: &[Port]| ports.iter().map(port).collect::<Vec<_>>().join(", ");
    let address = |network: &NetworkAddresses| match network.virtual_addresses.as_slice() {
        [] => network.name.clone(),
        addresses => format!("{} {}", network.name, addresses.join(", ")),
    };
    let mut services: Vec<&ServiceAddresses> = services.iter().collect();
    services.sort_by_key(|service| &service.name);
    let mut rows = Vec::new();
    for service in services {
        rows.push(vec![
            service.name.clone(),
            service.networks.iter().map(address).collect::<Vec<_>>().join(", "),
            String::new(),
            String::new(),
            String::new(),
            ports(&service.ports),
        ]);
        for task in &service.tasks {
            rows.push(vec![
                format!(" {}", task.name),
                task.addresses.join(", "),
                task.node.clone(),
                task.health.clone(),
                if task.takes_traffic { "yes" } else { "no" }.to_owned(),
                ports(&task.ports),
            ]);
        }
    }
    output::table(&["NAME", "ADDRESSES", "NODE", "HEALTH", "TRAFFIC", "PORTS"], &rows)
}

fn port(port: &Port) -> String {
    let published = port.published_port.map_or_else(|| "*".to_owned(), |number| number.to_string());
    let target = port.target_port.unwrap_or_default();
    format!("{published}->{target}/{}", port.protocol.as_deref().unwrap_or_default())
}

async fn prune(client: &Client, wanted: &[(String, String)]) -> Outcome {
    let keys: std::collections::BTreeSet<&str> = wanted.iter().map(|(key, _)| key.as_str()).collect();
    let values = |key: &str| -> Vec<&str> {
        wanted.iter().filter(|(name, _)| name == key).map(|(_, value)| value.as_str()).collect()
    };
    let all: Vec<(&str, Vec<&str>)> = keys.into_iter().map(|key| (key, values(key))).collect();
    let all: Vec<(&str, &[&str])> = all.iter().map(|(key, values)| (*key, values.as_slice())).collect();
    let pruned = client.post(&format!("/networks/prune?{}", filters(&all)), &Value::Null).await?;
    decode::<NetworksPruned>(&pruned)?.names().iter().for_each(|name| output::print(name));
    Ok(())
}

/// Resolves network names to IDs, so that they can be compared with the IDs that the node returns.
pub(crate) async fn ids(client: &Client, targets: &[String]) -> Outcome<Vec<String>> {
    let mut ids = Vec::with_capacity(targets.len());
    for target in targets {
        let network: Network = client.get_as(&format!("/networks/{}?scope=swarm", encode(target))).await?;
        ids.push(network.id().to_owned());
    }
    Ok(ids)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::fixture;

    #[test]
    fn pretty_inspect_shows_subnets_flags_and_services() {
        let network = json!({"Id": "9", "Name": "back", "Driver": "overlay", "Scope": "swarm", "Internal": true, "EnableIPv6": false,
            "IPAM": {"Config": [{"Subnet": "10.7.0.0/24", "Gateway": "10.7.0.1", "IPRange": "10.7.0.128/25"}]},
            "Labels": {"a": "b"}, "Services": {"web": {"VIP": "10.7.0.2", "Tasks": [{}, {}]}, "db": {"VIP": "", "Tasks": []}}});
        let text = describe(&fixture(network));
        assert!(
            text.contains("Ranges        10.7.0.0/24 (gateway 10.7.0.1, addresses from 10.7.0.128/25)\n"),
            "{text}"
        );
        assert!(text.contains("Is            internal\nLabels        a=b\n"), "{text}");
        assert!(text.contains("Services      db (0 tasks), web (10.7.0.2, 2 tasks)\n"), "{text}");
    }

    #[test]
    fn names_table_lists_virtual_ips_and_tasks() {
        let port =
            json!({"Protocol": "tcp", "TargetPort": 80, "PublishedPort": 8080, "PublishMode": "ingress"});
        let task = |slot: u8, health: &str, takes: bool| {
            json!({"Name": format!("web.{slot}.x"), "Node": "h1", "Addresses": [format!("10.128.0.{slot}")],
                "Health": health, "TakesTraffic": takes, "Ports": []})
        };
        let services = [
            json!({"Name": "web", "Ports": [port], "Tasks": [task(3, "healthy", true), task(4, "starting", false)],
                "Networks": [{"Name": "back", "VirtualAddresses": ["10.128.0.2"]}, {"Name": "more", "VirtualAddresses": []}]}),
            json!({"Name": "api", "Networks": [], "Ports": [], "Tasks": []}),
        ];
        let shown = names_table(&services.map(|service| serde_json::from_value(service).unwrap()));
        let lines: Vec<&str> = shown.lines().map(str::trim_end).collect();
        assert_eq!(lines[1], "api", "{shown}");
        assert!(lines[2].starts_with("web ") && lines[2].contains("back 10.128.0.2, more"), "{shown}");
        assert!(lines[2].ends_with("8080->80/tcp"), "{shown}");
        assert!(
            lines[3].starts_with(" web.3.x   10.128.0.3") && lines[3].ends_with("h1     healthy    yes"),
            "{shown}"
        );
        assert!(lines[4].ends_with("h1     starting   no"), "{shown}");
    }

    #[test]
    fn network_table_is_sorted_and_shows_subnets() {
        let ranges = json!([{"Subnet": "10.128.0.0/20"}, {"Subnet": "fd00::/64"}]);
        let networks = [
            json!({"Id": "0123456789abcdef", "Name": "web", "Driver": "overlay", "Scope": "swarm", "IPAM": {"Config": ranges}}),
            json!({"Id": "f0", "Name": "host", "Driver": "host", "Scope": "local", "IPAM": {"Config": null}}),
        ];
        let text = table(&networks.map(fixture));
        let lines: Vec<&str> = text.lines().collect();
        assert!(lines[1].starts_with("f0") && lines[1].ends_with("host      local"), "{text}");
        assert!(lines[2].starts_with("0123456789ab   web "), "{text}");
        assert!(lines[2].ends_with("swarm   10.128.0.0/20, fd00::/64"), "{text}");
    }
}
