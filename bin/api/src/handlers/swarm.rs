//! `/swarm`: init, join, leave, settings, join tokens and unlocking.

use hyper::StatusCode;
use shoal_actors::api::{ApiError, InitOptions, JoinOptions, LocalState};
use shoal_api_types::JoinTokens;
use shoal_api_types::v1::operations::SetManagers;
use shoal_model::labels::{DATACENTER, MIN_VERSION};
use shoal_model::version::ShoalVersion;
use shoal_model::{AddressPools, Cluster, ClusterSpec, ContentId, ObjectId, UnlockKey};
use shoal_state::auth::{HIDDEN, Permission};
use shoal_state::catalog;
use shoal_state::store::{Expect, Write};

use crate::clock;
use crate::context::Context;
use crate::convert::{
    RootView, address_pools, availability, reject_custom_ca, root_change, set_data_path_port, swarm_json,
    swarm_spec, unlock_key as read_key, unlock_key_text,
};
use crate::http::body::{self, HttpResponse};
use crate::http::decode::{decode, decode_update};
use crate::http::error::HttpError;
use crate::http::query::Query;
use crate::http::reply::{Handled, Reply};
use shoal_api_types::{self as types, InitRequest, JoinRequest, SwarmSpec};

/// Maximum number of manager addresses in a request.
const REMOTES_MAX: usize = 64;

/// `GET /swarm`
pub(crate) async fn inspect(context: &Context) -> Result<HttpResponse, HttpError> {
    let snapshot = context.read().await?;
    let cluster = snapshot.state.cluster().ok_or_else(|| HttpError::from(ApiError::NotInCluster))?;
    let state = &snapshot.state;
    let mut shown = swarm_json(cluster, &RootView::of(state), state.unlock_key().is_some());
    if !context.allows(Permission::Administer) {
        shown.join_tokens = JoinTokens { worker: HIDDEN.to_owned(), manager: HIDDEN.to_owned() };
    }
    Ok(snapshot.mark(body::json(StatusCode::OK, &shown)))
}

/// `POST /swarm/init`
pub(crate) async fn init(context: &Context, bytes: &[u8]) -> Result<HttpResponse, HttpError> {
    let request: InitRequest = decode(bytes, "")?;
    check_data_path(request.data_path_addr.as_deref(), request.advertise_addr.as_deref())?;
    let address_pools = address_pools(request.default_addr_pool, request.subnet_size)?;
    let spec = request.spec.unwrap_or_default();
    reject_custom_ca(spec.ca_config.as_ref())?;
    let autolock = request.auto_lock_managers == Some(true) || autolock(&spec) == Some(true);
    let force_new_cluster = request.force_new_cluster.unwrap_or_default();
    if force_new_cluster {
        check_settings_are_kept(context, &spec, &address_pools)?;
    }

    let mut spec = swarm_spec(spec, &ClusterSpec::default())?;
    set_data_path_port(&mut spec, request.data_path_port)?;
    check_minimum_version(ShoalVersion::EARLIEST, None, &spec)?;
    let options = InitOptions {
        listen: listen(request.listen_addr),
        advertise: advertise(request.advertise_addr),
        spec: ClusterSpec { address_pools, ..spec },
        availability: availability("Availability", request.availability.as_deref())?,
        force_new_cluster,
        unlock_key: autolock.then(|| fresh_key(context)),
    };
    let id = context.api.init(options).await?;
    Ok(body::json(StatusCode::OK, &id.to_string()))
}

/// Rejects the changes that a forced cluster would ignore, because it keeps its settings.
fn check_settings_are_kept(
    context: &Context,
    json: &SwarmSpec,
    pools: &AddressPools,
) -> Result<(), HttpError> {
    let state = context.api.state().unwrap_or_default();
    let present = state.cluster().map(|cluster| cluster.spec.clone()).unwrap_or_default();

    if *pools != AddressPools::default() && *pools != present.address_pools {
        return Err(HttpError::field("DefaultAddrPool", "a forced cluster keeps its pools: omit the option"));
    }

    let labels =
        json.labels.clone().filter(|labels| !labels.is_empty()).unwrap_or_else(|| present.labels.clone());
    if swarm_spec(SwarmSpec { labels: Some(labels), ..json.clone() }, &present)? != present {
        return Err(HttpError::field(
            "ForceNewCluster",
            "a forced cluster keeps its settings: omit the others, and pass them to `shoal cluster update` \
             afterwards",
        ));
    }
    Ok(())
}

/// `POST /swarm/join`
pub(crate) async fn join(context: &Context, bytes: &[u8]) -> Result<HttpResponse, HttpError> {
    let request: JoinRequest = decode(bytes, "")?;
    check_data_path(request.data_path_addr.as_deref(), request.advertise_addr.as_deref())?;
    let remotes = request.remote_addrs.unwrap_or_default();
    if remotes.is_empty() || remotes.iter().any(String::is_empty) || remotes.len() > REMOTES_MAX {
        return Err(HttpError::field(
            "RemoteAddrs",
            format!("expected 1 to {REMOTES_MAX} manager addresses, as HOST or HOST:PORT"),
        ));
    }
    let token = request.join_token.unwrap_or_default();
    if token.is_empty() {
        return Err(HttpError::field(
            "JoinToken",
            "missing join token: run `docker swarm join-token worker` on a manager to get one",
        ));
    }
    let options = JoinOptions {
        listen: listen(request.listen_addr),
        remotes,
        token,
        advertise: advertise(request.advertise_addr),
        availability: availability("Availability", request.availability.as_deref())?,
    };
    context.api.join(options).await?;
    Ok(body::empty(StatusCode::OK))
}

pub(crate) async fn set_managers(
    context: &Context,
    SetManagers { request }: SetManagers,
) -> Handled<Vec<types::Peer>> {
    let remotes = request.remote_addrs.unwrap_or_default();
    if remotes.is_empty() || remotes.len() > REMOTES_MAX {
        return Err(HttpError::field(
            "RemoteAddrs",
            format!("expected 1 to {REMOTES_MAX} manager addresses"),
        ));
    }
    let found = context.api.set_managers(remotes).await?.into_iter();
    let peers =
        found.map(|(id, addr)| types::Peer { node_id: Some(id.to_string()), addr: Some(addr.to_string()) });
    Ok(Reply::json(&peers.collect::<Vec<_>>()))
}

/// Returns the spec's autolock setting, or `None` if it is unspecified.
fn autolock(spec: &SwarmSpec) -> Option<bool> {
    spec.encryption_config.as_ref()?.auto_lock_managers
}

fn fresh_key(context: &Context) -> UnlockKey {
    context.with_rng(|rng| UnlockKey::random(rng))
}

/// Returns the advertise address, treating an empty string as unset.
fn advertise(addr: Option<String>) -> Option<String> {
    addr.filter(|addr| !addr.is_empty())
}

/// Listen addresses that clients send by default. They leave the node's listen address unchanged.
const LISTEN_DEFAULT: [&str; 4] = ["", "0.0.0.0", "0.0.0.0:2377", "[::]:2377"];

/// Returns the listen address unless it is a client default.
fn listen(addr: Option<String>) -> Option<String> {
    addr.filter(|addr| !LISTEN_DEFAULT.contains(&addr.as_str()))
}

/// Rejects a data path address that differs from the advertise address. Shoal has no separate data
/// path.
fn check_data_path(data_path: Option<&str>, advertise: Option<&str>) -> Result<(), HttpError> {
    match data_path {
        None | Some("") => Ok(()),
        same if same == advertise => Ok(()),
        Some(_) => Err(HttpError::field(
            "DataPathAddr",
            "a separate address is not supported: overlay networks use the advertise address; omit \
             this option or set it to that address",
        )),
    }
}

/// `POST /swarm/leave?force`
pub(crate) async fn leave(context: &Context, query: &Query) -> Result<HttpResponse, HttpError> {
    let (local, force) = (context.api.local(), query.flag("force"));
    if local.state == LocalState::Inactive {
        return Err(HttpError::unavailable("This node is not part of a swarm"));
    }
    if local.state == LocalState::Locked && !force {
        return Err(HttpError::unavailable(
            "Swarm is encrypted and locked. Please unlock it first or use `--force` to ignore this message.",
        ));
    }
    if local.is_manager && !force {
        return Err(HttpError::unavailable(
            "You are attempting to leave the swarm on a node that is participating as a manager. \
             Demote it first (docker node demote) so that the other managers keep their quorum. \
             Removing the last manager erases all state of the swarm. Use `--force` to leave \
             anyway.",
        ));
    }
    context.api.leave(force).await?;
    Ok(body::empty(StatusCode::OK))
}

/// `POST /swarm/update?version&rotateWorkerToken&rotateManagerToken&rotateManagerUnlockKey`
pub(crate) async fn update(
    context: &Context,
    query: &Query,
    bytes: &[u8],
) -> Result<HttpResponse, HttpError> {
    let version = query.version("swarm")?;
    let json: SwarmSpec = decode_update(bytes, "Spec")?;
    let snapshot = context.read().await?;
    let cluster = snapshot.state.cluster().ok_or_else(|| HttpError::from(ApiError::NotInCluster))?;
    if cluster.meta.spec_version != version {
        return Err(HttpError::out_of_sequence());
    }
    let (key, rotates) = (snapshot.state.unlock_key(), query.flag("rotateManagerUnlockKey"));
    let autolock = autolock(&json).unwrap_or_else(|| key.is_some());
    let next_key = UnlockKey::after_update(key, autolock, rotates, || fresh_key(context));
    let rotation = snapshot.state.root_rotation().map(|rotation| &**rotation);
    let root = root_change(json.ca_config.as_ref(), cluster, rotation, clock::now())?;
    let mut next = Cluster::clone(cluster);
    next.spec = swarm_spec(json, &cluster.spec)?;
    check_minimum_version(snapshot.state.needs(), MIN_VERSION.stored(&cluster.spec.labels), &next.spec)?;
    let datacenter = DATACENTER.stored_or_default(&next.spec.labels);
    if datacenter != catalog::datacenter(&snapshot.state) {
        snapshot.state.peers().check_own_name(&datacenter)?;
    }
    // A holder of the old CA key also knows the join tokens, and must not join during the rotation.
    let rotates_ca = root.as_ref().is_some_and(|change| change.next.is_some());
    if rotates_ca || query.flag("rotateWorkerToken") {
        next.tokens.worker = rotated(context, &cluster.tokens.worker);
    }
    if rotates_ca || query.flag("rotateManagerToken") {
        next.tokens.manager = rotated(context, &cluster.tokens.manager);
    }
    let mut writes = vec![Write::Cluster(Box::new(next))];
    if next_key.as_ref() != key {
        context.api.set_unlock_key_unread(next_key.is_some());
        writes.push(Write::UnlockKey(next_key));
    }
    writes.extend(root.map(|change| Write::RootRotate(Box::new(change))));
    context.propose(vec![Expect::SpecVersion(ObjectId::Cluster, version)], writes).await?;
    Ok(body::empty(StatusCode::OK))
}

/// Rejects a change of the label to a version below `needs`, the cluster's minimum, or to one whose
/// nodes could not connect. The version gate rejects a version that some node does not run yet.
fn check_minimum_version(
    needs: ShoalVersion,
    before: Option<ShoalVersion>,
    after: &ClusterSpec,
) -> Result<(), HttpError> {
    let Some(version) = MIN_VERSION.stored(&after.labels) else { return Ok(()) };
    let lowest = needs.max(ShoalVersion::PREVIOUS);
    if version >= lowest || before == Some(version) {
        return Ok(());
    }

    let reason = if needs == lowest {
        "the minimum version cannot be lowered"
    } else {
        "only adjacent minor versions run together: upgrade the older nodes first"
    };
    let problem = format!(
        "invalid version {:?}: expected {} or later, because {reason}",
        version.numbers(),
        lowest.numbers()
    );
    Err(HttpError::field(&format!("Spec.Labels.{}", MIN_VERSION.key), problem))
}

/// Returns `token` with a new secret. The part before the last dash pins the CA and is kept.
fn rotated(context: &Context, token: &str) -> String {
    // A random ID has the same format as a token secret: 128 bits as 25 base-36 characters.
    let secret = context.with_rng(|rng| ContentId::random(rng).to_string());
    match token.rsplit_once('-') {
        Some((fixed, _)) => format!("{fixed}-{secret}"),
        None => secret,
    }
}

/// `GET /swarm/unlockkey`. The key is empty if autolock is off.
pub(crate) async fn unlock_key(context: &Context) -> Result<HttpResponse, HttpError> {
    let snapshot = context.read().await?;
    let unlock_key = snapshot.state.unlock_key().map(unlock_key_text).unwrap_or_default();
    context.api.set_unlock_key_unread(false);
    Ok(snapshot.mark(body::json(StatusCode::OK, &types::UnlockKey { unlock_key })))
}

/// `POST /swarm/unlock`
pub(crate) async fn unlock(context: &Context, bytes: &[u8]) -> Result<HttpResponse, HttpError> {
    let request: types::UnlockKey = decode(bytes, "")?;
    let local = context.api.local();
    match local.state {
        LocalState::Inactive => return Err(HttpError::unavailable("This node is not part of a swarm")),
        LocalState::Locked => {}
        _ if local.is_manager => return Err(ApiError::NotLocked.into()),
        _ => return Err(ApiError::NotManager.into()),
    }
    context.api.unlock(read_key(&request.unlock_key)?).await?;
    Ok(body::empty(StatusCode::OK))
}
