use std::time::Duration;

use shoal_model::labels::{LABEL_PREFIX, Labels, validate_cluster};
use shoal_model::limits::{LABELS_BYTES_MAX, TASK_HISTORY_MAX};
use shoal_model::{AddressPools, Cluster, ClusterSpec, PoolsError};
use shoal_state::store::State;

use super::ca::RootView;
use super::network::custom_ingress;
use super::{count, duration, nanos, non_default, signed, small};
use crate::clock;
use crate::http::decode::reject;
use crate::http::error::HttpError;
use shoal_api_types::{
    CaConfig, ClusterInfo, DispatcherConfig, EncryptionConfig, JoinTokens, Orchestration, RaftConfig, Swarm,
    SwarmSpec, TaskDefaults, Version, version,
};

/// Docker's default Raft ticks, reported for compatibility. They do not affect Shoal's Raft timing.
const ELECTION_TICK: i64 = 10;
const HEARTBEAT_TICK: i64 = 1;
/// Minimum validity period of node certificates.
const CERT_EXPIRY_MIN: Duration = Duration::from_secs(3600);
/// Maximum validity period of node certificates: half the CA's lifetime.
const CERT_EXPIRY_MAX: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
/// Minimum heartbeat interval of nodes.
const HEARTBEAT_MIN: Duration = Duration::from_millis(50);
/// Maximum heartbeat interval. Detecting a failed node takes several intervals.
const HEARTBEAT_MAX: Duration = Duration::from_secs(60);
/// Maximum for both the snapshot interval and the number of retained Raft log entries.
const LOG_ENTRIES_MAX: u64 = 1_000_000;
const SNAPSHOT_INTERVAL_MIN: u64 = 100;
/// Maximum number of old snapshots to keep.
const OLD_SNAPSHOTS_MAX: u64 = 100;
/// Docker's default overlay port, reported for compatibility. Shoal's overlay uses the node port.
const DATA_PATH_PORT_DEFAULT: u32 = 4789;
/// `SubnetSize` that clients send if the user did not set one.
const SUBNET_SIZE_DEFAULT: i64 = 24;

/// Validates cluster settings and applies them to `base`. Zero or missing values keep the base
/// value. Autolock is handled separately, because it involves a key.
///
/// # Errors
/// Returns 400 with the invalid field and a remedy.
pub(crate) fn swarm_spec(json: SwarmSpec, base: &ClusterSpec) -> Result<ClusterSpec, HttpError> {
    let mut spec = base.clone();
    if json.name.as_deref().is_some_and(|name| !matches!(name, "" | "default")) {
        return Err(HttpError::field("Spec.Name", "a swarm is always named default: omit this field"));
    }
    spec.labels = labels(json.labels, &base.labels);
    validate_cluster(&spec.labels, &base.labels)?;
    if let Some(limit) = json.orchestration.and_then(|o| o.task_history_retention_limit) {
        spec.task_history_limit =
            count("Spec.Orchestration.TaskHistoryRetentionLimit", Some(limit), TASK_HISTORY_MAX)?;
    }
    raft(json.raft.unwrap_or_default(), &mut spec)?;
    let path = "Spec.Dispatcher.HeartbeatPeriod";
    let period = json.dispatcher.and_then(|d| d.heartbeat_period);
    let period = duration(path, period, HEARTBEAT_MAX)?.unwrap_or_default();
    if period > Duration::ZERO {
        if period < HEARTBEAT_MIN {
            return Err(HttpError::field(path, "must be at least 50 ms (the value is in nanoseconds)"));
        }
        spec.dispatcher.heartbeat_period = period;
    }
    ca(json.ca_config.unwrap_or_default(), &mut spec)?;
    let driver = json.task_defaults.and_then(|t| t.log_driver).unwrap_or_default();
    if super::service::log_driver("Spec.TaskDefaults.LogDriver", driver)?.is_some() {
        return Err(HttpError::field(
            "Spec.TaskDefaults.LogDriver",
            "a default log driver is not supported yet: set it per service",
        ));
    }
    small("Spec", &spec, LABELS_BYTES_MAX)?;
    Ok(spec)
}

/// Returns the cluster's new labels. As in Swarm, they replace the old ones, but Shoal's settings
/// stay if the client sends no labels at all.
fn labels(given: Option<Labels>, before: &Labels) -> Labels {
    given.unwrap_or_else(|| {
        let mut settings = before.clone();
        settings.retain(|key, _| key.starts_with(LABEL_PREFIX));
        settings
    })
}

/// Validates a data path port like Swarm, and records it in `spec` so that it can be reported.
///
/// # Errors
/// Returns 400 if the port is out of range.
pub(crate) fn set_data_path_port(spec: &mut ClusterSpec, port: Option<i64>) -> Result<(), HttpError> {
    let Some(port) = port.filter(|port| *port != 0) else { return Ok(()) };
    if !(1024..=49151).contains(&port) {
        let problem = format!("invalid port {port}: expected a number from 1024 to 49151");
        return Err(HttpError::field("DataPathPort", problem));
    }
    spec.data_path_port = u16::try_from(port).ok();
    Ok(())
}

fn data_path_port(spec: &ClusterSpec) -> u32 {
    spec.data_path_port.map_or(DATA_PATH_PORT_DEFAULT, u32::from)
}

/// Returns a warning for each cluster setting without effect. They are for `docker info`, because
/// the Docker CLI prints no warnings when it creates a swarm or a network.
pub(crate) fn ignored_settings(state: &State) -> Vec<String> {
    let port = state.cluster().and_then(|cluster| cluster.spec.data_path_port).map(|port| {
        format!(
            "data path port {port} has no effect: overlay traffic uses the UDP port of each node's \
             advertise address, so allow that port in the firewall"
        )
    });
    let ingress = custom_ingress(state).map(|network| {
        let name = &network.spec.name;
        format!("the settings of ingress network {name} have no effect: published ports do not use a network")
    });
    port.into_iter().chain(ingress).collect()
}

/// Converts and validates the default address pools for network subnets.
///
/// # Errors
/// Returns 400 with the name of the invalid field.
pub(crate) fn address_pools(
    pools: Option<Vec<String>>,
    size: Option<i64>,
) -> Result<AddressPools, HttpError> {
    let pools = pools.unwrap_or_default();
    let is_unset = |size: &i64| *size == 0 || pools.is_empty() && *size == SUBNET_SIZE_DEFAULT;
    AddressPools::new(&pools, size.filter(|size| !is_unset(size))).map_err(|error| match error {
        PoolsError::Pool(problem) => HttpError::field("DefaultAddrPool", problem),
        PoolsError::Size(problem) => HttpError::field("SubnetSize", problem),
    })
}

fn pools_json(pools: &AddressPools) -> Vec<String> {
    pools.pools.iter().map(ToString::to_string).collect()
}

fn raft(json: RaftConfig, spec: &mut ClusterSpec) -> Result<(), HttpError> {
    let interval = count("Spec.Raft.SnapshotInterval", json.snapshot_interval, LOG_ENTRIES_MAX)?;
    if interval > 0 {
        if interval < SNAPSHOT_INTERVAL_MIN {
            let problem = format!(
                "invalid interval {interval}: expected at least {SNAPSHOT_INTERVAL_MIN} entries, \
                 because each snapshot writes the entire state"
            );
            return Err(HttpError::field("Spec.Raft.SnapshotInterval", problem));
        }
        spec.raft.snapshot_interval = interval;
    }
    let entries =
        count("Spec.Raft.LogEntriesForSlowFollowers", json.log_entries_for_slow_followers, LOG_ENTRIES_MAX)?;
    if entries > 0 {
        spec.raft.log_entries_for_slow_followers = entries;
    }
    if let Some(kept) = json.keep_old_snapshots {
        spec.raft.keep_old_snapshots = count("Spec.Raft.KeepOldSnapshots", Some(kept), OLD_SNAPSHOTS_MAX)?;
    }
    for (path, given, fixed) in [
        ("Spec.Raft.ElectionTick", json.election_tick, ELECTION_TICK),
        ("Spec.Raft.HeartbeatTick", json.heartbeat_tick, HEARTBEAT_TICK),
    ] {
        if given.is_some_and(|given| given != 0 && given != fixed) {
            return Err(HttpError::field(
                path,
                format!("Raft timing is not configurable: leave it at {fixed}"),
            ));
        }
    }
    Ok(())
}

fn ca(json: CaConfig, spec: &mut ClusterSpec) -> Result<(), HttpError> {
    reject(
        "Spec.CAConfig.ExternalCAs",
        json.external_cas.as_ref(),
        "external CAs are not supported: the swarm signs its own certificates; use --ca-cert and \
         --ca-key to give it an intermediate CA signed by yours",
    )?;
    let path = "Spec.CAConfig.NodeCertExpiry";
    let expiry = duration(path, json.node_cert_expiry, CERT_EXPIRY_MAX)?.unwrap_or_default();
    if expiry > Duration::ZERO {
        if expiry < CERT_EXPIRY_MIN {
            return Err(HttpError::field(path, "must be at least 1h0m0s"));
        }
        spec.ca.node_cert_expiry = expiry;
    }
    Ok(())
}

/// Converts the cluster specification to JSON. `forced` is the last `ForceRotate` value.
fn spec_json(spec: &ClusterSpec, forced: u64, autolock: bool) -> SwarmSpec {
    SwarmSpec {
        name: Some(spec.name.clone()),
        labels: Some(spec.labels.clone()),
        orchestration: Some(Orchestration {
            task_history_retention_limit: Some(signed(spec.task_history_limit)),
        }),
        raft: Some(RaftConfig {
            snapshot_interval: Some(signed(spec.raft.snapshot_interval)),
            keep_old_snapshots: Some(signed(spec.raft.keep_old_snapshots)),
            log_entries_for_slow_followers: Some(signed(spec.raft.log_entries_for_slow_followers)),
            election_tick: Some(ELECTION_TICK),
            heartbeat_tick: Some(HEARTBEAT_TICK),
        }),
        dispatcher: Some(DispatcherConfig {
            heartbeat_period: Some(nanos(spec.dispatcher.heartbeat_period)),
        }),
        ca_config: Some(CaConfig {
            node_cert_expiry: Some(nanos(spec.ca.node_cert_expiry)),
            force_rotate: non_default(&forced),
            ..CaConfig::default()
        }),
        task_defaults: Some(TaskDefaults::default()),
        encryption_config: Some(EncryptionConfig { auto_lock_managers: Some(autolock) }),
    }
}

/// Converts the cluster to JSON, without its join tokens.
pub(crate) fn cluster_info(cluster: &Cluster, root: &RootView, autolock: bool) -> ClusterInfo {
    ClusterInfo {
        id: Some(cluster.id.to_string()),
        version: version(cluster.meta.spec_version),
        created_at: Some(clock::text(cluster.meta.created_at)),
        updated_at: Some(clock::text(cluster.meta.updated_at)),
        spec: Some(spec_json(&cluster.spec, root.forced, autolock)),
        tls_info: Some(root.tls.clone()),
        root_rotation_in_progress: Some(root.is_rotating),
        default_addr_pool: Some(pools_json(&cluster.spec.address_pools)),
        subnet_size: Some(cluster.spec.address_pools.size.into()),
        data_path_port: Some(data_path_port(&cluster.spec)),
    }
}

/// Converts the cluster to JSON, including its join tokens.
pub(crate) fn swarm_json(cluster: &Cluster, root: &RootView, autolock: bool) -> Swarm {
    Swarm {
        id: cluster.id.to_string(),
        version: Version { index: Some(cluster.meta.spec_version) },
        created_at: clock::text(cluster.meta.created_at),
        updated_at: clock::text(cluster.meta.updated_at),
        spec: spec_json(&cluster.spec, root.forced, autolock),
        tls_info: root.tls.clone(),
        root_rotation_in_progress: root.is_rotating,
        default_addr_pool: pools_json(&cluster.spec.address_pools),
        subnet_size: cluster.spec.address_pools.size.into(),
        data_path_port: data_path_port(&cluster.spec),
        join_tokens: JoinTokens {
            worker: cluster.tokens.worker.clone(),
            manager: cluster.tokens.manager.clone(),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_spec_round_trips() {
        let mut spec = ClusterSpec { task_history_limit: 9, ..ClusterSpec::default() };
        spec.labels.insert("a".into(), "b".into());
        spec.raft.keep_old_snapshots = 3;
        assert_eq!(swarm_spec(spec_json(&spec, 3, true), &ClusterSpec::default()), Ok(spec));
    }

    #[test]
    fn update_keeps_internal_fields_and_keeps_settings_unless_labels_are_sent() {
        let keys = ["a", "shoal.consul-api"];
        let labels = keys.map(|key| (key.to_owned(), "true".to_owned())).into();
        let base = ClusterSpec {
            labels,
            data_path_port: Some(7777),
            is_ingress_removed: true,
            ..ClusterSpec::default()
        };
        for (json, kept) in [("{}", 1), (r#"{"Labels":null}"#, 1), (r#"{"Labels":{}}"#, 2)] {
            let spec = swarm_spec(serde_json::from_str(json).unwrap(), &base).unwrap();
            assert_eq!((spec.data_path_port, spec.is_ingress_removed), (Some(7777), true));
            assert_eq!(spec.labels.into_keys().collect::<Vec<_>>(), keys[kept..], "{json}");
        }
    }

    #[test]
    fn invalid_setting_error_names_field() {
        for (json, field) in [
            (r#"{"Raft":{"ElectionTick":3}}"#, "Spec.Raft.ElectionTick"),
            (r#"{"CAConfig":{"NodeCertExpiry":60000000000}}"#, "Spec.CAConfig.NodeCertExpiry"),
            (r#"{"CAConfig":{"ExternalCAs":[{"URL":"https://a"}]}}"#, "Spec.CAConfig.ExternalCAs"),
            (r#"{"Labels":{"shoal.rotate-ca":"often"}}"#, "Spec.Labels.shoal.rotate-ca"),
            (r#"{"Dispatcher":{"HeartbeatPeriod":-1}}"#, "Spec.Dispatcher.HeartbeatPeriod"),
            (r#"{"TaskDefaults":{"LogDriver":{"Name":"x"}}}"#, "Spec.TaskDefaults.LogDriver"),
            (r#"{"Name":"other"}"#, "Spec.Name"),
            (r#"{"Labels":{"shoal.allow":"pid,gpu"}}"#, "Spec.Labels.shoal.allow"),
            (r#"{"Labels":{"shoal.release":"next"}}"#, "Spec.Labels.shoal.release"),
        ] {
            let error = swarm_spec(serde_json::from_str(json).unwrap(), &ClusterSpec::default()).unwrap_err();
            assert!(error.message.starts_with(field), "{}", error.message);
        }
    }
}
