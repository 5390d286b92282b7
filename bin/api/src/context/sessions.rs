//! Dashboard sessions, and the rate limit for logins.
//!
//! A browser sends its cookies to every port of a host, including the published ports of services.
//! The cookie therefore holds a session ID instead of the token, and that ID is valid only for the
//! dashboard and only from the address that logged in.

use std::collections::BTreeMap;
use std::time::Duration;

use hyper::HeaderMap;
use hyper::header::{COOKIE, HeaderValue};
use shoal_model::AuditKind;
use shoal_net::limits::RateLimiter;
use shoal_net::limits::admission::RemoteHost;
use shoal_net::pki::sha256;
use tokio::time::Instant;

use super::authenticate::Credential;
use super::{Caller, Context};
use crate::http::error::HttpError;

const COOKIE_NAME: &str = "__Host-shoal-session";
const LIFETIME: Duration = Duration::from_secs(12 * 3600);
/// Maximum number of sessions per user. A further login ends the oldest.
const SESSIONS_PER_USER: usize = 16;
/// Maximum number of failed logins per [`LOCKOUT`], in total and from one host.
const FAILURES_MAX: (usize, usize) = (1_000, 10);
const LOCKOUT: Duration = Duration::from_secs(60);
/// Maximum number of hosts that are locked out.
const LOCKED_MAX: usize = 4_096;

/// The address of a client. `None` for a Unix socket.
pub(super) type Host = Option<RemoteHost>;

#[derive(Debug)]
struct Session {
    /// Digest of the user's token.
    token: [u8; 32],
    host: Host,
    ends_at: Instant,
}

/// The sessions of this manager, by the digest of their ID.
#[derive(Debug)]
pub(super) struct Sessions {
    open: BTreeMap<[u8; 32], Session>,
    failures: RateLimiter<Host>,
    locked_until: BTreeMap<Host, Instant>,
}

impl Default for Sessions {
    fn default() -> Self {
        let failures = RateLimiter::new(LOCKOUT, FAILURES_MAX);
        Self { open: BTreeMap::new(), failures, locked_until: BTreeMap::new() }
    }
}

impl Sessions {
    /// Returns the token digest of a session that is valid for `host`.
    pub(super) fn token(&self, id: &[u8; 32], host: Host, now: Instant) -> Option<[u8; 32]> {
        self.open.get(id).filter(|it| it.host == host && now < it.ends_at).map(|session| session.token)
    }

    fn start(&mut self, id: [u8; 32], token: [u8; 32], host: Host, now: Instant) {
        self.open.retain(|_, session| now < session.ends_at);
        let own = || self.open.iter().filter(|(_, session)| session.token == token);
        let oldest = own().min_by_key(|(_, session)| session.ends_at).map(|(id, _)| *id);
        if let Some(oldest) = oldest.filter(|_| own().count() >= SESSIONS_PER_USER) {
            self.open.remove(&oldest);
        }
        self.open.insert(id, Session { token, host, ends_at: now + LIFETIME });
    }

    fn is_locked_out(&self, host: Host, now: Instant) -> bool {
        self.locked_until.get(&host).is_some_and(|until| now < *until)
    }

    /// Counts a failed login. Returns whether the host is still within its limit.
    fn fail(&mut self, host: Host, now: Instant) -> bool {
        let is_within_limit = self.failures.allows(host, now);
        self.locked_until.retain(|_, until| now < *until);
        if !is_within_limit && self.locked_until.len() < LOCKED_MAX {
            self.locked_until.insert(host, now + LOCKOUT);
        }
        is_within_limit
    }
}

/// Returns the digest of the session ID in a request's cookies.
pub(super) fn session_in(headers: &HeaderMap) -> Option<[u8; 32]> {
    let cookies =
        headers.get_all(COOKIE).iter().filter_map(|it| it.to_str().ok()).flat_map(|it| it.split(';'));
    let (_, id) =
        cookies.filter_map(|it| it.trim().split_once('=')).find(|(name, _)| *name == COOKIE_NAME)?;
    Some(sha256(id.as_bytes()))
}

fn cookie(id: &str, lifetime: Duration) -> HeaderValue {
    let text =
        format!("{COOKIE_NAME}={id}; Max-Age={}; Path=/; Secure; HttpOnly; SameSite=Lax", lifetime.as_secs());
    crate::http::body::header_text(&text)
}

impl Context {
    /// Starts a dashboard session for the user with this token. Returns the `Set-Cookie` header.
    ///
    /// # Errors
    /// 401 if the token is not valid, 429 after too many failures, and 503 if this node cannot
    /// verify credentials.
    pub async fn log_in(&self, token: &str) -> Result<HeaderValue, HttpError> {
        let (sessions, host) = (&self.server.authenticator.sessions, self.identity.connection.host());
        let too_many =
            || HttpError::too_many("too many failed logins from this address: try again in a minute");
        if sessions.lock().is_locked_out(host, Instant::now()) {
            return Err(too_many());
        }
        let credential = Credential::Token(sha256(token.trim().as_bytes()));
        let user = match self.server.authenticator.verify(self, credential).await {
            Err(error) if error.status == hyper::StatusCode::UNAUTHORIZED => {
                let is_within_limit = sessions.lock().fail(host, Instant::now());
                return Err(if is_within_limit { error } else { too_many() });
            }
            verified => verified?,
        };
        let id = self.random_engine_id();
        sessions.lock().start(sha256(id.as_bytes()), user.token, host, Instant::now());
        if self.server.authenticator.allows_record(Some(&user)) {
            let description = format!("logged in from {}", self.identity.connection.origin());
            let context = self.for_request(Caller::User(user), String::new());
            context.spawn_record(AuditKind::Login, None, description);
        }
        Ok(cookie(&id, LIFETIME))
    }

    /// Returns whether the user has logged in, as opposed to sending a certificate or a token.
    #[must_use]
    pub fn has_session(&self) -> bool {
        self.identity.connection.uses_session()
    }

    /// Ends the request's session. Returns the `Set-Cookie` header that removes the cookie.
    #[must_use]
    pub fn log_out(&self, headers: &HeaderMap) -> HeaderValue {
        if let Some(id) = session_in(headers) {
            self.server.authenticator.sessions.lock().open.remove(&id);
        }
        cookie("", Duration::ZERO)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOME: Host = Some(RemoteHost::V4(1));
    const ELSEWHERE: Host = Some(RemoteHost::V4(2));

    #[test]
    fn session_is_limited_to_its_host_and_lifetime() {
        let (mut sessions, now) = (Sessions::default(), Instant::now());
        sessions.start([1; 32], [9; 32], HOME, now);
        assert_eq!(sessions.token(&[1; 32], HOME, now), Some([9; 32]));
        assert_eq!(sessions.token(&[1; 32], ELSEWHERE, now), None);
        assert_eq!(sessions.token(&[1; 32], HOME, now + LIFETIME), None);
    }

    #[test]
    fn further_login_ends_only_the_users_oldest_session() {
        let (mut sessions, now) = (Sessions::default(), Instant::now());
        sessions.start([200; 32], [8; 32], HOME, now);
        for number in 0..=SESSIONS_PER_USER as u8 {
            sessions.start([number; 32], [9; 32], HOME, now + Duration::from_secs(number.into()));
        }
        let is_open = |id| sessions.token(&[id; 32], HOME, now).is_some();
        assert_eq!([0, 1, 200].map(is_open), [false, true, true]);
    }

    #[test]
    fn failed_logins_lock_out_one_host_for_a_while() {
        let (mut sessions, now) = (Sessions::default(), Instant::now());
        assert!((0..FAILURES_MAX.1).all(|_| sessions.fail(HOME, now)) && !sessions.fail(HOME, now));
        assert!(sessions.is_locked_out(HOME, now) && !sessions.is_locked_out(ELSEWHERE, now));
        assert!(!sessions.is_locked_out(HOME, now + LOCKOUT));
    }
}
