//! `/shoal/v1/peers`: peering with other datacenters.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use shoal_actors::peering::PeerStatus;
use shoal_api_types::Empty;
use shoal_api_types::v1;
use shoal_api_types::v1::operations::{
    AddPeer, CreatePeerToken, InspectPeer, ListPeers, RemovePeer, SetPeerExports,
};
use shoal_model::grants::Grants;
use shoal_model::{AuditKind, ObjectId, is_datacenter_name};
use shoal_net::pki::peer::{ParsePeerTokenError, PeerToken, secret_digest};
use shoal_state::catalog;
use shoal_state::peering::{self, Invitation, PeerWrite, PeeringError, Profile};
use shoal_state::store::{State, Write};

use super::tokens::parse_lifetime;
use crate::clock;
use crate::context::Context;
use crate::http::error::HttpError;
use crate::http::reply::{Handled, Reply};

const TOKEN_LIFETIME: Duration = Duration::from_secs(3600);
const TOKEN_DAYS_MAX: u32 = 7;

impl From<PeeringError> for HttpError {
    fn from(error: PeeringError) -> Self {
        match error {
            PeeringError::NotFound(_) => Self::not_found(error.to_string()),
            _ => Self::conflict(error.to_string()),
        }
    }
}

pub(crate) async fn list(context: &Context, _: ListPeers) -> Handled<Vec<v1::PeerDatacenter>> {
    let snapshot = context.read().await?;
    let (peers, statuses) = (snapshot.state.peers(), context.api.peer_statuses());
    let names: BTreeSet<&str> = peers.names().chain(peers.invitations().map(|it| &*it.name)).collect();
    let json = |name| peer_json(&snapshot.state, &statuses, name);
    let peers: Vec<_> = names.into_iter().filter_map(json).collect();
    Ok(snapshot.mark(Reply::json(&peers)))
}

pub(crate) async fn inspect(
    context: &Context,
    InspectPeer { name }: InspectPeer,
) -> Handled<v1::PeerDatacenter> {
    let snapshot = context.read().await?;
    let peer = peer_json(&snapshot.state, &context.api.peer_statuses(), &name);
    let peer = peer.ok_or_else(|| PeeringError::NotFound(name.to_owned()))?;
    Ok(snapshot.mark(Reply::json(&peer)))
}

pub(crate) async fn create_token(
    context: &Context,
    CreatePeerToken { name, request }: CreatePeerToken,
) -> Handled<v1::PeerTokenResponse> {
    let exports = request.exports.as_deref().map(parse_exports).transpose()?;
    let lifetime = request
        .expires_in
        .as_deref()
        .map_or(Ok(TOKEN_LIFETIME), |text| parse_lifetime("ExpiresIn", text, TOKEN_DAYS_MAX))?;
    let state = context.read().await?.state;
    let datacenter = catalog::datacenter(&state);
    if !is_datacenter_name(&name) {
        return Err(HttpError::invalid(format!(
            "invalid datacenter name {name:?}: expected the other cluster's name, which is set with \
             `shoal cluster update --datacenter`"
        )));
    }
    let token = Profile::of(&state).and_then(|profile| PeerToken::generate(datacenter, &profile));
    let token = token.ok_or_else(|| HttpError::internal("failed to generate a peering token"))?;
    let description = format!("created a peering token for {name}{}", describe(exports.as_deref()));
    let expires_at = clock::now().plus(lifetime);
    let invitation =
        Invitation { name: name.to_owned(), digest: secret_digest(&token.secret), exports, expires_at };
    commit(context, PeerWrite::Invite(invitation), description).await?;
    let response = v1::PeerTokenResponse {
        token: token.reveal(),
        datacenter: datacenter.to_owned(),
        expires_at: clock::text(expires_at),
    };
    Ok(Reply::json(&response))
}

pub(crate) async fn add(
    context: &Context,
    AddPeer { name, request }: AddPeer,
) -> Handled<v1::PeerDatacenter> {
    let exports = request.exports.as_deref().map(parse_exports).transpose()?;
    let token: Result<PeerToken, ParsePeerTokenError> = request.token.unwrap_or_default().trim().parse();
    let token = token.map_err(|error| HttpError::field("Token", error.to_string()))?;
    // The issuer chooses the name in the token. Without this check, it could take over the exports
    // and the failover traffic of another peer.
    if token.datacenter != name {
        let problem = format!("the token was issued by datacenter {}, not {name:?}", token.datacenter);
        return Err(HttpError::field("Token", problem));
    }
    let description = format!("added peer {name}{}", describe(exports.as_deref()));
    context.api.add_peer(token, exports).await?;
    context.record_audit_entry(AuditKind::Change, ObjectId::Cluster, description).await;
    inspect(context, InspectPeer { name }).await
}

pub(crate) async fn set_exports(
    context: &Context,
    SetPeerExports { name, request }: SetPeerExports,
) -> Handled<v1::PeerDatacenter> {
    let missing = || HttpError::field("Exports", "missing value: expected a list of grants");
    let exports = parse_exports(&request.exports.ok_or_else(missing)?)?;
    let description = format!("changed peer {name}{}", describe(Some(&exports)));
    commit(context, PeerWrite::Export { name: name.to_owned(), exports }, description).await?;
    inspect(context, InspectPeer { name }).await
}

pub(crate) async fn remove(context: &Context, RemovePeer { name }: RemovePeer) -> Handled<Empty> {
    commit(context, PeerWrite::Remove(name.to_owned()), format!("removed peer {name}")).await?;
    Ok(Reply::empty_object())
}

async fn commit(context: &Context, write: PeerWrite, description: String) -> Result<(), HttpError> {
    let state = context.read().await?.state;
    state.peers().check(&write, catalog::datacenter(&state), clock::now())?;
    context.propose_described(Write::Peer(Box::new(write)), ObjectId::Cluster, description).await
}

fn parse_exports(grants: &[String]) -> Result<Arc<Grants>, HttpError> {
    let exports = grants.join(",").parse::<Grants>();
    let exports = exports.map_err(|error| HttpError::field("Exports", error.to_string()))?;

    peering::check_exports(&exports).map_err(|problem| HttpError::field("Exports", problem))?;
    Ok(Arc::new(exports))
}

fn describe(exports: Option<&Grants>) -> String {
    match exports {
        None => String::new(),
        Some(exports) if exports.0.is_empty() => ", exporting nothing".into(),
        Some(exports) => format!(", exporting {exports}"),
    }
}

/// Describes a peer or an unexpired token. Returns `None` if there is neither.
fn peer_json(state: &State, statuses: &[PeerStatus], name: &str) -> Option<v1::PeerDatacenter> {
    let texts = |exports: &Arc<Grants>| exports.0.iter().map(ToString::to_string).collect();
    let token = state.peers().invitations().find(|it| it.name == name && clock::now() < it.expires_at);
    let pending = v1::PeerDatacenter {
        name: name.to_owned(),
        state: "pending".into(),
        exports: token.and_then(|token| token.exports.as_ref()).map(texts).unwrap_or_default(),
        token_expires_at: token.map(|token| clock::text(token.expires_at)),
        ..v1::PeerDatacenter::default()
    };
    let Some(peer) = state.peers().get(name) else { return token.map(|_| pending) };
    let status = statuses.iter().find(|status| status.name == name).cloned().unwrap_or_default();
    Some(v1::PeerDatacenter {
        cluster_id: peer.profile.cluster_id.to_string(),
        state: if status.is_alive { "connected" } else { "unreachable" }.into(),
        message: if status.is_alive { String::new() } else { status.contact.error },
        round_trip_ms: status.contact.connected.map(|(_, time)| time.as_secs_f64() * 1e3),
        managers: peer.profile.addrs().map(|addr| addr.to_string()).collect(),
        exports: texts(&peer.exports),
        imported_services: status.imported_services,
        ..pending
    })
}
