//! Connections between the managers of two clusters.
//!
//! They are separate from the connections between members. The other cluster chooses the node IDs in
//! its certificates, so these IDs must not enter the pool, the proven addresses or any other table
//! of members. TLS authenticates only the server. The client then signs a secret that only the two
//! ends of the connection share.
//!
//! An exchange has its own stream, with one frame in each direction. The clusters do not exchange
//! their versions, so all messages are in the format of [`ShoalVersion::BASE`].

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use shoal_model::version::ShoalVersion;
use shoal_model::{BoxFuture, Role};
use shoal_wire::v1::NodeSignature;
use shoal_wire::{Kind, Protocol, codec};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::pki::identity::{Credentials, split};
use crate::pki::peer::PeerCertificate;
use crate::pki::{Proof, signature};
use crate::transport::access::{self, PEER_LIMITS};
use crate::transport::endpoint::{CallError, Endpoint};
use crate::transport::frame::{self, Frame, FrameReceiver};
use crate::transport::server::{RESPONSE_TIMEOUT, close};
use crate::transport::{Connection, Dial, ExpectedPeer, Rx, Tx};

const CONTEXT: &[u8] = b"shoal: a manager of a peer cluster dialed this connection";
/// Timeout for receiving the request of a new stream.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const BUDGET_BYTES: usize = 32 << 20;
const UNAUTHENTICATED_BUDGET_BYTES: usize = 64 << 10;
const OVER_BUDGET: &str = "too much data in transit between the datacenters";

/// Limits the bytes that the unfinished exchanges with one peer occupy. Clones share the limit.
#[derive(Debug, Clone)]
pub struct Budget(Arc<Semaphore>);

impl Default for Budget {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(BUDGET_BYTES)))
    }
}

impl Budget {
    fn take(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.0).try_acquire_many_owned(u32::try_from(bytes).ok()?).ok()
    }
}

/// A stream whose bytes count against a budget until the stream is dropped.
#[derive(Debug)]
struct BudgetedRx {
    rx: Box<dyn Rx>,
    budget: Budget,
    taken: Option<OwnedSemaphorePermit>,
}

impl Rx for BudgetedRx {
    fn read(&mut self) -> BoxFuture<'_, Result<Option<Bytes>, String>> {
        Box::pin(async move {
            let Some(bytes) = self.rx.read().await? else { return Ok(None) };
            let permit = self.budget.take(bytes.len()).ok_or(OVER_BUDGET)?;
            match &mut self.taken {
                Some(taken) => taken.merge(permit),
                None => self.taken = Some(permit),
            }
            Ok(Some(bytes))
        })
    }
}

/// A connection to or from a manager of another cluster. Dropping it closes it.
#[derive(Debug)]
pub struct PeerConnection {
    connection: Arc<dyn Connection>,
    budget: Budget,
    request_bytes_max: usize,
}

impl Drop for PeerConnection {
    fn drop(&mut self) {
        self.close();
    }
}

impl Endpoint {
    /// Connects to a manager of another cluster. `proof` must be [`Proof::PeerRoots`] or
    /// [`Proof::Pinned`]. The caller must apply a timeout and check [`PeerConnection::server`].
    ///
    /// # Errors
    /// Fails if the server has no manager certificate from a root that `proof` accepts.
    pub async fn dial_peer(&self, addr: SocketAddr, proof: Proof) -> Result<PeerConnection, CallError> {
        let dial =
            Dial { addr, protocol: Protocol::Peer, expected: ExpectedPeer::Role(Role::Manager), proof };
        Ok(PeerConnection::new(self.0.transport.dial(dial).await?))
    }
}

fn lost(error: impl std::fmt::Display) -> CallError {
    CallError::Lost(error.to_string())
}

impl PeerConnection {
    pub(crate) fn new(connection: Arc<dyn Connection>) -> Self {
        Self {
            connection,
            budget: Budget(Arc::new(Semaphore::new(UNAUTHENTICATED_BUDGET_BYTES))),
            request_bytes_max: access::allowance(None, Protocol::Peer).frame_bytes,
        }
    }

    #[must_use]
    pub fn remote(&self) -> SocketAddr {
        self.connection.remote()
    }

    /// Closes the connection, which fails all its exchanges.
    pub fn close(&self) {
        self.connection.close(close::DONE, "");
    }

    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.connection.closed().is_some()
    }

    /// Returns the certificate of the server that this node dialed.
    #[must_use]
    pub fn server(&self) -> Option<PeerCertificate> {
        PeerCertificate::new(split(&self.connection.certificates()?).ok()?)
    }

    /// Signs this connection. The signature is useless on any other connection.
    #[must_use]
    pub fn sign(&self, own: &Credentials) -> Option<NodeSignature> {
        signature::sign(own, CONTEXT, &self.connection.binding()?)
    }

    /// Returns the certificate of the client, if `proof` is its signature of this connection.
    #[must_use]
    pub fn client(&self, proof: &NodeSignature) -> Option<PeerCertificate> {
        PeerCertificate::new(signature::signing_chain(CONTEXT, &self.connection.binding()?, proof)?)
    }

    /// Raises the limits of an incoming connection after authentication.
    pub fn trust_client(&mut self, budget: Budget) {
        self.connection.trust(PEER_LIMITS);
        (self.budget, self.request_bytes_max) = (budget, PEER_LIMITS.frame_bytes);
    }

    /// Raises the limits of an outgoing connection after authentication.
    pub fn trust_server(&mut self) {
        self.budget = Budget::default();
    }

    fn budgeted(&self, rx: Box<dyn Rx>, frame_bytes: usize) -> FrameReceiver {
        FrameReceiver::bounded(
            Box::new(BudgetedRx { rx, budget: self.budget.clone(), taken: None }),
            frame_bytes,
            ShoalVersion::BASE,
        )
    }

    async fn open(&self, kind: Kind, body: &[u8]) -> Result<(Box<dyn Tx>, Box<dyn Rx>), CallError> {
        let bytes = frame::encode(kind, body).map_err(lost)?;
        let (mut tx, rx) = self.connection.open().await.map_err(|error| self.stream_error(error))?;
        tx.write(bytes.into()).await.map_err(|error| self.stream_error(error))?;
        Ok((tx, rx))
    }

    /// Prefers the reason that the connection was closed, which the error of a stream omits.
    fn stream_error(&self, error: impl std::fmt::Display) -> CallError {
        self.connection.closed().map_or_else(|| lost(error), lost)
    }

    /// Sends a request and waits for its response. The caller must apply a timeout. Dropping the
    /// future cancels the request.
    ///
    /// # Errors
    /// Fails if the connection is lost, or the response is missing, too large or malformed. The
    /// message may contain text from the peer.
    pub async fn call<R: DeserializeOwned>(
        &self,
        kind: Kind,
        request: &impl Serialize,
    ) -> Result<R, CallError> {
        let (_tx, rx) = self.open(kind, &codec::encode(request, ShoalVersion::BASE).map_err(lost)?).await?;
        let mut rx = self.budgeted(rx, response_bytes_max(kind));
        let frame = rx.recv().await.map_err(|error| self.stream_error(error))?;
        let frame = frame.filter(|frame| frame.kind == kind);
        codec::decode(&frame.ok_or_else(|| lost("no response"))?.body, ShoalVersion::BASE).map_err(lost)
    }

    /// Starts an exchange with any number of responses. It ends when the result is dropped.
    ///
    /// # Errors
    /// Fails if the connection is lost.
    pub async fn subscribe(&self, kind: Kind) -> Result<(Box<dyn Tx>, FrameReceiver), CallError> {
        let (tx, rx) = self.open(kind, &[]).await?;
        Ok((tx, FrameReceiver::bounded(rx, response_bytes_max(kind), ShoalVersion::BASE)))
    }

    /// Waits for the client's next exchange. Returns `None` once the connection is closed. This
    /// method is cancel safe.
    pub async fn accept(&self) -> Option<PeerExchange> {
        let (tx, rx) = self.connection.accept().await.ok()?;
        Some(PeerExchange { tx, rx: self.budgeted(rx, self.request_bytes_max), budget: self.budget.clone() })
    }
}

fn response_bytes_max(kind: Kind) -> usize {
    access::peer_bytes_max(kind).map_or(0, |(_, response)| response)
}

/// Error returned by [`PeerExchange::respond`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RespondError {
    /// Nothing was sent.
    #[error("the response exceeds the limit of {0} bytes between datacenters")]
    TooLarge(usize),
    /// Nothing was sent.
    #[error("{OVER_BUDGET}")]
    OverBudget,
    #[error("the peer did not read the response")]
    Lost,
}

/// The server's end of an exchange.
#[derive(Debug)]
pub struct PeerExchange {
    tx: Box<dyn Tx>,
    rx: FrameReceiver,
    budget: Budget,
}

impl PeerExchange {
    /// Reads the request. Returns `None` if it is late, too large, or not a kind for peers.
    pub async fn request(&mut self) -> Option<Frame> {
        let frame = tokio::time::timeout(REQUEST_TIMEOUT, self.rx.recv()).await.ok()?.ok()??;
        let (request_bytes_max, _) = access::peer_bytes_max(frame.kind)?;
        (frame.body.len() <= request_bytes_max).then_some(frame)
    }

    /// Completes when the client ends the exchange, or sends anything after its request.
    pub async fn cancelled(&mut self) {
        let _ = self.rx.recv().await;
    }

    /// Sends a response. The value is dropped before waiting for the client.
    ///
    /// # Errors
    /// See [`RespondError`].
    pub async fn respond(&mut self, kind: Kind, response: impl Serialize) -> Result<(), RespondError> {
        self.respond_counting(kind, response, drop).await
    }

    /// Like [`Self::respond`], and first passes the encoded size in bytes to `count`.
    ///
    /// # Errors
    /// See [`RespondError`].
    pub async fn respond_counting(
        &mut self,
        kind: Kind,
        response: impl Serialize,
        count: impl FnOnce(usize),
    ) -> Result<(), RespondError> {
        let most = response_bytes_max(kind);
        let body = codec::encode(&response, ShoalVersion::BASE)
            .ok()
            .inspect(|body| count(body.len()))
            .filter(|it| it.len() <= most);
        drop(response);
        let bytes =
            body.and_then(|body| frame::encode(kind, &body).ok()).ok_or(RespondError::TooLarge(most))?;
        let _taken = self.budget.take(bytes.len()).ok_or(RespondError::OverBudget)?;
        match tokio::time::timeout(RESPONSE_TIMEOUT, self.tx.write(bytes.into())).await {
            Ok(Ok(())) => Ok(()),
            _ => {
                self.tx.reset();
                Err(RespondError::Lost)
            }
        }
    }
}
