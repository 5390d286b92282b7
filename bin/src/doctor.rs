//! Inspects this host, for the node's periodic checks and for `shoal doctor`.

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use shoal_actors::node::{HostInspector, InspectHost};
use shoal_agent::doctor::{EngineDetails, HostFacts, KernelFacts, TaskContainer};
use shoal_agent::problems::{Certificate, HostStatus};
use shoal_config::{Engine, NodeConfig};
use shoal_model::{Pool, Timestamp};
use shoal_net::inspect;
use shoal_raft::disk::corrupt;
use shoal_runtime_docker::raw::Request;
use shoal_runtime_docker::{BRIDGE_LABEL, NODE_ID_LABEL, TASK_NAME_LABEL};
use tokio::sync::{Mutex, OnceCell, oneshot};
use tokio::time::timeout;

const ENGINE_TIMEOUT: Duration = Duration::from_secs(8);
/// Timeout for asking the engine for its directory. The periodic checks continue without it.
const ENGINE_DIR_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum size of a response, which is enough to list tens of thousands of containers.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

pub(crate) fn inspect_host(config: &NodeConfig) -> InspectHost {
    Arc::new(Host { config: Arc::new(config.clone()), engine_dir: OnceCell::new(), running: Arc::default() })
}

struct Host {
    config: Arc<NodeConfig>,
    /// The engine's directory, so that the periodic checks need no request.
    engine_dir: OnceCell<PathBuf>,
    /// Held while a thread inspects the host.
    running: Arc<Mutex<()>>,
}

impl Host {
    /// Runs `work` on its own thread. A call to an unavailable file system may hang forever. The
    /// lock limits the number of such threads to one, and unlike the runtime's own threads, it does
    /// not delay the exit.
    async fn on_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce(&NodeConfig) -> T + Send + 'static,
    ) -> Result<T, String> {
        let guard = Arc::clone(&self.running).lock_owned().await;
        let config = Arc::clone(&self.config);
        let (sender, receiver) = oneshot::channel();

        let work = move || drop((sender.send(work(&config)), guard));
        std::thread::Builder::new()
            .name("doctor".to_owned())
            .spawn(work)
            .map_err(|error| error.to_string())?;
        receiver.await.map_err(|error| error.to_string())
    }

    async fn engine_dir(&self) -> Option<PathBuf> {
        let Engine::Docker(socket) = &self.config.engine else { return None };

        let ask =
            || async { get::<EngineDetails>(socket, "/info").await.map(|it| it.docker_root_dir.into()) };
        timeout(ENGINE_DIR_TIMEOUT, self.engine_dir.get_or_try_init(ask)).await.ok()?.ok().cloned()
    }
}

#[async_trait]
impl HostInspector for Host {
    async fn status(&self) -> Result<HostStatus, String> {
        let engine_dir = self.engine_dir().await;
        self.on_thread(move |config| host_status(config, engine_dir.as_deref())).await
    }

    async fn facts(&self, is_ipv6: bool) -> Result<HostFacts, String> {
        let (engine, tasks, pools) = match &self.config.engine {
            Engine::Docker(socket) => {
                let details = get::<EngineDetails>(socket, "/info");
                match tokio::join!(biased; details, task_containers(socket), engine_pools(socket)) {
                    // The list fails by itself if the engine's Swarm has no quorum.
                    (Ok(details), Ok(tasks), pools) => (Some(Ok(details)), tasks, pools.unwrap_or_default()),
                    (Err(error), ..) | (_, Err(error), _) => (Some(Err(error)), Vec::new(), Vec::new()),
                }
            }
            Engine::Process => (None, Vec::new(), Vec::new()),
        };

        self.on_thread(move |config| host_facts(config, engine, tasks, pools, is_ipv6)).await
    }
}

async fn get<T: DeserializeOwned>(socket: &Path, path: &str) -> Result<T, String> {
    let request = Request {
        response_bytes_max: RESPONSE_BYTES_MAX,
        timeout: Some(ENGINE_TIMEOUT),
        ..Request::get(path)
    };
    crate::engine::fetch(socket, request).await.map_err(|error| format!("{}: {error}", socket.display()))
}

async fn task_containers(socket: &Path) -> Result<Vec<TaskContainer>, String> {
    #[derive(Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct Container {
        labels: Option<HashMap<String, String>>,
    }
    let containers: Vec<Container> = get(socket, "/containers/json").await?;
    let tasks = containers.into_iter().filter_map(|container| {
        let mut labels = container.labels?;
        Some(TaskContainer { name: labels.remove(TASK_NAME_LABEL)?, node: labels.remove(NODE_ID_LABEL)? })
    });
    Ok(tasks.collect())
}

/// Returns the subnets that the engine has reserved for its own networks, with their names.
async fn engine_pools(socket: &Path) -> Result<Vec<(String, Pool)>, String> {
    let networks: Vec<Value> = get(socket, "/networks").await?;
    let own = networks.iter().filter(|it| {
        let is_reserved = it["IPAM"]["Driver"] == "default" && it["ConfigOnly"] != true;
        is_reserved && it["Scope"] == "local" && it["Labels"].get(BRIDGE_LABEL).is_none()
    });
    let pools = own.flat_map(|network| {
        network["IPAM"]["Config"].as_array().into_iter().flatten().filter_map(move |config| {
            let pool = Pool::new(config["Subnet"].as_str()?.parse().ok()?, None).ok()?;
            Some((network["Name"].as_str()?.to_owned(), pool))
        })
    });
    Ok(pools.collect())
}

fn host_facts(
    config: &NodeConfig,
    engine: Option<Result<EngineDetails, String>>,
    tasks: Vec<TaskContainer>,
    engine_pools: Vec<(String, Pool)>,
    is_ipv6: bool,
) -> HostFacts {
    let engine_dir = engine.iter().flatten().next().map(|details| Path::new(&details.docker_root_dir));
    HostFacts {
        is_root: rustix::process::geteuid().is_root(),
        kernel: kernel(),
        firewall: inspect::firewall_rules(is_ipv6),
        uplink_mtu: inspect::uplink_mtu(),
        bridges: inspect::bridges(),
        engine_pools,
        status: host_status(config, engine_dir),
        engine,
        tasks,
    }
}

fn host_status(config: &NodeConfig, engine_dir: Option<&Path>) -> HostStatus {
    let api = config.api_tls.iter().flat_map(|tls| [&tls.ca, &tls.cert]);
    let mut files: Vec<&PathBuf> = api.chain(config.consul_tls.iter().map(|tls| &tls.cert)).collect();
    files.dedup();
    let certificate = |path: &PathBuf| Certificate { path: path.display().to_string(), expiry: expiry(path) };

    let number = |name: &str| kernel_setting(name)?.parse::<u64>().ok();
    let has_engine = matches!(config.engine, Engine::Docker(_));

    HostStatus {
        forwards_ipv4: number("net/ipv4/ip_forward").filter(|_| has_engine).map(|value| value != 0),
        tracked_connections: number("net/netfilter/nf_conntrack_count")
            .zip(number("net/netfilter/nf_conntrack_max")),
        disks: shoal_config::disks(&config.data_dir, engine_dir),
        certificates: files.into_iter().map(certificate).collect(),
        corrupt_files: corrupt::list(&config.data_dir).map(|path| path.display().to_string()).collect(),
    }
}

fn kernel_setting(name: &str) -> Option<String> {
    Some(fs::read_to_string(Path::new("/proc/sys").join(name)).ok()?.trim().to_owned())
}

fn kernel() -> KernelFacts {
    let tun = fs::OpenOptions::new().read(true).write(true).open("/dev/net/tun");
    KernelFacts {
        release: kernel_setting("kernel/osrelease").unwrap_or_default(),
        tun: tun.map(drop).map_err(|error| error.to_string()),
    }
}

/// Returns the expiry of the first certificate in a PEM file.
fn expiry(path: &Path) -> Result<Timestamp, String> {
    let der = CertificateDer::from_pem_file(path)
        .map_err(|error| format!("failed to read {}: {error}", path.display()))?;
    shoal_net::pki::identity::expiry(&der)
        .ok_or_else(|| format!("{} is not an X.509 certificate", path.display()))
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn tasks_are_found_in_a_large_container_list() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("engine.sock");
        assert!(task_containers(&socket).await.is_err());
        let listener = tokio::net::UnixListener::bind(&socket).unwrap();
        tokio::spawn(async move {
            let labels = r#"{"com.docker.swarm.task.name": "web.1", "com.docker.swarm.node.id": "n"}"#;
            let response =
                format!("HTTP/1.1 200 OK\r\n\r\n[{}{{\"Labels\": {labels}}}]", " ".repeat(2 << 20));
            let (mut stream, _) = listener.accept().await.unwrap();
            assert!(stream.read(&mut [0; 1024]).await.unwrap() > 0);
            stream.write_all(response.as_bytes()).await.unwrap();
        });
        assert_eq!(task_containers(&socket).await.unwrap()[0].name, "web.1");
    }

    #[test]
    fn certificate_expiry_is_read_from_a_pem_file() {
        let mut params = rcgen::CertificateParams::default();
        params.not_after = rcgen::date_time_ymd(2030, 1, 1);
        let certificate = params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap();
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("server.pem");
        assert!(expiry(&file).is_err_and(|error| error.contains("server.pem")));
        fs::write(&file, certificate.pem()).unwrap();
        assert_eq!(expiry(&file), Ok(Timestamp(1_893_456_000_000)));
    }
}
