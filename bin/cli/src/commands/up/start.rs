//! `shoal demo up`: starts the local cluster.

use std::net::{TcpListener, UdpSocket};

use super::cluster::{addr, form, ip, wait_for_api};
use super::engine::{Choice, PROCESS};
use super::layout::{ClusterRecord, Layout};
use super::{daemon, demo, engine, image};
use crate::args::UpArgs;
use crate::connection::{Connection, ConnectionArgs, Scope, connect};
use crate::error::{CliError, Outcome};
use crate::host::Host;
use crate::local_dir::{self, NODES};
use crate::output;

const CONSUL_HTTP_PORT: u16 = 8500;
const CONSUL_DNS_PORT: u16 = 8600;

/// Starts any missing nodes and prints a summary. On Ctrl-C, nodes that were started keep running.
pub(crate) async fn up(flags: &UpArgs) -> Outcome {
    tokio::select! {
        biased;
        _ = tokio::signal::ctrl_c() => Err(CliError::NotConverged(
            "stopped waiting: nodes that have started keep running. Run `shoal demo up` to continue, or \
             `shoal demo down` to remove the cluster.".into(),
        )),
        done = start_all(flags) => done,
    }
}

async fn start_all(flags: &UpArgs) -> Outcome {
    let node = daemon::node_binary()?;
    let layout = Layout::open(&local_dir::path(flags.dir.dir.as_deref())?)?;
    let mut record = match layout.load()? {
        Some(record) => record,
        None => new_record(flags, &layout).await?,
    };
    let alive = record.nodes.iter().filter(|n| n.process.is_some_and(daemon::is_running)).count();
    let found = alive == usize::from(NODES);
    if found {
        output::print(&format!("A cluster is already running in {}.", layout.root().display()));
    } else {
        check_ports(&record)?;
        start_missing(&layout, &mut record, &node, alive)?;
    }
    let done = finish(&layout, &mut record, flags, found).await;
    done.map_err(|error| with_recovery_hints(&layout, error))
}

async fn new_record(flags: &UpArgs, layout: &Layout) -> Outcome<ClusterRecord> {
    let Choice { engine, no_engine } = engine::choose(flags.engine.as_deref(), layout.root()).await?;
    match no_engine {
        Some(why) => output::print(&format!(
            "No Docker engine is reachable ({why}). Tasks run as plain processes on this machine."
        )),
        None if engine == PROCESS => {
            output::print("Tasks run as plain processes on this machine, without a Docker engine.")
        }
        None => output::print(&format!("Containers run on the Docker engine {engine}.")),
    }
    let owns_gateway = match engine::client(&engine) {
        Some(client) => engine::lacks_gateway(&client).await,
        None => false,
    };
    Ok(ClusterRecord::new(flags, engine, owns_gateway))
}

/// Adds the log location and recovery hints to an error.
fn with_recovery_hints(layout: &Layout, error: CliError) -> CliError {
    let root = layout.root().display();
    let message = format!(
        "{error}\nSee the node logs in {root}/node*/node.log. Run `shoal demo up` to continue, or \
         `shoal demo down` to remove the cluster and everything in it."
    );
    match error {
        CliError::NotConverged(_) => CliError::NotConverged(message),
        CliError::Usage(_) => CliError::Usage(message),
        _ => CliError::Failed(message),
    }
}

/// Checks that the required ports are free before starting any node.
fn check_ports(record: &ClusterRecord) -> Outcome {
    for (index, node) in record.nodes.iter().enumerate() {
        if node.process.is_some_and(daemon::is_running) {
            continue;
        }
        let udp = addr(index, record.port);
        UdpSocket::bind(&udp)
            .map_err(|e| CliError::Failed(format!("failed to bind UDP {udp}: {e}; choose another --port")))?;
        let tcp = metrics_addr(record, index);
        TcpListener::bind(&tcp).map_err(|e| {
            CliError::Failed(format!("failed to bind TCP {tcp}: {e}; choose another --metrics-port"))
        })?;
    }
    Ok(())
}

fn metrics_addr(record: &ClusterRecord, index: usize) -> String {
    format!("127.0.0.1:{}", usize::from(record.metrics_port) + index)
}

fn start_missing(
    layout: &Layout,
    record: &mut ClusterRecord,
    node: &std::path::Path,
    alive: usize,
) -> Outcome {
    layout.save(record)?;
    let nodes = output::counted(usize::from(NODES) - alive, "node");
    output::print(&format!("Starting {nodes} in {}", layout.root().display()));
    for index in 0..usize::from(NODES) {
        if !record.nodes[index].process.is_some_and(daemon::is_running) {
            start(layout, record, node, index)?;
        }
    }
    Ok(())
}

pub(super) fn start(
    layout: &Layout,
    record: &mut ClusterRecord,
    node: &std::path::Path,
    index: usize,
) -> Outcome {
    let node_dir = layout.node_dir(index);
    std::fs::create_dir_all(&node_dir)
        .map_err(|e| CliError::Failed(format!("failed to create {}: {e}", node_dir.display())))?;
    let process = daemon::spawn(node, &node_flags(layout, record, index), &layout.log(index))?;
    record.nodes[index].process = Some(process);
    layout.save(record)
}

fn node_flags(layout: &Layout, record: &ClusterRecord, index: usize) -> Vec<String> {
    let own = addr(index, record.port);
    [
        ("--data-dir", layout.data(index).display().to_string()),
        ("--listen", own.clone()),
        ("--advertise", own),
        ("--api", format!("unix://{}", layout.socket(index).display())),
        ("--engine", record.engine.clone()),
        ("--metrics", metrics_addr(record, index)),
        // The three nodes share this machine, so each publishes ports on its own address.
        ("--publish-address", ip(index)),
        ("--consul-listen", addr(index, CONSUL_HTTP_PORT)),
        ("--consul-dns", addr(index, CONSUL_DNS_PORT)),
        ("--name", local_dir::node_name(index)),
    ]
    .into_iter()
    .flat_map(|(flag, value)| [flag.to_owned(), value])
    .collect()
}

async fn finish(layout: &Layout, record: &mut ClusterRecord, flags: &UpArgs, found: bool) -> Outcome {
    for index in 0..usize::from(NODES) {
        wait_for_api(layout, record, index).await?;
    }
    form(layout, record).await?;
    if !found {
        output::print("The cluster is ready with 3 managers.");
    }
    if !flags.no_demo {
        deploy(layout, record, flags.replicas).await?;
    }
    let nodes = crate::objects::get_list(&layout.client(0), "/nodes").await?;
    output::print(&format!("\n{}", crate::commands::node::table(&nodes, "")));
    summary(layout, record, flags).await
}

async fn deploy(layout: &Layout, record: &ClusterRecord, replicas: u64) -> Outcome {
    if let Some(engine) = engine::client(&record.engine) {
        let image = image::pack()?;
        if !engine::has_image(&engine, &image).await {
            output::print(&format!("Building image {} ({} MiB)", image::IMAGE, image.tar.len() >> 20));
            engine::import(&engine, image).await?;
        }
        demo::enable_ingress(&layout.client(0)).await?;
    }
    let mark = demo::mark(layout.root());
    let program = demo::program()?;
    let spec = |published| demo::spec(&record.engine, replicas, &program, (&mark, published));
    demo::deploy(&layout.client(0), spec).await
}

async fn summary(layout: &Layout, record: &ClusterRecord, flags: &UpArgs) -> Outcome {
    let services = layout.client(0).get("/services?status=true").await?;
    output::print(&crate::commands::service::table(&crate::objects::decode::<Vec<_>>(&services)?));
    let host = format!("unix://{}", layout.socket(0).display());
    let root = layout.root().display();
    // Use the name that this program was invoked with, since it may not be in the PATH.
    let shoal = std::env::args().next().unwrap_or_else(|| "shoal".into());
    let dir = flags.dir.dir.as_ref().map(|_| format!(" --dir {root}")).unwrap_or_default();
    let published = demo::published(output::items(&services));
    let exists =
        output::items(&services).iter().any(|service| output::text(service, "/Spec/Name") == demo::NAME);
    let attempts = if exists {
        format!("{shoal} node ls; {shoal} service ps demo; {shoal} service scale demo=9")
    } else {
        format!("{shoal} node ls; {shoal} service create --name web IMAGE")
    };
    let mut lines = vec![("API", format!("{host} (likewise for node2 and node3)"))];
    let default = Box::pin(connect(&ConnectionArgs::default(), Scope::Cluster)).await;
    let is_default = matches!((default.as_ref().map(Connection::host), layout.socket(0).canonicalize()),
        (Ok(Host::Unix(default)), Ok(socket)) if *default == socket);
    if is_default {
        lines.push(("Try", attempts));
    } else {
        lines.extend([("Try", format!("export SHOAL_HOST={host}")), ("", attempts)]);
    }
    let metrics: Vec<_> = (0..usize::from(NODES))
        .map(|index| format!("http://{}/metrics", metrics_addr(record, index)))
        .collect();
    lines.push(("Metrics", metrics.join(" ")));
    let consul: Vec<_> = (0..usize::from(NODES)).map(|index| addr(index, CONSUL_HTTP_PORT)).collect();
    lines.push(("Consul API", format!("{} (after `{shoal} cluster update --consul-api`)", consul.join(" "))));
    match engine::client(&record.engine) {
        Some(_) => {
            lines.push(("Your app", format!("{shoal} deploy (in the directory of its compose.yaml)")));
            lines.push(("Docker", format!("docker -H {host} service ls")));
            let socket = layout.cluster_socket(0);
            lines.push(("One host", format!("export DOCKER_HOST=unix://{}", socket.display())));
            lines.push((
                "Containers",
                format!("docker -H {} ps --filter label=com.docker.swarm.task", record.engine),
            ));
            // Requests are load balanced, so a different task may respond each time.
            let asked =
                published.into_iter().flat_map(|port| (0..usize::from(NODES)).map(move |at| (at, port)));
            for (index, port) in asked {
                let (name, at) = (if index == 0 { "Demo" } else { "" }, addr(index, port));
                lines.push((name, format!("http://{at} {}", demo::response(&at).await)));
            }
            let urls = demo::urls(&layout.client(0)).await?;
            if !urls.is_empty() {
                lines.push(("Ingress", format!("{} (signed by `{shoal} certificate root`)", urls.join(" "))));
            }
        }
        None => lines.push(("Processes", "ps -C shoal -o pid,args".to_owned())),
    }
    lines.push(("Logs", format!("{root}/node1/node.log (node2, node3)")));
    lines.push(("Stop", format!("{shoal} demo down{dir}")));
    let text: String = lines.iter().map(|(name, value)| format!("{name:<11} {value}\n")).collect();
    output::print(&format!("\n{text}"));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use shoal_config::NodeConfig;

    #[test]
    fn daemon_accepts_generated_flags() {
        let parent = tempfile::tempdir().expect("a temporary directory should be created");
        let layout = Layout::open(parent.path()).expect("the directory should open");
        let record = ClusterRecord::new(&flags(4000), "unix:///var/run/docker.sock".into(), false);
        let mut args = vec!["node".into()];
        args.extend(node_flags(&layout, &record, 2).into_iter().map(Into::into));
        let config = NodeConfig::load(&args, &std::collections::BTreeMap::new())
            .expect("the flags should be accepted");
        assert_eq!(config.listen.to_string(), "127.0.0.3:4000");
        assert_eq!(config.metrics.map(|m| m.port()), Some(9423));
        assert_eq!(config.name.as_deref(), Some("node3"));
        assert_eq!(
            format!("{:?}", [config.consul_listen[0], config.consul_dns[0]]),
            "[127.0.0.3:8500, 127.0.0.3:8600]"
        );
        assert_eq!(config.default_cluster_socket(), Some(layout.cluster_socket(2)));
    }

    fn flags(port: u16) -> UpArgs {
        use clap::Parser as _;
        let args = ["shoal", "up", "--port", &port.to_string()];
        let cli = crate::args::Cli::try_parse_from(args).expect("the arguments should parse");
        let crate::args::CliCommand::Up(flags) = cli.subcommand else { panic!("up") };
        flags
    }

    #[test]
    fn port_in_use_is_reported_before_start() {
        // Occupy the first port that is checked, so that other programs cannot affect the result.
        let taken = UdpSocket::bind("127.0.0.1:0").expect("the socket should bind");
        let port = taken.local_addr().expect("the socket should have an address").port();
        let error = check_ports(&ClusterRecord::new(&flags(port), PROCESS.into(), false))
            .expect_err("the port should be in use")
            .to_string();
        assert!(error.contains(&format!("127.0.0.1:{port}")) && error.contains("--port"), "{error}");
    }
}
