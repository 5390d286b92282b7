//! The daemon's merged and validated configuration.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use shoal_model::host::CleanupThreshold;
use shoal_model::{AddressPools, Availability, PoolsError, Secret};
use tracing_subscriber::filter::{LevelFilter, Targets};

use super::ConfigError;
use super::error::Source;
#[cfg(test)]
use super::keys;
use super::layers::{Entry, Layer};
use super::sources;
use super::values::{self, ApiListen, Engine, InvalidValue, JoinTarget, invalid};

/// File name of the default API socket.
const API_SOCKET: &str = "shoal.sock";
/// File name of the cluster endpoint's default socket.
const CLUSTER_SOCKET: &str = "cluster.sock";
/// Maximum length of the `.PID` suffix that a socket's path has while the daemon creates it.
const DRAFT_SUFFIX_BYTES_MAX: usize = 8;

/// Log output format.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum LogFormat {
    /// Human-readable text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// TLS files for the TCP API and the dashboard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApiTls {
    /// CA certificate for verifying clients.
    pub ca: PathBuf,
    /// Certificate chain of the server.
    pub cert: PathBuf,
    pub key: PathBuf,
}

/// TLS files for the Consul API, whose clients authenticate with tokens.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConsulTls {
    /// Certificate chain of the server.
    pub cert: PathBuf,
    pub key: PathBuf,
}

/// Cluster action to take at startup.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Start {
    /// Resumes the existing membership, or waits for an init or join request.
    #[default]
    Idle,
    /// Initializes a cluster, unless the node is already in one.
    Init,
    /// Joins a cluster, unless the node is already in one.
    Join(JoinTarget),
    /// Creates a single-manager cluster from this node's state.
    ForceNewCluster,
}

/// The daemon's configuration. Every value has been validated.
#[derive(Debug, Clone, PartialEq)]
pub struct NodeConfig {
    /// Directory for keys, the Raft log and state.
    pub data_dir: PathBuf,
    /// UDP address of the node's endpoint.
    pub listen: SocketAddr,
    /// Address advertised to other nodes, if set by the user.
    pub advertise: Option<SocketAddr>,
    /// Listen addresses of the HTTP API. Never empty.
    pub api: Vec<ApiListen>,
    /// Configured listen addresses of the cluster endpoint. See also
    /// [`Self::default_cluster_socket`].
    pub cluster_api: Vec<ApiListen>,
    /// TLS files. Set if and only if a TCP listener or the dashboard is enabled.
    pub api_tls: Option<ApiTls>,
    /// TCP listen address of the dashboard.
    pub ui: Option<SocketAddr>,
    /// The container runtime.
    pub engine: Engine,
    /// Usage of the engine's disk at which unused images are removed. `None` keeps all images.
    pub image_cleanup: Option<CleanupThreshold>,
    /// Time for which the output of tasks is retained. Zero retains nothing.
    pub task_log_retention: Duration,
    /// Maximum size of the retained output, in bytes.
    pub task_log_size: u64,
    /// The URL to which the retained output is pushed. It may contain a password.
    pub loki_url: Option<Secret>,
    /// Separate TCP listen address for `/metrics`.
    pub metrics: Option<SocketAddr>,
    /// Host addresses that published ports bind to. Empty means all.
    pub publish: Vec<IpAddr>,
    /// Host address of the DNS server for clients outside the cluster's networks.
    pub names: Option<IpAddr>,
    /// TCP listen addresses of the Consul API. Never empty.
    pub consul_listen: Vec<SocketAddr>,
    /// Set if and only if `consul_listen` has an address other than loopback.
    pub consul_tls: Option<ConsulTls>,
    /// Listen addresses of the DNS server for `.consul`. Never empty.
    pub consul_dns: Vec<SocketAddr>,
    /// Cluster action to take at startup.
    pub start: Start,
    /// Directory for backups, if not in the data directory.
    pub backup_dir: Option<PathBuf>,
    /// Interval between automatic backups. Zero disables them.
    pub backup_interval: Duration,
    /// Number of automatic backups to keep.
    pub backup_keep: usize,
    /// Address pools for network subnets, used if this node initializes a cluster.
    pub address_pools: AddressPools,
    /// Initial availability when this node initializes or joins a cluster.
    pub availability: Availability,
    /// Node name, overriding the hostname.
    pub name: Option<String>,
    /// Labels of this node's engine.
    pub labels: BTreeMap<String, String>,
    pub log_format: LogFormat,
    /// Log filter directives.
    pub log_level: Targets,
}

impl Default for NodeConfig {
    fn default() -> Self {
        Self {
            data_dir: PathBuf::from("/var/lib/shoal"),
            listen: SocketAddr::from(([0, 0, 0, 0], values::PORT_DEFAULT)),
            advertise: None,
            api: vec![ApiListen::Unix(Path::new("/run/shoal").join(API_SOCKET))],
            cluster_api: Vec::new(),
            api_tls: None,
            ui: None,
            engine: Engine::Docker(PathBuf::from("/var/run/docker.sock")),
            image_cleanup: Some(CleanupThreshold::DEFAULT),
            task_log_retention: Duration::from_hours(7 * 24),
            task_log_size: 1 << 30,
            loki_url: None,
            metrics: None,
            publish: Vec::new(),
            names: None,
            consul_listen: vec![SocketAddr::from(([127, 0, 0, 1], 8500))],
            consul_tls: None,
            consul_dns: vec![SocketAddr::from(([127, 0, 0, 1], 8600))],
            start: Start::Idle,
            backup_dir: None,
            backup_interval: Duration::from_secs(3600),
            backup_keep: 24,
            address_pools: AddressPools::default(),
            availability: Availability::Active,
            name: None,
            labels: BTreeMap::new(),
            log_format: LogFormat::Text,
            // At `info`, openraft logs every vote and snapshot with its internal state.
            log_level: Targets::new()
                .with_default(LevelFilter::INFO)
                .with_target("openraft", LevelFilter::WARN),
        }
    }
}

impl NodeConfig {
    /// Reads and validates the flags (`args[0]` is the program), the environment and the file.
    ///
    /// # Errors
    /// Returns the first problem with its source and remedy, or clap's request to print help.
    pub fn load(args: &[OsString], environment: &BTreeMap<String, String>) -> Result<Self, ConfigError> {
        Self::from_layer(&sources::read(args, environment)?)
    }

    /// Returns the default Unix socket of the cluster endpoint, or `None` if `cluster_api` already
    /// has a Unix socket. The endpoint always needs one for containers that mount the Docker
    /// socket.
    ///
    /// If `cluster_api` is empty, the path is derived from the first API socket, so that daemons
    /// that share a directory get different paths. The socket is in the data directory instead if
    /// `cluster_api` has only TCP addresses, or if the derived path is too long or already listed
    /// in `api`.
    #[must_use]
    pub fn default_cluster_socket(&self) -> Option<PathBuf> {
        if self.cluster_api.iter().any(|listen| listen.path().is_some()) {
            return None;
        }
        let api = self.api.iter().find_map(ApiListen::path).filter(|_| self.cluster_api.is_empty());
        let derived = api.map(|api| {
            if api.ends_with(API_SOCKET) {
                api.with_file_name(CLUSTER_SOCKET)
            } else {
                api.with_added_extension("cluster")
            }
        });
        let is_usable = |path: &PathBuf| {
            path.as_os_str().len() + DRAFT_SUFFIX_BYTES_MAX <= values::SOCKET_PATH_BYTES_MAX
                && !self.api.contains(&ApiListen::Unix(path.clone()))
        };
        Some(derived.filter(is_usable).unwrap_or_else(|| self.data_dir.join(CLUSTER_SOCKET)))
    }

    pub(super) fn from_layer(layer: &Layer) -> Result<Self, ConfigError> {
        let base = Self::default();
        let listen = one(layer, "listen", values::addr)?.unwrap_or(base.listen);
        // An empty list selects the default, because a node without an API would lock the user out.
        let api = Some(listeners(layer, "api", &[])?).filter(|api| !api.is_empty()).unwrap_or(base.api);
        let cluster_api = listeners(layer, "cluster-api", &api)?;
        let consul_listen = addresses_or(layer, "consul-listen", base.consul_listen)?;
        let consul_tls = consul_tls(layer)?;
        let api_tls = api_tls(layer, consul_tls.is_some())?;
        Ok(Self {
            data_dir: one(layer, "data-dir", path)?.unwrap_or(base.data_dir),
            listen,
            advertise: one(layer, "advertise", |text| values::advertise(text, listen))?,
            api,
            cluster_api,
            api_tls,
            ui: one(layer, "ui", values::addr)?,
            engine: one(layer, "engine", values::engine)?.unwrap_or(base.engine),
            image_cleanup: one(layer, "image-cleanup", image_cleanup)?.unwrap_or(base.image_cleanup),
            task_log_retention: one(layer, "task-log-retention", task_log_retention)?
                .unwrap_or(base.task_log_retention),
            task_log_size: one(layer, "task-log-size", task_log_size)?.unwrap_or(base.task_log_size),
            loki_url: one(layer, "loki-url", loki_url)?,
            metrics: one(layer, "metrics", values::addr)?,
            publish: many(layer, "publish-address", ip)?,
            names: one(layer, "names-address", ip)?,
            consul_listen,
            consul_tls,
            consul_dns: addresses_or(layer, "consul-dns", base.consul_dns)?,
            start: start(layer)?,
            backup_dir: one(layer, "backup-dir", path)?,
            backup_interval: one(layer, "backup-interval", backup_interval)?.unwrap_or(base.backup_interval),
            backup_keep: one(layer, "backup-keep", backup_keep)?.unwrap_or(base.backup_keep),
            address_pools: address_pools(layer)?,
            availability: one(layer, "availability", availability)?.unwrap_or_default(),
            name: one(layer, "name", values::name)?,
            labels: many(layer, "label", values::label)?.into_iter().collect(),
            log_format: one(layer, "log-format", log_format)?.unwrap_or_default(),
            log_level: one(layer, "log-level", log_level)?.unwrap_or(base.log_level),
        })
    }
}

fn reject(entry: &Entry, invalid: InvalidValue) -> ConfigError {
    ConfigError::invalid(&entry.source, super::redact(&invalid.reason), invalid.remedy)
}

fn one<T>(
    layer: &Layer,
    name: &'static str,
    parse: impl Fn(&str) -> Result<T, InvalidValue>,
) -> Result<Option<T>, ConfigError> {
    layer.one(name).map(|entry| parse(&entry.value).map_err(|f| reject(entry, f))).transpose()
}

fn many<T>(
    layer: &Layer,
    name: &'static str,
    parse: impl Fn(&str) -> Result<T, InvalidValue>,
) -> Result<Vec<T>, ConfigError> {
    layer.list(name).iter().map(|entry| parse(&entry.value).map_err(|f| reject(entry, f))).collect()
}

fn image_cleanup(text: &str) -> Result<Option<CleanupThreshold>, InvalidValue> {
    match shoal_model::units::parse_percent(text) {
        Some(percent @ 1..=99) => Ok(Some(CleanupThreshold(percent as u8))),
        None if text == "off" => Ok(None),
        _ => invalid(format!("invalid disk usage {text:?}"), "expected a percentage from 1% to 99%, or off"),
    }
}

fn task_log_retention(text: &str) -> Result<Duration, InvalidValue> {
    match shoal_model::units::parse_duration_with_days(text) {
        Some(age) if (60..=365 * 24 * 3600).contains(&age.as_secs()) => Ok(age),
        None if text == "off" => Ok(Duration::ZERO),
        _ => invalid(format!("invalid duration {text:?}"), "expected a duration from 1m to 365d, or off"),
    }
}

fn task_log_size(text: &str) -> Result<u64, InvalidValue> {
    match shoal_model::units::parse_size(text) {
        Some(bytes) if bytes >= 1 << 20 => Ok(bytes),
        _ => invalid(format!("invalid size {text:?}"), "expected at least 1m, such as 500m or 10g"),
    }
}

fn loki_url(text: &str) -> Result<Secret, InvalidValue> {
    let rest = text.strip_prefix("http://").or_else(|| text.strip_prefix("https://")).unwrap_or_default();
    let has_path = rest.split_once('/').is_some_and(|(host, path)| !host.is_empty() && !path.is_empty());
    if has_path && text.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Ok(Secret(text.into()));
    }
    invalid("invalid URL", "expected an http:// or https:// URL with a path, such as /loki/api/v1/push")
}

fn ip(text: &str) -> Result<IpAddr, InvalidValue> {
    text.parse().or_else(|_| {
        invalid(
            format!("invalid IP address {text:?}"),
            "expected an address without a port, such as 192.0.2.7 or 2001:db8::7",
        )
    })
}

fn path(text: &str) -> Result<PathBuf, InvalidValue> {
    if text.is_empty() { invalid("the value is empty", "expected a path") } else { Ok(PathBuf::from(text)) }
}

fn availability(text: &str) -> Result<Availability, InvalidValue> {
    match text {
        "active" => Ok(Availability::Active),
        "pause" => Ok(Availability::Pause),
        "drain" => Ok(Availability::Drain),
        _ => invalid(format!("invalid availability {text:?}"), "expected active, pause or drain"),
    }
}

fn backup_interval(text: &str) -> Result<Duration, InvalidValue> {
    match shoal_model::units::parse_duration(text) {
        Some(interval) if (1..=30 * 24 * 3600).contains(&interval.as_secs()) => Ok(interval),
        None if text == "off" => Ok(Duration::ZERO),
        _ => invalid(format!("invalid interval {text:?}"), "expected a duration from 1s to 720h, or off"),
    }
}

fn backup_keep(text: &str) -> Result<usize, InvalidValue> {
    match text.parse() {
        Ok(count @ 1..=10_000) => Ok(count),
        _ => invalid(format!("invalid number {text:?}"), "expected a number from 1 to 10000"),
    }
}

fn log_format(text: &str) -> Result<LogFormat, InvalidValue> {
    match text {
        "text" => Ok(LogFormat::Text),
        "json" => Ok(LogFormat::Json),
        _ => invalid(format!("invalid log format {text:?}"), "expected text or json"),
    }
}

fn log_level(text: &str) -> Result<Targets, InvalidValue> {
    match text.parse() {
        Ok(filter) if !text.trim().is_empty() => Ok(filter),
        _ => invalid(
            format!("invalid log level {text:?}"),
            "expected error, warn, info, debug or trace, or filters such as info,shoal_net=debug",
        ),
    }
}

fn address_pools(layer: &Layer) -> Result<AddressPools, ConfigError> {
    let number = |text: &str| {
        text.parse::<i64>()
            .or_else(|_| invalid(format!("invalid number {text:?}"), "expected a prefix length, such as 24"))
    };
    let (pools, length) = (layer.list("default-addr-pool"), layer.one("default-addr-pool-mask-length"));
    let size = one(layer, "default-addr-pool-mask-length", number)?;
    let texts: Vec<String> = pools.iter().map(|entry| entry.value.clone()).collect();
    AddressPools::new(&texts, size).map_err(|error| {
        let by_length = "specify a prefix length that fits in every pool, such as 24";
        let (entry, remedy) = match (&error, length, pools.first()) {
            (PoolsError::Size(_), Some(length), _) => (Some(length), by_length),
            // Without an explicit length, attribute the error to the pools.
            (PoolsError::Size(_), None, pool) => (pool, "also specify --default-addr-pool-mask-length"),
            (PoolsError::Pool(_), length, pool) => {
                (pool.or(length), "specify CIDR ranges such as 10.64.0.0/10")
            }
        };
        let source = entry.map_or_else(|| Source::Flag("default-addr-pool"), |entry| entry.source.clone());
        ConfigError::invalid(&source, error.to_string(), remedy)
    })
}

/// Parses a list of listen addresses, which must differ from each other and from `taken`.
fn listeners(layer: &Layer, name: &'static str, taken: &[ApiListen]) -> Result<Vec<ApiListen>, ConfigError> {
    let mut found: Vec<ApiListen> = Vec::new();
    for entry in layer.list(name) {
        let listen = values::api(&entry.value).map_err(|f| reject(entry, f))?;
        if found.contains(&listen) || taken.contains(&listen) {
            let reason = format!("duplicate address {listen}");
            return Err(ConfigError::invalid(&entry.source, reason, "specify it only once"));
        }
        found.push(listen);
    }
    Ok(found)
}

/// Parses a list of socket addresses. An empty list selects `default`.
fn addresses_or(
    layer: &Layer,
    name: &'static str,
    default: Vec<SocketAddr>,
) -> Result<Vec<SocketAddr>, ConfigError> {
    Ok(Some(many(layer, name, values::addr)?).filter(|found| !found.is_empty()).unwrap_or(default))
}

fn consul_tls(layer: &Layer) -> Result<Option<ConsulTls>, ConfigError> {
    let is_remote = |entry: &&Entry| values::addr(&entry.value).is_ok_and(|addr| !addr.ip().is_loopback());
    let Some(Entry { source, .. }) = layer.list("consul-listen").iter().find(is_remote) else {
        return Ok(None);
    };
    let reason = "an address other than loopback requires TLS because clients send tokens";
    let file = |name| required_file(layer, name, source, reason);
    Ok(Some(ConsulTls { cert: file("api-cert")?, key: file("api-key")? }))
}

/// Returns the TLS file `name`, which the listener at `source` needs for `reason`.
fn required_file(
    layer: &Layer,
    name: &'static str,
    source: &Source,
    reason: &str,
) -> Result<PathBuf, ConfigError> {
    one(layer, name, path)?
        .ok_or_else(|| ConfigError::invalid(source, reason, format!("specify a file with --{name}")))
}

fn api_tls(layer: &Layer, has_consul_tls: bool) -> Result<Option<ApiTls>, ConfigError> {
    let files: &[_] = if has_consul_tls { &["api-ca"] } else { &["api-ca", "api-cert", "api-key"] };
    let mut addresses = layer.list("api").iter().chain(layer.list("cluster-api"));
    let tcp = addresses.find(|entry| entry.value.starts_with("tcp://")).or_else(|| layer.one("ui"));
    let Some(Entry { source, .. }) = tcp else {
        let Some(file) = files.iter().find_map(|name| layer.one(name)) else { return Ok(None) };
        return Err(ConfigError::invalid(
            &file.source,
            "a TLS file is specified without a TCP listener",
            "add --api tcp://ADDR:PORT, --cluster-api tcp://ADDR:PORT or --ui ADDR:PORT, or omit the file",
        ));
    };
    let reason = "a TCP listener requires TLS because it gives clients control of the host";
    let file = |name| required_file(layer, name, source, reason);
    Ok(Some(ApiTls { ca: file("api-ca")?, cert: file("api-cert")?, key: file("api-key")? }))
}

fn start(layer: &Layer) -> Result<Start, ConfigError> {
    let join = one(layer, "join", values::join)?;
    let mut starts: Vec<(&Entry, Start)> = Vec::new();
    for (name, start) in [("init", Start::Init), ("force-new-cluster", Start::ForceNewCluster)] {
        if one(layer, name, values::switch)? == Some(true) {
            starts.extend(layer.one(name).map(|entry| (entry, start)));
        }
    }
    starts.extend(layer.one("join").zip(join.map(Start::Join)));
    if let [(first, _), (second, _), ..] = &starts[..] {
        return Err(ConfigError::Conflict {
            first: first.source.to_string(),
            second: second.source.to_string(),
            remedy: "specify only one of --init, --join and --force-new-cluster (--init=false \
                 overrides the configuration file)",
        });
    }
    Ok(starts.pop().map_or(Start::Idle, |(_, start)| start))
}

/// Returns each setting's name and variable, for the tests that check the documentation.
#[cfg(test)]
pub(super) fn documented_names() -> Vec<(String, String)> {
    keys::KEYS.iter().map(|key| (key.name.to_owned(), key.variable())).collect()
}
