//! The `shoal container` commands and `shoal plan container`.

use serde_json::{Map, Value, json};
use shoal_api_types::v1::{Container, ContainerExplanation, ContainerPort};
use shoal_core::model::SHORT_ID_LEN;
use shoal_core::units;

use super::explain;
use crate::args::{ContainerCommand, ListArgs, PlanFlags, RunArgs};
use crate::client::{Client, encode};
use crate::error::{CliError, Outcome};
use crate::objects::{WithJson, decode, get_list, without_json};
use crate::output::{self, Format, items, text};
use crate::spec::placement::HOST_IPS;

pub(crate) async fn run(client: &Client, subcommand: ContainerCommand) -> Outcome {
    match subcommand {
        ContainerCommand::Ls { node, no_trunc, list } => ls(client, node.as_deref(), no_trunc, list).await,
        ContainerCommand::Explain { container, all, format } => {
            let response = client.get(&format!("/shoal/v1/explain?container={}", encode(&container))).await?;
            print_explanation(&response, all, format, |found| match (found.node.as_str(), &found.name) {
                (_, name) if !found.message.is_empty() => format!("{name} is waiting: {}", found.message),
                ("", name) => format!("{name} is waiting for a node."),
                (node, name) => format!("{name} is on {node}. Placement in the current state:"),
            })
            .map(drop)
        }
    }
}

/// Fetches the containers of all nodes, or of one.
pub(crate) async fn list(client: &Client, node: Option<&str>) -> Outcome<Vec<WithJson<Container>>> {
    let query = node.map(|node| format!("?node={}", encode(node))).unwrap_or_default();
    get_list(client, &format!("/shoal/v1/containers{query}")).await
}

async fn ls(client: &Client, node: Option<&str>, no_trunc: bool, flags: ListArgs) -> Outcome {
    let containers = list(client, node).await?;
    if flags.quiet {
        containers.iter().for_each(|container| output::print(&container.id));
    } else if flags.format == Format::Json {
        output::print(&output::json(&containers));
    } else {
        output::print(&table(&without_json(containers), no_trunc));
    }
    Ok(())
}

pub(crate) fn table(containers: &[Container], no_trunc: bool) -> String {
    let row = |container: &Container| {
        let (cpus, memory) = (container.nano_cpus, container.memory_bytes);
        let cpus = (cpus > 0).then(|| format!("{} CPU", cpus as f64 / 1e9));
        let memory = (memory > 0).then(|| units::format_size(memory as f64));
        vec![
            container.id.chars().take(if no_trunc { usize::MAX } else { SHORT_ID_LEN }).collect(),
            container.name.clone(),
            container.image.clone(),
            container.node.clone(),
            match container.health.as_str() {
                "" => container.state.clone(),
                health => format!("{} ({health})", container.state),
            },
            container.ports.iter().map(port).collect::<Vec<_>>().join(", "),
            cpus.into_iter().chain(memory).collect::<Vec<_>>().join(", "),
            match container.generation {
                0 => container.reschedule.clone(),
                times => format!("{} ({})", container.reschedule, output::counted(times, "time")),
            },
            container.message.clone(),
        ]
    };
    let rows: Vec<_> = containers.iter().map(row).collect();
    let headings = ["ID", "NAME", "IMAGE", "NODE", "STATE", "PORTS", "RESERVED", "RESCHEDULE", "MESSAGE"];
    if no_trunc { output::untruncated_table(&headings, &rows) } else { output::table(&headings, &rows) }
}

/// Formats a port, with `*:` in front if it is open on all nodes.
fn port(port: &ContainerPort) -> String {
    let nodes = if port.publish_mode == "ingress" { "*:" } else { "" };
    format!("{nodes}{}->{}/{}", port.published_port, port.target_port, port.protocol)
}

/// Prints where a container would be placed.
///
/// # Errors
/// Fails if no node is suitable, as `docker run` would.
pub(crate) async fn plan(client: &Client, args: &RunArgs, flags: &PlanFlags) -> Outcome {
    if flags.out.is_some() {
        return Err(CliError::Usage("a container plan cannot be saved: omit --out".into()));
    }
    let query = args.name.as_ref().map(|name| format!("?name={}", encode(name))).unwrap_or_default();
    let response = client.post(&format!("/shoal/v1/explain/container{query}"), &create_body(args)).await?;
    let name = args.name.as_deref().unwrap_or("The container");
    let found = print_explanation(&response, flags.all, flags.format, |found| match found.node.as_str() {
        "" => format!("{name} cannot be placed."),
        node => format!("{name} would be created on {node}."),
    })?;
    if found.node.is_empty() { Err(CliError::Failed(found.message)) } else { Ok(()) }
}

fn print_explanation(
    response: &Value,
    all: bool,
    format: Format,
    headline: impl FnOnce(&ContainerExplanation) -> String,
) -> Outcome<ContainerExplanation> {
    let found: ContainerExplanation = decode(response)?;
    output::print(&match format {
        Format::Json => output::json(response),
        Format::Table => format!("{}\n{}", headline(&found), explain::nodes(None, &found.placement, all)),
    });
    Ok(found)
}

/// Builds the body of `POST /containers/create`, as the Docker CLI does.
fn create_body(args: &RunArgs) -> Value {
    let mut bindings = Map::new();
    for port in args.publish.iter().flat_map(items) {
        let host_port = port.get("PublishedPort").map(Value::to_string).unwrap_or_default();
        let binding = json!({"HostIp": text(&port[HOST_IPS], "/0"), "HostPort": host_port});
        let key = format!("{}/{}", port["TargetPort"], text(port, "/Protocol"));
        if let Value::Array(list) = bindings.entry(key).or_insert(json!([])) {
            list.push(binding);
        }
    }
    let exposed = args.expose.iter().map(|(port, protocol)| format!("{port}/{protocol}"));
    let set = |keys: Vec<String>| keys.into_iter().map(|key| (key, json!({}))).collect::<Map<_, _>>();
    let (binds, anonymous): (Vec<_>, _) = args.volume.iter().cloned().partition(|mount| mount.contains(':'));
    let labels: Map<_, _> = args.label.iter().map(|(key, value)| (key.clone(), json!(value))).collect();
    json!({
        "Image": args.image,
        "Env": args.env,
        "Labels": labels,
        "ExposedPorts": set(exposed.chain(bindings.keys().cloned()).collect()),
        "Volumes": set(anonymous),
        "HostConfig": {
            "Memory": args.memory.unwrap_or_default(),
            "NanoCpus": args.cpus.unwrap_or_default(),
            "CpuShares": args.cpu_shares.unwrap_or_default(),
            "PortBindings": bindings,
            "Binds": binds,
            "VolumesFrom": args.volumes_from,
            "Links": args.link,
            "NetworkMode": args.network.as_deref().unwrap_or("default"),
        },
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::args::{Cli, CliCommand, PlanCommand, PlanContainerCommand};
    use crate::objects::fixture;

    #[test]
    fn run_flags_become_a_create_request() {
        let line = "shoal plan container run -e constraint:a==b -l k=v -m 1m --cpus 0.5 -p 127.0.0.1:8080:80 \
                    -p 53/udp -v data:/data -v /cache bb";
        let CliCommand::Plan(plan) = Cli::parse_from(line.split_whitespace()).subcommand else { panic!() };
        let PlanCommand::Container(PlanContainerCommand::Run(args)) = plan.subcommand else { panic!() };
        let body = create_body(&args);
        for (pointer, expected) in [
            ("/Env", json!(["constraint:a==b"])),
            ("/Labels", json!({"k": "v"})),
            ("/Volumes", json!({"/cache": {}})),
            ("/HostConfig/Binds", json!(["data:/data"])),
            ("/HostConfig/Memory", json!(1 << 20)),
            ("/HostConfig/NanoCpus", json!(500_000_000)),
            ("/HostConfig/PortBindings/80~1tcp", json!([{"HostIp": "127.0.0.1", "HostPort": "8080"}])),
            ("/HostConfig/PortBindings/53~1udp", json!([{"HostIp": "", "HostPort": ""}])),
        ] {
            assert_eq!(body.pointer(pointer), Some(&expected), "{pointer}");
        }
    }

    #[test]
    fn table_shows_health_ports_and_reschedules() {
        let port =
            json!({"Protocol": "tcp", "PublishedPort": 30000, "TargetPort": 80, "PublishMode": "ingress"});
        let web = json!({"ID": "a".repeat(64), "Name": "web", "Image": "bb", "Node": "h2", "State": "running",
            "Health": "healthy", "Ports": [port], "NanoCPUs": 500_000_000, "Reschedule": "on-node-failure",
            "Generation": 2});
        let text = table(&[fixture(web)], false);
        assert_eq!(
            text.lines().nth(1).unwrap().split_whitespace().collect::<Vec<_>>().join(" "),
            "aaaaaaaaaaaa web bb h2 running (healthy) *:30000->80/tcp 0.5 CPU on-node-failure (2 times)"
        );
    }
}
