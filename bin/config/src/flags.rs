//! The daemon's flags. They are parsed as strings and validated together with the other sources.

use clap::{CommandFactory, Parser};

use super::keys::Key;

/// The Shoal daemon: runs a cluster's containers on this host and can act as a manager.
///
/// Without --init or --join, a new node waits for an `init` or `join` request on its API.
///
/// `node docker-socket [OPTIONS]` runs a relay instead, so that `docker` on this host reaches the
/// cluster. Run it as root, with the daemon's options. It serves the socket in --engine until it is
/// stopped. With systemd, use `systemctl enable --now shoal-docker-socket`.
#[derive(Debug, Parser)]
#[command(name = "node", version, max_term_width = 110)]
#[command(
    after_help = "Flags override environment variables, which override the configuration file. Lists are \
         replaced, not merged."
)]
pub(super) struct Flags {
    /// TOML configuration file, with keys named like these flags.
    #[arg(long, value_name = "FILE")]
    pub(super) config: Option<String>,
    /// Private directory for keys, the Raft log and state [default: /var/lib/shoal].
    #[arg(long, value_name = "DIR")]
    pub(super) data_dir: Option<String>,
    /// UDP listen address for all traffic between nodes [default: 0.0.0.0:2377].
    #[arg(long, value_name = "ADDR:PORT")]
    pub(super) listen: Option<String>,
    /// Address advertised to other nodes [default: the local address of the route to them].
    #[arg(long, value_name = "ADDR[:PORT]")]
    pub(super) advertise: Option<String>,
    /// HTTP API listen address: unix://PATH or tcp://ADDR:PORT (repeatable) [default:
    /// unix:///run/shoal/shoal.sock].
    #[arg(long, value_name = "URL")]
    pub(super) api: Vec<String>,
    /// Listen address of the cluster endpoint, which presents the whole cluster as one Docker host:
    /// unix://PATH or tcp://ADDR:PORT (repeatable) [default: cluster.sock next to shoal.sock, or the
    /// path of another --api socket followed by .cluster].
    #[arg(long, value_name = "URL")]
    pub(super) cluster_api: Vec<String>,
    /// CA certificate (PEM) for verifying clients of a tcp:// API.
    #[arg(long, value_name = "FILE")]
    pub(super) api_ca: Option<String>,
    /// Server certificate or chain (PEM) of a tcp:// API.
    #[arg(long, value_name = "FILE")]
    pub(super) api_cert: Option<String>,
    /// Private key (PEM) for --api-cert.
    #[arg(long, value_name = "FILE")]
    pub(super) api_key: Option<String>,
    /// TCP listen address of the dashboard. Uses the --api-* TLS files. Users log in, or present a
    /// client certificate [default: none].
    #[arg(long, value_name = "ADDR:PORT")]
    pub(super) ui: Option<String>,
    /// Container runtime: unix://PATH of a Docker engine, or process for plain child processes
    /// [default: unix:///var/run/docker.sock].
    #[arg(long, value_name = "URL|process")]
    pub(super) engine: Option<String>,
    /// Usage of the engine's disk at which unused images that Shoal fetched are removed, or off
    /// [default: 85%].
    #[arg(long, value_name = "PERCENT|off")]
    pub(super) image_cleanup: Option<String>,
    /// Time for which the output of tasks is retained, or off [default: 7d].
    #[arg(long, value_name = "DURATION|off")]
    pub(super) task_log_retention: Option<String>,
    /// Maximum disk space for the retained output of tasks [default: 1g].
    #[arg(long, value_name = "SIZE")]
    pub(super) task_log_size: Option<String>,
    /// Push endpoint of a Loki server that receives the retained output [default: disabled].
    #[arg(long, value_name = "URL")]
    pub(super) loki_url: Option<String>,
    /// TCP listen address for /metrics [default: disabled].
    #[arg(long, value_name = "ADDR:PORT")]
    pub(super) metrics: Option<String>,
    /// Host address to bind published ports to (repeatable) [default: all].
    #[arg(long, value_name = "ADDR")]
    pub(super) publish_address: Vec<String>,
    /// Host address on which to serve DNS over UDP and TCP for clients outside the cluster's
    /// networks [default: none].
    #[arg(long, value_name = "ADDR")]
    pub(super) names_address: Option<String>,
    /// TCP listen address of the Consul API, if the cluster has it turned on (repeatable). Addresses
    /// other than loopback use TLS with --api-cert and --api-key [default: 127.0.0.1:8500].
    #[arg(long, value_name = "ADDR:PORT")]
    pub(super) consul_listen: Vec<String>,
    /// UDP and TCP listen address for DNS queries in the .consul domain, if the cluster has the
    /// Consul API turned on (repeatable) [default: 127.0.0.1:8600].
    #[arg(long, value_name = "ADDR:PORT")]
    pub(super) consul_dns: Vec<String>,
    /// Initialize a new cluster, unless this node is already in one.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    pub(super) init: Option<String>,
    /// Join a cluster, unless this node is already in one. Use the environment variable or the file
    /// to keep the token out of the process list.
    #[arg(long, value_name = "TOKEN@ADDR:PORT[,ADDR:PORT...]")]
    pub(super) join: Option<String>,
    /// Create a single-manager cluster from this node's state after quorum is permanently lost.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    pub(super) force_new_cluster: Option<String>,
    /// Directory for a manager's backups [default: backups in the data directory].
    #[arg(long, value_name = "DIR")]
    pub(super) backup_dir: Option<String>,
    /// Interval between automatic backups, or off [default: 1h].
    #[arg(long, value_name = "DURATION|off")]
    pub(super) backup_interval: Option<String>,
    /// Number of automatic backups to keep [default: 24].
    #[arg(long, value_name = "N")]
    pub(super) backup_keep: Option<String>,
    /// Address pool for network subnets, used with --init (repeatable) [default: 10.128.0.0/9].
    #[arg(long, value_name = "CIDR")]
    pub(super) default_addr_pool: Vec<String>,
    /// Prefix length of subnets from the pool [default: 24 with --default-addr-pool, otherwise 20].
    #[arg(long, value_name = "N")]
    pub(super) default_addr_pool_mask_length: Option<String>,
    /// Initial availability of the node with --init or --join: active, pause or drain [default:
    /// active].
    #[arg(long, value_name = "WORD")]
    pub(super) availability: Option<String>,
    /// Node name [default: the hostname].
    #[arg(long, value_name = "NAME")]
    pub(super) name: Option<String>,
    /// Set an engine label, for constraints on engine.labels.K (repeatable).
    #[arg(long, value_name = "K=V")]
    pub(super) label: Vec<String>,
    /// Format of the logs on stderr: text or json [default: text].
    #[arg(long, value_name = "FORMAT")]
    pub(super) log_format: Option<String>,
    /// Log level: error, warn, info, debug, trace, or filters such as info,shoal_net=debug
    /// [default: info,openraft=warn].
    #[arg(long, value_name = "LEVEL")]
    pub(super) log_level: Option<String>,
}

impl Flags {
    /// Returns the values given for `key`, or an empty list if the flag is absent.
    pub(super) fn values(&self, key: Key) -> Vec<String> {
        let one = |value: &Option<String>| value.iter().cloned().collect();
        match key.name {
            "data-dir" => one(&self.data_dir),
            "listen" => one(&self.listen),
            "advertise" => one(&self.advertise),
            "api" => self.api.clone(),
            "cluster-api" => self.cluster_api.clone(),
            "api-ca" => one(&self.api_ca),
            "api-cert" => one(&self.api_cert),
            "api-key" => one(&self.api_key),
            "ui" => one(&self.ui),
            "engine" => one(&self.engine),
            "image-cleanup" => one(&self.image_cleanup),
            "task-log-retention" => one(&self.task_log_retention),
            "task-log-size" => one(&self.task_log_size),
            "loki-url" => one(&self.loki_url),
            "metrics" => one(&self.metrics),
            "publish-address" => self.publish_address.clone(),
            "names-address" => one(&self.names_address),
            "consul-listen" => self.consul_listen.clone(),
            "consul-dns" => self.consul_dns.clone(),
            "init" => one(&self.init),
            "join" => one(&self.join),
            "force-new-cluster" => one(&self.force_new_cluster),
            "backup-dir" => one(&self.backup_dir),
            "backup-interval" => one(&self.backup_interval),
            "backup-keep" => one(&self.backup_keep),
            "default-addr-pool" => self.default_addr_pool.clone(),
            "default-addr-pool-mask-length" => one(&self.default_addr_pool_mask_length),
            "availability" => one(&self.availability),
            "name" => one(&self.name),
            "label" => self.label.clone(),
            "log-format" => one(&self.log_format),
            "log-level" => one(&self.log_level),
            _ => Vec::new(),
        }
    }
}

/// Returns the daemon's clap command, with each flag's environment variable added to its help.
#[must_use]
pub fn command() -> clap::Command {
    Flags::command().mut_args(|arg| {
        let name = arg.get_long().unwrap_or_default();
        let variable = match Key::by_name(name) {
            Some(key) => key.variable(),
            None if name == "config" => super::keys::CONFIG_VARIABLE.to_owned(),
            None => return arg,
        };
        let help = arg.get_help().map(ToString::to_string).unwrap_or_default();
        arg.help(format!("{help} [env: {variable}]"))
    })
}
