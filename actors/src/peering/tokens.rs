//! Both ends of the exchange that redeems a peering token.

use std::sync::Arc;
use std::time::Duration;

use shoal_model::grants::Grants;
use shoal_model::is_datacenter_name;
use shoal_net::pki::Proof;
use shoal_net::pki::peer::{PeerCertificate, PeerToken, secret_digest};
use shoal_net::transport::peer::PeerConnection;
use shoal_raft::ProposeError;
use shoal_state::catalog;
use shoal_state::peering::{PeerWrite, PeeringError, Profile, printable};
use shoal_state::store::{ApplyError, Command, State, Write};
use shoal_wire::Kind;
use shoal_wire::v1::{RedeemRequest, RedeemResponse};
use tokio::time::{Instant, timeout};

use super::Peering;
use super::client::first_reachable;
use crate::error::{ApiError, propose_error};

const REDEEM_TIMEOUT: Duration = Duration::from_secs(10);

impl Peering {
    /// Redeems a token at its issuer and adds the issuer as a peer. After a failure, the same token
    /// can be used again from this cluster.
    pub(crate) async fn add(&self, token: PeerToken, exports: Option<Arc<Grants>>) -> Result<(), ApiError> {
        let name = token.datacenter.clone();
        let failed = |error: String| format!("failed to peer with {name}: {}", printable(&error));
        let (state, own) = self.current().await.map_err(ApiError::Unavailable)?;
        let datacenter = catalog::datacenter(&state).to_owned();
        let dial = |addr| async move {
            self.0
                .endpoint
                .dial_peer(addr, Proof::Pinned(token.root))
                .await
                .map_err(|error| error.to_string())
        };
        let connection = first_reachable(&token.managers, dial).await;
        let connection = connection.map_err(|error| ApiError::NotReady(failed(error)))?;
        let proof = self.0.endpoint.credentials().and_then(|own| connection.sign(&own));
        let (server, proof) = connection
            .server()
            .zip(proof)
            .ok_or_else(|| ApiError::NotReady(failed("connection lost".into())))?;
        // Detect a conflict before the token is consumed.
        let placeholder = Profile { cluster_id: server.claimed_cluster(), ..own.clone() };
        let add = |profile| PeerWrite::Add {
            name: name.clone(),
            profile: Arc::new(profile),
            exports: exports.clone(),
        };
        state.peers().check(&add(placeholder), &datacenter, (self.0.clock)()).map_err(ApplyError::from)?;

        let request = RedeemRequest { secret: token.secret, datacenter, profile: own.clone(), proof };
        let response =
            timeout(REDEEM_TIMEOUT, connection.call::<RedeemResponse>(Kind::PeerRedeem, &request)).await;
        let response =
            response.map_or_else(|_| Err("timed out".into()), |it| it.map_err(|it| it.to_string()));
        let response = response.map_err(|error| ApiError::NotReady(failed(error)))?;
        let profile =
            response.and_then(|profile| self.check_profile(&own, &profile, &server).map(|()| profile));
        let profile = profile.map_err(|error| ApiError::Conflict(failed(error)))?;
        self.commit(add(profile)).await.map_err(propose_error)
    }

    /// Handles the request of a cluster that has one of this cluster's tokens. The caller is not
    /// authenticated, so it receives no details unless its token is valid.
    pub(super) async fn redeem(&self, connection: &PeerConnection, request: RedeemRequest) -> RedeemResponse {
        let RedeemRequest { secret, datacenter: name, profile, proof } = request;
        let digest = secret_digest(&secret);
        // A flood of wrong tokens must not lock out the holder of a valid one.
        let is_valid = self.0.raft.state().peers().invitation(&digest, (self.0.clock)()).is_some();
        if !is_valid && !self.0.redeems.lock().allows(connection.remote().ip(), Instant::now()) {
            return Err("too many attempts: try again in 10 seconds".into());
        }
        let certificate =
            connection.client(&proof).ok_or("invalid proof: expected a signature of the connection")?;
        if !is_datacenter_name(&name) {
            return Err("invalid datacenter: expected a DNS label".into());
        }
        let (state, own) = self.current().await.map_err(|_| "the cluster has no leader")?;
        self.check_profile(&own, &profile, &certificate)?;
        let now = (self.0.clock)();
        // The caller may have missed the first response. It gains nothing that a heartbeat would
        // not give it.
        let is_retry = state
            .peers()
            .get(&name)
            .is_some_and(|peer| peer.token == Some(digest) && certificate.is_manager_of(&peer.profile, now));
        if is_retry {
            return Ok(own);
        }
        let write = PeerWrite::Redeem { name: name.clone(), digest, profile: Arc::new(profile) };
        // A rejected write would still be appended to the log.
        state.peers().check(&write, catalog::datacenter(&state), now).map_err(|error| describe(&error))?;
        self.commit(write).await.map_err(|error| match error {
            ProposeError::Rejected(ApplyError::Peering(error)) => describe(&error),
            _ => "failed to store the peer: try again".into(),
        })?;
        tracing::info!(peer = name, addr = %connection.remote(), "peering token redeemed");
        Ok(own)
    }

    /// Returns the latest state and this cluster's profile in it.
    async fn current(&self) -> Result<(State, Profile), String> {
        self.0.raft.read_index().await.map_err(|error| error.to_string())?;
        let state = self.0.raft.state();
        let profile = Profile::of(&state).ok_or("the cluster is not initialized")?;
        Ok((state, profile))
    }

    /// Checks the first profile of a peer against the certificate of the manager that sent it.
    fn check_profile(
        &self,
        own: &Profile,
        profile: &Profile,
        sender: &PeerCertificate,
    ) -> Result<(), String> {
        profile.check()?;
        if profile.cluster_id == own.cluster_id {
            return Err(
                "both clusters have the same ID: a cluster cannot peer with itself or its copy".into()
            );
        }
        if !sender.is_manager_of(profile, (self.0.clock)()) {
            return Err("invalid profile: it does not list the manager that sent it".into());
        }
        Ok(())
    }

    pub(super) async fn commit(&self, write: PeerWrite) -> Result<(), ProposeError> {
        let writes = vec![Write::Peer(Box::new(write))];
        self.0.raft.propose(Command { at: (self.0.clock)(), writes, ..Command::default() }).await.map(drop)
    }
}

/// Describes an error of the token's issuer for the operator of the other cluster.
fn describe(error: &PeeringError) -> String {
    match error {
        PeeringError::InvalidToken | PeeringError::WrongDatacenter { .. } => error.to_string(),
        _ => format!("on the cluster that issued the token: {error}"),
    }
}
