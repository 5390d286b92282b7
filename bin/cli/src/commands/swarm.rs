//! The `shoal cluster` commands.

use std::time::Duration;

use serde_json::{Value, json};
use shoal_api_types::v1::ManagersRequest;
use shoal_api_types::v1::operations::SetManagers;
use shoal_api_types::{InitRequest, JoinRequest, Peer, Swarm, SwarmSpec, SystemInfo};
use shoal_model::labels::{
    ALLOW, CLUSTER_NAME_LABEL, CONSUL_API, DATACENTER, FAILURE_DELAY, MIN_VERSION, PLACEMENT_OVERCOMMIT,
    PLACEMENT_STRATEGY, ROTATE_CA, SESSION_TTL_MIN, STATE_BUDGET,
};

use crate::args::{InitArgs, JoinArgs, RotateCa, SwarmCommand, SwarmUpdate, TokenRole};
use crate::client::Client;
use crate::commands::{backup_destination, ca, unlock};
use crate::error::{CliError, Outcome};
use crate::objects::WithJson;
use crate::output::{self, Format};
use crate::spec::json::{object, put_if_some};

/// Timeout for a node to leave the cluster. Exceeds the time that the node waits to be removed and
/// for its containers to stop.
pub(crate) const LEAVE_TIMEOUT: Duration = Duration::from_secs(90);

pub(crate) async fn run(client: &Client, subcommand: SwarmCommand) -> Outcome {
    match subcommand {
        SwarmCommand::Init(flags) => init(client, &flags).await,
        SwarmCommand::Join(flags) => join(client, &flags).await,
        SwarmCommand::JoinToken { role, rotate, quiet, format } => {
            join_token(client, role, rotate, quiet, format).await
        }
        SwarmCommand::SetManagers { remotes } => {
            let request = ManagersRequest { remote_addrs: Some(remotes) };
            let managers = client.call(SetManagers { request }).await?;
            for manager in managers {
                output::print(&format!("Manager {} is at {}.", manager.node_id(), manager.addr()));
            }
            Ok(())
        }
        SwarmCommand::Leave { force } => {
            let client = client.clone().with_timeout(LEAVE_TIMEOUT);
            client.post(&format!("/swarm/leave?force={force}"), &Value::Null).await?;
            output::print("This node has left the cluster.");
            Ok(())
        }
        SwarmCommand::Update(flags) => update(client, &flags).await,
        SwarmCommand::Unlock => unlock::unlock(client).await,
        SwarmCommand::UnlockKey { rotate, quiet, format } => {
            unlock::unlock_key(client, rotate, quiet, format).await
        }
        SwarmCommand::Ca(flags) => ca::run(client, &flags).await,
    }
}

/// Builds the body of `POST /swarm/init`.
pub(crate) fn init_body(flags: &InitArgs) -> Value {
    let pools = &flags.default_addr_pool;
    let mut body = json!(InitRequest {
        listen_addr: Some(flags.listen_addr.clone()),
        advertise_addr: Some(flags.advertise_addr.clone()),
        force_new_cluster: Some(flags.force_new_cluster),
        availability: Some(flags.availability.to_string()),
        spec: Some(SwarmSpec::default()),
        default_addr_pool: (!pools.is_empty()).then(|| pools.clone()),
        subnet_size: flags.default_addr_pool_mask_length.map(i64::from),
        ..InitRequest::default()
    });
    settings(&mut body["Spec"], &flags.settings);
    body
}

/// Builds the body of `POST /swarm/join`.
pub(crate) fn join_body(flags: &JoinArgs) -> Value {
    json!(JoinRequest {
        listen_addr: Some(flags.listen_addr.clone()),
        advertise_addr: Some(flags.advertise_addr.clone()),
        data_path_addr: None,
        remote_addrs: Some(flags.remotes.clone()),
        join_token: Some(flags.token.clone()),
        availability: Some(flags.availability.to_string()),
    })
}

/// Applies the flags to the cluster specification.
pub(crate) fn settings(spec: &mut Value, flags: &SwarmUpdate) {
    put_if_some(spec, "EncryptionConfig/AutoLockManagers", flags.autolock);
    put_if_some(spec, "CAConfig/NodeCertExpiry", flags.cert_expiry);
    put_if_some(spec, "Dispatcher/HeartbeatPeriod", flags.dispatcher_heartbeat);
    put_if_some(spec, "Orchestration/TaskHistoryRetentionLimit", flags.task_history_limit);
    put_if_some(spec, "Raft/SnapshotInterval", flags.snapshot_interval);
    put_if_some(spec, "Raft/KeepOldSnapshots", flags.max_snapshots);
    if let Some(allow) = &flags.allow {
        set_label(spec, ALLOW.key, if allow == "none" { "" } else { allow });
    }
    if let Some(rotate) = flags.rotate_ca {
        let value = match rotate {
            RotateCa::Auto => "auto",
            RotateCa::Manual => "manual",
        };
        set_label(spec, ROTATE_CA.key, value);
    }
    if let Some(is_on) = flags.consul_api {
        set_label(spec, CONSUL_API.key, &is_on.to_string());
    }
    for (key, value) in [
        (DATACENTER.key, &flags.datacenter),
        (SESSION_TTL_MIN.key, &flags.session_ttl_min),
        (STATE_BUDGET.key, &flags.state_budget),
        (FAILURE_DELAY.key, &flags.failure_delay),
        (PLACEMENT_STRATEGY.key, &flags.placement_strategy),
        (PLACEMENT_OVERCOMMIT.key, &flags.placement_overcommit),
    ] {
        match value.as_deref() {
            Some("default") => drop(object(spec, "Labels").remove(key)),
            Some(value) => set_label(spec, key, value),
            None => {}
        }
    }
    if let Some(version) = &flags.min_version {
        set_label(spec, MIN_VERSION.key, version);
    }
}

/// Records the cluster's name for notifications, unless it has one. It is not used as the
/// datacenter, which would change DNS names.
pub(super) async fn record_name(client: &Client, name: &str) -> Outcome {
    let cluster: WithJson<Swarm> = client.get_as("/swarm").await?;
    let mut spec = cluster.spec_json().clone();

    if spec["Labels"][CLUSTER_NAME_LABEL].is_null() {
        set_label(&mut spec, CLUSTER_NAME_LABEL, name);
        client.post(&format!("/swarm/update?version={}", cluster.version_index()), &spec).await?;
    }
    Ok(())
}

fn set_label(spec: &mut Value, name: &str, value: &str) {
    let labels = spec.as_object_mut().map(|spec| spec.entry("Labels").or_insert(Value::Null));
    if let Some(labels) = labels {
        if !labels.is_object() {
            *labels = json!({});
        }
        labels[name] = json!(value);
    }
}

async fn init(client: &Client, flags: &InitArgs) -> Outcome {
    let creates_key = flags.settings.autolock == Some(true);
    let creating = async {
        create(client, flags).await?;
        if creates_key { unlock::show(client).await } else { Ok(()) }
    };

    unlock::warn_of_unseen_key(creates_key, creating).await
}

async fn create(client: &Client, flags: &InitArgs) -> Outcome {
    let id = client.post("/swarm/init", &init_body(flags)).await?;
    if flags.data_path_port.is_some() {
        print_status!(
            "warning: --data-path-port has no effect: overlay traffic uses the UDP port of \
             --advertise-addr, so allow that port in the firewall"
        );
    }
    if flags.force_new_cluster
        && let Ok(destination) = backup_destination::configured(client).await
        && destination.is_read_only
    {
        backup_destination::warn_read_only(&destination);
    }
    let id = id.as_str().unwrap_or_default();
    output::print(&format!("Cluster initialized: this node ({id}) is now a manager.\n"));
    show_join(client, TokenRole::Worker).await?;
    output::print("\nTo add a manager, run: shoal cluster join-token manager");
    Ok(())
}

async fn join(client: &Client, flags: &JoinArgs) -> Outcome {
    client.post("/swarm/join", &join_body(flags)).await?;
    let info: SystemInfo = client.get_as("/info").await?;
    let role = if info.is_manager() { "manager" } else { "worker" };
    output::print(&format!("This node joined the cluster as a {role}."));
    Ok(())
}

async fn join_token(client: &Client, role: TokenRole, rotate: bool, quiet: bool, format: Format) -> Outcome {
    if rotate {
        let cluster: WithJson<Swarm> = client.get_as("/swarm").await?;
        let version = cluster.version_index();
        let which = match role {
            TokenRole::Worker => "rotateWorkerToken",
            TokenRole::Manager => "rotateManagerToken",
        };
        client.post(&format!("/swarm/update?version={version}&{which}=true"), cluster.spec_json()).await?;
        if !quiet && format == Format::Table {
            output::print("Join token rotated. The old token is no longer valid.\n");
        }
    }
    if !quiet && format == Format::Table {
        return show_join(client, role).await;
    }
    let token = token(client, role).await?;
    match format {
        Format::Table => output::print(&token),
        Format::Json => output::print(&output::json(&json!({"Role": name(role), "Token": token}))),
    }
    Ok(())
}

fn name(role: TokenRole) -> &'static str {
    match role {
        TokenRole::Worker => "worker",
        TokenRole::Manager => "manager",
    }
}

async fn token(client: &Client, role: TokenRole) -> Outcome<String> {
    let tokens = client.get_as::<Swarm>("/swarm").await?.join_tokens;
    let token = match role {
        TokenRole::Worker => tokens.worker,
        TokenRole::Manager => tokens.manager,
    };
    if token.is_empty() { Err(CliError::failed("the node did not return a join token")) } else { Ok(token) }
}

async fn show_join(client: &Client, role: TokenRole) -> Outcome {
    let token = token(client, role).await?;
    let info: SystemInfo = client.get_as("/info").await?;
    let managers = info.managers();
    let here =
        managers.iter().find(|manager| manager.node_id() == info.node_id()).or_else(|| managers.first());
    let addr = here.map_or("", Peer::addr);
    let role = name(role);
    output::print(&format!(
        "To add a {role}, run this command on the new node:\n\n    shoal cluster join --token \
         {token} {addr}"
    ));
    Ok(())
}

fn has_settings(flags: &SwarmUpdate) -> bool {
    let mut spec = json!({});
    settings(&mut spec, flags);
    spec != json!({})
}

async fn update(client: &Client, flags: &SwarmUpdate) -> Outcome {
    if !has_settings(flags) {
        return Err(CliError::Usage("nothing to change: specify at least one setting (see --help)".into()));
    }
    let cluster: WithJson<Swarm> = client.get_as("/swarm").await?;
    let mut spec = cluster.spec_json().clone();
    settings(&mut spec, flags);
    if spec == *cluster.spec_json() {
        output::print("The cluster already has these settings.");
        return Ok(());
    }

    let creates_key = flags.autolock == Some(true) && !cluster.spec.has_autolock();
    let updating = async {
        client.post(&format!("/swarm/update?version={}", cluster.version_index()), &spec).await?;
        output::print("Cluster settings updated.");
        if creates_key { unlock::show(client).await } else { Ok(()) }
    };

    unlock::warn_of_unseen_key(creates_key, updating).await
}
