//! The `shoal container` commands and `shoal simulate container`.

use serde_json::{Map, Value, json};
use shoal_api_types::v1::operations::{ExplainContainer, ExplainScheduling, ListContainers};
use shoal_api_types::v1::{Container, ContainerCreateRequest, ContainerExplanation, ContainerPort};
use shoal_model::directives::{AFFINITIES_LABEL, CONSTRAINTS_LABEL};
use shoal_model::{SHORT_ID_LEN, units};

use super::explain;
use crate::args::{ContainerCommand, ListArgs, PlanFlags, RunArgs};
use crate::client::Client;
use crate::error::{CliError, Outcome};
use crate::objects::{WithJson, decode, without_json};
use crate::output::{self, Format, items, text};
use crate::spec::placement::HOST_IPS;

/// Maximum number of containers that a warning names.
const NAMED_MAX: usize = 10;

pub(crate) async fn run(client: &Client, subcommand: ContainerCommand) -> Outcome {
    match subcommand {
        ContainerCommand::Ls { node, no_trunc, list } => ls(client, node.as_deref(), no_trunc, list).await,
        ContainerCommand::Explain { container, all, format } => {
            let response =
                client.call_json(ExplainScheduling { service: None, container: Some(container) }).await?;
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
    client.list_with_json(ListContainers { node: node.map(str::to_owned) }).await
}

/// Warns about the cluster containers of a node that is being drained. The node is looked up by
/// `id` and shown as `name`.
pub(crate) async fn warn_of_staying(client: &Client, id: &str, name: &str) {
    // A failure must not fail the drain.
    let containers = list(client, Some(id)).await.map(without_json).unwrap_or_default();
    if let Some(warning) = staying(name, &containers) {
        print_status!("warning: {warning}");
    }
}

fn staying(node: &str, containers: &[Container]) -> Option<String> {
    let names: Vec<&str> = containers.iter().take(NAMED_MAX).map(|it| it.name.as_str()).collect();
    let more = if containers.len() > names.len() { " …" } else { "" };
    let count = output::counted(containers.len(), "cluster container");
    (!names.is_empty()).then(|| format!("a drain leaves {count} on {node}: {}{more}", names.join(" ")))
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
        let memory = (memory > 0).then(|| units::format_size_floor(memory));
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
    if flags.out.is_some() || args.out.is_some() {
        return Err(CliError::Usage("a container plan cannot be saved: omit --out".into()));
    }
    for entry in split_env(&args.env).1.into_iter().filter(|entry| is_expression(entry)) {
        print_status!(
            "warning: {entry} is ignored, because the Docker CLI sends only the last entry with the same key \
             and operator: use a regular expression, or the label {CONSTRAINTS_LABEL} or {AFFINITIES_LABEL}"
        );
    }
    let request = ContainerCreateRequest(create_body(args));
    let response =
        client.call_json(ExplainContainer { name: args.name.clone(), platform: None, request }).await?;
    let name = args.name.as_deref().unwrap_or("The container");
    let found = print_explanation(&response, flags.all, flags.format, |found| match found.node.as_str() {
        "" => format!("{name} cannot be placed."),
        node => format!("{name} would be created on {node}."),
    })?;
    for warning in &found.warnings {
        print_status!("warning: {warning}");
    }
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

fn is_expression(entry: &str) -> bool {
    entry.starts_with("constraint:") || entry.starts_with("affinity:")
}

/// Returns the environment entries that the Docker CLI sends, and those that it drops. It keeps the
/// last of the entries that have the same text before the first `=`.
fn split_env(entries: &[String]) -> (Vec<&str>, Vec<&str>) {
    let (mut sent, mut dropped) = (Vec::<&str>::new(), Vec::new());
    for entry in entries {
        if let Some(at) = sent.iter().position(|it| it.split('=').next() == entry.split('=').next()) {
            dropped.push(sent.remove(at));
        }
        sent.push(entry);
    }
    dropped.retain(|entry| !sent.contains(entry));
    (sent, dropped)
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
        "Env": split_env(&args.env).0,
        "Labels": labels,
        "ExposedPorts": set(exposed.chain(bindings.keys().cloned()).collect()),
        "Volumes": set(anonymous),
        "HostConfig": {
            "Memory": args.memory.unwrap_or_default(),
            "NanoCpus": args.cpus.unwrap_or_default(),
            "CpuShares": args.cpu_shares.unwrap_or_default(),
            "PortBindings": bindings,
            "PublishAllPorts": args.publish_all,
            "Privileged": args.privileged,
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
        let line = "shoal simulate container run -e constraint:a==b -l k=v -m 1m --cpus 0.5 -p 127.0.0.1:8080:80 \
                    -p 53/udp -v data:/data -v /cache -dit --rm -P bb sh -c true";
        let CliCommand::Plan(plan) = Cli::parse_from(line.split_whitespace()).subcommand else { panic!() };
        let PlanCommand::Container(PlanContainerCommand::Run(args)) = plan.subcommand else { panic!() };
        let body = create_body(&args);
        for (pointer, expected) in [
            ("/Env", json!(["constraint:a==b"])),
            ("/Labels", json!({"k": "v"})),
            ("/Volumes", json!({"/cache": {}})),
            ("/HostConfig/Binds", json!(["data:/data"])),
            ("/HostConfig/PublishAllPorts", json!(true)),
            ("/HostConfig/CpuShares", json!(0)),
            ("/HostConfig/Memory", json!(1 << 20)),
            ("/HostConfig/NanoCpus", json!(500_000_000)),
            ("/HostConfig/PortBindings/80~1tcp", json!([{"HostIp": "127.0.0.1", "HostPort": "8080"}])),
            ("/HostConfig/PortBindings/53~1udp", json!([{"HostIp": "", "HostPort": ""}])),
        ] {
            assert_eq!(body.pointer(pointer), Some(&expected), "{pointer}");
        }
    }

    #[test]
    fn last_entry_with_the_same_key_and_operator_is_sent() {
        let [first, second, other] = ["constraint:node!=a", "constraint:node!=b", "constraint:node==c"];
        let entries = [first, other, second, other].map(String::from);
        assert_eq!(split_env(&entries), (vec![second, other], vec![first]));
    }

    #[test]
    fn containers_on_a_drained_node_are_named() {
        let containers: Vec<Container> =
            (1..=12).map(|n| fixture(json!({"Name": format!("c{n}")}))).collect();
        assert_eq!(staying("h2", &[]), None);
        assert_eq!(staying("h2", &containers[..1]).unwrap(), "a drain leaves 1 cluster container on h2: c1");
        assert!(staying("h2", &containers).unwrap().ends_with("c9 c10 …"));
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
