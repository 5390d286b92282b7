//! Access to the local Docker engine: detection, import of the demo image, and cleanup.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use hyper::Method;
use serde_json::Value;
use shoal_model::labels::BRIDGE_NETWORK;
use shoal_model::{GATEWAY_BRIDGE, NETWORK_DRIVER};

use super::image::{DIGEST_LABEL, IMAGE, Image, PROGRAM};
use super::layout::ClusterRecord;
use crate::client::{Client, encode, filters};
use crate::error::{CliError, Outcome};
use crate::host::Host;
use crate::output::{items, text};

const SOCKET: &str = "unix:///var/run/docker.sock";
/// Value of `--engine` that runs tasks as plain processes.
pub(crate) const PROCESS: &str = "process";
const IMPORT_TIMEOUT: Duration = Duration::from_secs(300);
/// Label of a task's container that holds its node's ID.
pub(crate) const TASK_NODE_LABEL: &str = "com.docker.swarm.node.id";
const NETWORK_LABEL: &str = BRIDGE_NETWORK.key;

/// The selected container runtime.
pub(crate) struct Choice {
    /// Runtime in the format of `--engine`.
    pub(crate) engine: String,
    /// Why no Docker engine is used, if this is a fallback to plain processes.
    pub(crate) no_engine: Option<String>,
}

/// Selects the runtime: `--engine` if given, else the local engine if it responds, else plain
/// processes. `root` is the cluster's directory.
pub(crate) async fn choose(requested: Option<&str>, root: &Path) -> Outcome<Choice> {
    match requested {
        Some(PROCESS) => Ok(Choice { engine: PROCESS.into(), no_engine: None }),
        Some(engine) => match ping(engine).await {
            Ok(()) => Ok(Choice { engine: engine.into(), no_engine: None }),
            Err(why) => Err(CliError::Failed(format!(
                "failed to connect to the engine {engine}: {why}; use --engine process to run \
                 without Docker"
            ))),
        },
        None => {
            // Ignore `DOCKER_HOST` if it still points to the cluster endpoint of an earlier
            // `shoal demo up`.
            let is_engine = |host: &String| {
                host.strip_prefix("unix://").is_some_and(|path| !Path::new(path).starts_with(root))
            };
            let docker_host = std::env::var("DOCKER_HOST").ok().filter(is_engine);
            let engine = docker_host.unwrap_or_else(|| SOCKET.to_owned());
            Ok(match ping(&engine).await {
                Ok(()) => Choice { engine, no_engine: None },
                Err(why) => Choice { engine: PROCESS.into(), no_engine: Some(format!("{engine}: {why}")) },
            })
        }
    }
}

/// Returns a client for the engine, or `None` if tasks run as host processes, without an engine.
pub(crate) fn client(engine: &str) -> Option<Client> {
    let host = Host::Unix(PathBuf::from(engine.strip_prefix("unix://")?));
    Some(Client::new(host.moved_engine().unwrap_or(host)))
}

async fn ping(engine: &str) -> Result<(), String> {
    let client = client(engine).ok_or("expected a unix:// address")?.with_timeout(Duration::from_secs(10));
    match client.send(Method::GET, "/_ping", &[], Bytes::new()).await {
        Ok(_) => Ok(()),
        Err(crate::ClientError::Unreachable { why, .. }) => Err(why),
        Err(error) => Err(error.to_string()),
    }
}

/// Returns whether the engine already has a demo image with the same digest.
pub(crate) async fn has_image(engine: &Client, image: &Image) -> bool {
    let found = engine.get(&format!("/images/{IMAGE}/json")).await.unwrap_or_default();
    found.pointer("/Config/Labels").is_some_and(|labels| labels[DIGEST_LABEL] == *image.digest)
}

pub(crate) async fn import(engine: &Client, image: Image) -> Outcome {
    let old = engine.get(&format!("/images/{IMAGE}/json")).await.unwrap_or_default();
    import_as(engine, IMAGE, image).await?;
    if let Some(old) = old["Id"].as_str() {
        // Remove the old image, which is now untagged. This fails harmlessly if containers still
        // use it.
        let _ = engine.delete(&format!("/images/{old}")).await;
    }
    Ok(())
}

/// Imports the image of this program under `name`.
pub(crate) async fn import_as(engine: &Client, name: &str, image: Image) -> Outcome {
    let (repo, tag) = name.split_once(':').unwrap_or((name, "latest"));
    let mut path = format!("/images/create?fromSrc=-&repo={repo}&tag={tag}");
    let library_path = format!("ENV LD_LIBRARY_PATH={}", image.library_path);
    for change in [
        format!("ENTRYPOINT [\"{PROGRAM}\"]"),
        format!("LABEL {DIGEST_LABEL}={}", image.digest),
        if image.library_path.is_empty() { String::new() } else { library_path },
    ] {
        if !change.is_empty() {
            path.push_str(&format!("&changes={}", encode(&change)));
        }
    }
    let headers = [("content-type", "application/x-tar".to_owned())];
    let response = engine
        .clone()
        .with_timeout(IMPORT_TIMEOUT)
        .send(Method::POST, &path, &headers, Bytes::from(image.tar))
        .await?;
    // The engine returns 200 before reading the archive, and reports errors in the response stream.
    for line in response.body.split(|byte| *byte == b'\n') {
        let progress: Value = serde_json::from_slice(line).unwrap_or_default();
        if let Some(error) = progress["error"].as_str() {
            return Err(CliError::Failed(format!("failed to import image {name}: {error}")));
        }
    }
    Ok(())
}

/// Removes the demo image unless it is in use.
pub(crate) async fn remove_image(engine: &Client) {
    let _ = engine.delete(&format!("/images/{IMAGE}")).await;
}

/// Removes the containers whose label `key` is the ID of one of the cluster's nodes, with their
/// anonymous volumes. Returns their entries in the engine's list.
pub(crate) async fn remove_containers(
    engine: &Client,
    record: &ClusterRecord,
    key: &str,
) -> Outcome<Vec<Value>> {
    let mut removed = Vec::new();
    for node in record.nodes.iter().filter_map(|node| node.node_id.as_ref()) {
        let label = format!("{key}={node}");
        let found =
            engine.get(&format!("/containers/json?all=true&{}", filters(&[("label", &[&label])]))).await?;
        for container in items(&found) {
            match engine.delete(&format!("/containers/{}?force=true&v=true", text(container, "/Id"))).await {
                Ok(()) => removed.push(container.clone()),
                Err(error) if error.is_not_found() => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
    Ok(removed)
}

/// Returns whether the engine has a network that depends on Shoal's network driver.
pub(super) async fn has_overlays(engine: &Client) -> bool {
    let found = engine.get(&format!("/networks?{}", filters(&[("driver", &[NETWORK_DRIVER])]))).await;
    found.is_ok_and(|found| !items(&found).is_empty())
}

pub(super) async fn lacks_gateway(engine: &Client) -> bool {
    engine.get(&format!("/networks/{GATEWAY_BRIDGE}")).await.is_err_and(|error| error.is_not_found())
}

/// Removes the gateway bridge and its firewall rules. The engine refuses if containers use it.
pub(super) async fn remove_gateway(engine: &Client) {
    if let Err(error) = engine.delete(&format!("/networks/{GATEWAY_BRIDGE}")).await
        && !error.is_not_found()
    {
        print_status!("failed to remove network {GATEWAY_BRIDGE} from the engine: {error}");
    }
}

/// Removes the engine's unused instances of cluster networks. A node recreates one if it needs it.
pub(crate) async fn remove_networks(engine: &Client) -> Outcome {
    let found = engine.get(&format!("/networks?{}", filters(&[("label", &[NETWORK_LABEL])]))).await?;
    for network in items(&found) {
        if let Err(error) = engine.delete(&format!("/networks/{}", text(network, "/Id"))).await {
            print_status!("failed to remove network {} from the engine: {error}", text(network, "/Name"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tokio::net::UnixListener;

    use super::ping;

    #[tokio::test]
    async fn recorded_engine_is_reached_after_the_relay_has_moved_it() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("s"), "").unwrap();
        let engine = UnixListener::bind(dir.path().join("s.engine")).unwrap();
        let recorded = format!("unix://{}/s", dir.path().display());

        tokio::select! {
            biased;
            _ = engine.accept() => {}
            result = ping(&recorded) => panic!("the request missed the engine: {result:?}"),
        }
    }
}
