//! The `shoal info` and `shoal version` commands.

use serde_json::json;
use shoal_api_types::{Peer, SystemInfo, SystemVersion};

use crate::client::Client;
use crate::error::Outcome;
use crate::objects::WithJson;
use crate::output::{self, Format};

pub(crate) async fn info(client: &Client, format: Format) -> Outcome {
    let info: WithJson<SystemInfo> = client.get_as("/info").await?;
    match format {
        Format::Json => output::print(&output::json(&info)),
        Format::Table => output::print(&describe(&info)),
    }
    Ok(())
}

fn describe(info: &SystemInfo) -> String {
    let state = match (info.node_state(), info.error()) {
        (state, "") => state.to_owned(),
        (state, error) => format!("{state}: {error}"),
    };
    let mut lines = vec![
        ("Hostname", info.hostname().to_owned()),
        ("Engine", info.engine_version().to_owned()),
        ("Cluster", state),
    ];
    if info.node_state() != "inactive" {
        let managers: Vec<&str> = info.managers().iter().map(Peer::addr).collect();
        lines.extend([
            ("Cluster ID", info.cluster_id().to_owned()),
            ("Node ID", info.node_id().to_owned()),
            ("Address", info.node_addr().to_owned()),
            ("Role", if info.is_manager() { "manager" } else { "worker" }.to_owned()),
            ("Managers", managers.join(", ")),
        ]);
        if info.is_manager() {
            lines.push(("Nodes", format!("{} ({} managers)", info.node_count(), info.manager_count())));
            let spec = info.swarm.as_ref().and_then(|swarm| swarm.cluster.as_ref()?.spec.as_ref());
            let labels = spec.and_then(|spec| spec.labels.clone()).unwrap_or_default();
            lines.push(("Datacenter", shoal_model::labels::DATACENTER.stored_or_default(&labels)));
        }
    }
    output::fields(&lines)
}

pub(crate) async fn version(client: &Client, format: Format) -> Outcome {
    let own = env!("CARGO_PKG_VERSION");
    let server = client.get_as::<WithJson<SystemVersion>>("/version").await;
    match format {
        Format::Json => {
            let server = server.as_ref().ok();
            output::print(&output::json(&json!({"Client": {"Version": own}, "Server": server})));
        }
        Format::Table => {
            let mut lines = format!("Client  {own}\n");
            if let Ok(server) = &server {
                match server.component("Shoal") {
                    Some(node) => lines.push_str(&format!("Node    {node} (API {})\n", server.api_version())),
                    None => lines.push_str("Node    none (the server is not a Shoal node)\n"),
                }
                if let Some(engine) = server.component("Engine") {
                    lines.push_str(&format!("Engine  {engine} (Docker)\n"));
                }
            }
            output::print(&lines);
        }
    }
    server.map(|_| ())
}
