//! NTLM and Kerberos authenticate a connection instead of a request. A connection that has carried
//! such credentials must serve the same client again, and never another.

use std::net::IpAddr;
use std::sync::Arc;

use hyper::HeaderMap;
use hyper::header::AUTHORIZATION;
use parking_lot::Mutex;

use super::pool::{ExternalKey, Key, Pool, Sender};

const SCHEMES: [&[u8]; 3] = [b"ntlm", b"negotiate", b"kerberos"];

/// Returns whether a server may attribute the later requests of a connection to this one's user.
pub(super) fn authenticates_connection(headers: &HeaderMap) -> bool {
    headers.get_all(AUTHORIZATION).iter().any(|value| {
        let scheme = value.as_bytes().trim_ascii().split(u8::is_ascii_whitespace).next().unwrap_or_default();
        SCHEMES.iter().any(|other| scheme.eq_ignore_ascii_case(other))
    })
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Server {
    Task(Key),
    External(ExternalKey),
}

/// Replaces the shared pools for one client. It holds one idle connection, so that the limit for a
/// client's connections bounds these too.
#[derive(Default)]
pub(super) struct Login(Pool<Server>);

impl Login {
    /// Returns the server of the idle connection.
    pub(super) fn server(&self) -> Option<Server> {
        self.0.first_key()
    }

    pub(super) fn take(&self, server: &Server) -> Option<Sender> {
        self.0.take(server)
    }

    pub(super) fn keep(&self, server: Server, sender: Sender) {
        self.0.close(|_| true);
        self.0.put(server, sender, || true);
    }
}

/// The latest login on a client's connection, and its caller. A trusted proxy has many callers.
#[derive(Default)]
pub(super) struct LatestLogin(Mutex<Option<(IpAddr, Arc<Login>)>>);

impl LatestLogin {
    /// Returns the login that a request continues or starts.
    pub(super) fn of(&self, caller: IpAddr, headers: &HeaderMap) -> Option<Arc<Login>> {
        let mut latest = self.0.lock();
        if let Some((owner, login)) = &*latest
            && *owner == caller
        {
            return Some(Arc::clone(login));
        }

        let login = authenticates_connection(headers).then(Arc::<Login>::default)?;
        *latest = Some((caller, Arc::clone(&login)));
        Some(login)
    }

    pub(super) fn close_expired(&self) {
        if let Some((_, login)) = &*self.0.lock() {
            login.0.close(|_| false);
        }
    }
}
