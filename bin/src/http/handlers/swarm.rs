//! `/swarm`: begin, join, leave, settings, tokens.

use hyper::StatusCode;
use shoal_actors::api::{ApiError, InitOptions, JoinOptions, LocalState};
use shoal_core::model::{Cluster, ClusterSpec, ContentId, UnlockKey};
use shoal_core::store::{Expect, ObjectId, Write};

use super::super::body::{self, Answer};
use super::super::clock;
use super::super::context::Context;
use super::super::convert::{
    RootView, address_pools, availability, refuse_root, root_change, swarm_json, swarm_spec,
    unlock_key as read_key, unlock_key_text,
};
use super::super::decode::decode;
use super::super::error::HttpError;
use super::super::query::Query;
use super::super::types::{self, InitRequest, JoinRequest, SwarmSpec};

/// Managers that a join request may name.
const REMOTES_MAX: usize = 64;

/// `GET /swarm`
pub(in crate::http) async fn inspect(context: &Context) -> Result<Answer, HttpError> {
    let snapshot = context.read().await?;
    let cluster = snapshot.state.cluster().ok_or_else(|| HttpError::from(ApiError::NotInCluster))?;
    let state = &snapshot.state;
    let shown = swarm_json(cluster, &RootView::of(state), state.unlock_key().is_some());
    Ok(snapshot.mark(body::json(StatusCode::OK, &shown)))
}

/// `POST /swarm/init`
pub(in crate::http) async fn init(context: &Context, bytes: &[u8]) -> Result<Answer, HttpError> {
    let request: InitRequest = decode(bytes, "")?;
    check_data_path(request.data_path_addr.as_deref(), request.advertise_addr.as_deref())?;
    if request.data_path_port.is_some_and(|port| !matches!(port, 0 | 4789)) {
        return Err(HttpError::field(
            "DataPathPort",
            "networks take the port that the nodes use anyway: leave it out",
        ));
    }
    let address_pools = address_pools(request.default_addr_pool, request.subnet_size)?;
    let spec = request.spec.unwrap_or_default();
    refuse_root(spec.ca_config.as_ref())?;
    let autolock = request.auto_lock_managers == Some(true) || autolock(&spec) == Some(true);
    let spec = swarm_spec(spec, &ClusterSpec::default())?;
    let options = InitOptions {
        listen: listen(request.listen_addr),
        advertise: advertise(request.advertise_addr),
        spec: ClusterSpec { address_pools, ..spec },
        availability: availability("Availability", request.availability.as_deref())?,
        force_new_cluster: request.force_new_cluster.unwrap_or_default(),
        unlock_key: autolock.then(|| fresh_key(context)),
    };
    let id = context.api.init(options).await?;
    Ok(body::json(StatusCode::OK, &id.to_string()))
}

/// `POST /swarm/join`
pub(in crate::http) async fn join(context: &Context, bytes: &[u8]) -> Result<Answer, HttpError> {
    let request: JoinRequest = decode(bytes, "")?;
    check_data_path(request.data_path_addr.as_deref(), request.advertise_addr.as_deref())?;
    let remotes = request.remote_addrs.unwrap_or_default();
    if remotes.is_empty() || remotes.iter().any(String::is_empty) || remotes.len() > REMOTES_MAX {
        return Err(HttpError::field(
            "RemoteAddrs",
            format!("1 to {REMOTES_MAX} addresses of managers are wanted, as HOST or HOST:PORT"),
        ));
    }
    let token = request.join_token.unwrap_or_default();
    if token.is_empty() {
        return Err(HttpError::field(
            "JoinToken",
            "it is missing: docker swarm join-token worker, on a manager, shows it",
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

/// `POST /shoal/v1/managers`
pub(in crate::http) async fn set_managers(context: &Context, bytes: &[u8]) -> Result<Answer, HttpError> {
    let remotes = decode::<types::ManagersRequest>(bytes, "")?.remote_addrs.unwrap_or_default();
    if remotes.is_empty() || remotes.len() > REMOTES_MAX {
        return Err(HttpError::field(
            "RemoteAddrs",
            format!("expected 1 to {REMOTES_MAX} manager addresses"),
        ));
    }
    let found = context.api.set_managers(remotes).await?.into_iter();
    let peers =
        found.map(|(id, addr)| types::Peer { node_id: Some(id.to_string()), addr: Some(addr.to_string()) });
    Ok(body::json(StatusCode::OK, &peers.collect::<Vec<_>>()))
}

/// Whether settings turn autolock on or off; none if they do not say.
fn autolock(spec: &SwarmSpec) -> Option<bool> {
    spec.encryption_config.as_ref()?.auto_lock_managers
}

fn fresh_key(context: &Context) -> UnlockKey {
    context.draw(|rng| UnlockKey::random(rng))
}

/// An address to advertise, if one is named.
fn advertise(addr: Option<String>) -> Option<String> {
    addr.filter(|addr| !addr.is_empty())
}

/// What clients send when their user names no address: the node stays where it is.
const LISTEN_DEFAULT: [&str; 4] = ["", "0.0.0.0", "0.0.0.0:2377", "[::]:2377"];

/// Where to listen, if a user says so.
fn listen(addr: Option<String>) -> Option<String> {
    addr.filter(|addr| !LISTEN_DEFAULT.contains(&addr.as_str()))
}

/// There is one path for all data, so that a second one can only be the same.
fn check_data_path(data_path: Option<&str>, advertise: Option<&str>) -> Result<(), HttpError> {
    match data_path {
        None | Some("") => Ok(()),
        same if same == advertise => Ok(()),
        Some(_) => Err(HttpError::field(
            "DataPathAddr",
            "networks take the address that the nodes use anyway: leave it out, or give that one",
        )),
    }
}

/// `POST /swarm/leave?force`
pub(in crate::http) async fn leave(context: &Context, query: &Query) -> Result<Answer, HttpError> {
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
            "You are attempting to leave the swarm on a node that is participating as a manager. Demote it \
             first (docker node demote), so that the other managers keep their majority. The last manager \
             takes the whole state of the swarm with it. Use `--force` to leave all the same.",
        ));
    }
    context.api.leave(force).await?;
    Ok(body::empty(StatusCode::OK))
}

/// `POST /swarm/update?version&rotateWorkerToken&rotateManagerToken&rotateManagerUnlockKey`
pub(in crate::http) async fn update(
    context: &Context,
    query: &Query,
    bytes: &[u8],
) -> Result<Answer, HttpError> {
    let version = query.version("swarm")?;
    let json: SwarmSpec = decode(bytes, "Spec")?;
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
    if query.flag("rotateWorkerToken") {
        next.tokens.worker = rotated(context, &cluster.tokens.worker);
    }
    if query.flag("rotateManagerToken") {
        next.tokens.manager = rotated(context, &cluster.tokens.manager);
    }
    let mut writes = vec![Write::Cluster(Box::new(next))];
    if next_key.as_ref() != key {
        writes.push(Write::UnlockKey(next_key));
    }
    writes.extend(root.map(|change| Write::RootRotate(Box::new(change))));
    context.propose(vec![Expect::SpecVersion(ObjectId::Cluster, version)], writes).await?;
    Ok(body::empty(StatusCode::OK))
}

/// The token with a fresh secret: what stands before the last dash pins the authority and stays.
fn rotated(context: &Context, token: &str) -> String {
    // 128 random bits in base 36 are 25 characters, which is the form of a token's secret, too.
    let secret = context.draw(|rng| ContentId::random(rng).to_string());
    match token.rsplit_once('-') {
        Some((fixed, _)) => format!("{fixed}-{secret}"),
        None => secret,
    }
}

/// `GET /swarm/unlockkey`: empty where managers are not locked.
pub(in crate::http) async fn unlock_key(context: &Context) -> Result<Answer, HttpError> {
    let snapshot = context.read().await?;
    let unlock_key = snapshot.state.unlock_key().map(unlock_key_text).unwrap_or_default();
    Ok(snapshot.mark(body::json(StatusCode::OK, &types::UnlockKey { unlock_key })))
}

/// `POST /swarm/unlock`
pub(in crate::http) async fn unlock(context: &Context, bytes: &[u8]) -> Result<Answer, HttpError> {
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
