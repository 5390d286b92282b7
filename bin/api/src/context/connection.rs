//! Closes a user's connections when the credentials are revoked or expire.
//!
//! The server drops the whole connection, which also ends followed logs and event streams without
//! any help from their handlers.

use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use hyper::HeaderMap;
use parking_lot::Mutex;
use shoal_actors::api::NodeApi;
use shoal_net::limits::Permit;
use shoal_net::limits::admission::{AdmissionPermit, RemoteHost};
use shoal_net::mesh::DASHBOARD_CLIENT_HEADER;
use shoal_net::pki::sha256;
use shoal_state::auth::User;
use tokio::sync::{Notify, watch};

use super::authenticate::{Authenticator, Credential};
use super::sessions::Host;
use crate::context::{Context, Rights};
use crate::http::error::HttpError;

/// Interval at which the credential of an open connection is checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug)]
struct Binding {
    credential: Credential,
    rights: Rights,
    _permit: Permit<[u8; 32]>,
}

/// The authentication state of one connection.
#[derive(Debug, Default)]
pub(crate) struct Connection {
    /// The client's address, which an ingress node can replace with that of its own client.
    peer: Mutex<Option<IpAddr>>,
    /// The client of the latest authenticated request. HTTP/1 has one request at a time.
    bound: Mutex<Option<Binding>>,
    /// Signals the first authenticated request.
    authenticated: Notify,
    /// Signals that an ingress node has named its client.
    forwarded: Notify,
    is_revoked: watch::Sender<bool>,
}

impl Connection {
    /// Creates the state for a connection from `peer`, which is `None` for a Unix socket.
    pub(crate) fn new(peer: Option<IpAddr>) -> Arc<Self> {
        Arc::new(Self { peer: Mutex::new(peer), ..Self::default() })
    }

    /// Removes the header in which an ingress node names its client, and uses that address if the
    /// header has the cluster's key. An ingress node sends only one client's requests on a
    /// connection.
    pub(super) fn accept_forwarded(&self, api: &dyn NodeApi, headers: &mut HeaderMap) {
        let client = headers.remove(DASHBOARD_CLIENT_HEADER).and_then(|header| {
            let ((key, address), state) = (header.to_str().ok()?.split_once(' ')?, api.state().ok()?);
            let is_valid = sha256(key.as_bytes()) == sha256(&state.ingress().enabled()?.dashboard_key.0);
            address.parse().ok().filter(|_| is_valid)
        });
        if client.is_some() {
            *self.peer.lock() = client;
            self.forwarded.notify_one();
        }
    }

    pub(super) fn host(&self) -> Host {
        self.peer.lock().map(RemoteHost::of)
    }

    /// Describes the peer for audit records.
    pub(super) fn origin(&self) -> String {
        self.peer.lock().map_or_else(|| "the local socket".to_owned(), |peer| peer.to_canonical().to_string())
    }

    pub(super) fn uses_session(&self) -> bool {
        matches!(*self.bound.lock(), Some(Binding { credential: Credential::Session(_), .. }))
    }

    /// Resolves once a user has authenticated. Only one task may wait.
    pub(crate) async fn authenticated(&self) {
        self.authenticated.notified().await;
    }

    /// Resolves when `ticket` is evicted. Meanwhile, counts it for the client that an ingress node
    /// names, so that the node's other clients are not affected.
    pub(crate) async fn evicted(&self, ticket: &mut AdmissionPermit) {
        loop {
            tokio::select! {
                biased;
                () = ticket.evicted() => return,
                () = self.forwarded.notified() => {}
            }
            if let Some(client) = self.host() {
                ticket.transfer(client);
            }
        }
    }

    /// Resolves once the connection must close.
    pub(crate) async fn revoked(&self) {
        let _ = self.is_revoked.subscribe().wait_for(|is_revoked| *is_revoked).await;
    }

    /// Makes the connection last only as long as `credential` is valid and the user keeps its
    /// rights.
    ///
    /// # Errors
    /// 429 if the user has too many connections.
    pub(super) fn bind(
        self: &Arc<Self>,
        context: &Context,
        credential: Credential,
        user: &User,
    ) -> Result<(), HttpError> {
        let rights = Rights::of(user, &*context.server.node);
        let mut bound = self.bound.lock();
        if let Some(bound) = bound.as_mut().filter(|it| it.credential == credential) {
            bound.rights = rights;
            return Ok(());
        }
        let permit = context.server.authenticator.connections.take(user.token).ok_or_else(|| {
            HttpError::too_many(format!("user {} has too many open connections: close some", user.name))
        })?;
        if bound.replace(Binding { credential, rights, _permit: permit }).is_none() {
            self.authenticated.notify_one();
            tokio::spawn(monitor(
                Arc::downgrade(self),
                Arc::clone(&context.server.authenticator),
                Arc::clone(&context.server.node),
            ));
        }
        Ok(())
    }
}

async fn monitor(connection: Weak<Connection>, authenticator: Arc<Authenticator>, api: Arc<dyn NodeApi>) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let Some(connection) = connection.upgrade() else { return };
        let bound = connection.bound.lock().as_ref().map(|it| (it.credential, it.rights.clone()));
        if bound.is_some_and(|(it, rights)| !authenticator.is_valid(&api, it, &rights, connection.host())) {
            connection.is_revoked.send_replace(true);
            return;
        }
    }
}
