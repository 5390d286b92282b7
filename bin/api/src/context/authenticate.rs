//! Identifies a user by token, session or client certificate.

use std::sync::Arc;
use std::time::Duration;

use hyper::HeaderMap;
use hyper::header::AUTHORIZATION;
use parking_lot::Mutex;
use shoal_actors::api::{Freshness, NodeApi};
use shoal_model::Timestamp;
use shoal_net::limits::{ConcurrencyLimit, RateLimiter};
use shoal_net::pki::sha256;
use shoal_state::auth::User;
use tokio::time::Instant;

use super::sessions::{Host, Sessions, session_in};
use super::{Caller, Context, Rights};
use crate::clock;
use crate::http::error::HttpError;

/// Start of every user's token. Other bearer tokens are ignored, because tools such as Portainer
/// forward their own.
pub(crate) const TOKEN_PREFIX: &str = "shoal_";
/// Time for which a manager accepts users without a confirmation that its state is current. It
/// outlasts an election, and limits how long a manager that is cut off can miss a revocation.
const STALE_MAX: Duration = Duration::from_secs(10);
const CONFIRM_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of connections per user.
const CONNECTIONS_PER_USER: usize = 128;
/// Maximum number of recorded denials and logins per minute, in total and per user.
const RECORDS_PER_MINUTE: (usize, usize) = (1_000, 200);
/// Maximum number of recorded authentication failures per minute, in total and per host. Clients
/// with revoked credentials often retry.
const FAILURES_PER_MINUTE: (usize, usize) = (50, 5);
/// Maximum number of polls that Git sources report per minute, in total and per source.
const REPORTS_PER_MINUTE: (usize, usize) = (usize::MAX, 300);
/// Maximum number of unknown credentials per second that cause a linearizable read, in total and
/// per host.
const CATCH_UPS_PER_SECOND: (usize, usize) = (20, 2);

/// The SHA-256 digest of something that identifies a user.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Credential {
    Token([u8; 32]),
    Session([u8; 32]),
    Certificate([u8; 32]),
}

enum Lookup {
    Valid(Arc<User>),
    Expired(Arc<User>, Timestamp),
    Unknown,
}

/// When this manager last tried to confirm its state with a majority, and when that last succeeded.
#[derive(Debug, Default)]
struct Confirmation {
    tried_at: Option<Instant>,
    /// The time, and the log index of the confirmed state.
    confirmed: Option<(Instant, u64)>,
}

/// The authentication state that all listeners share.
#[derive(Debug)]
pub(crate) struct Authenticator {
    pub(super) sessions: Mutex<Sessions>,
    /// Connections by token digest.
    pub(super) connections: Arc<ConcurrencyLimit<[u8; 32]>>,
    confirmation: Mutex<Confirmation>,
    records: Mutex<RateLimiter<Option<[u8; 32]>>>,
    omissions: Mutex<RateLimiter<[u8; 32]>>,
    reports: Mutex<RateLimiter<[u8; 32]>>,
    failures: Mutex<RateLimiter<Host>>,
    catch_ups: Mutex<RateLimiter<Host>>,
}

impl Default for Authenticator {
    fn default() -> Self {
        Self {
            sessions: Mutex::default(),
            connections: Arc::new(ConcurrencyLimit::new((usize::MAX, CONNECTIONS_PER_USER))),
            confirmation: Mutex::default(),
            records: Mutex::new(RateLimiter::new(Duration::from_secs(60), RECORDS_PER_MINUTE)),
            omissions: Mutex::new(RateLimiter::new(Duration::from_secs(60), (usize::MAX, 1))),
            reports: Mutex::new(RateLimiter::new(Duration::from_secs(60), REPORTS_PER_MINUTE)),
            failures: Mutex::new(RateLimiter::new(Duration::from_secs(60), FAILURES_PER_MINUTE)),
            catch_ups: Mutex::new(RateLimiter::new(Duration::from_secs(1), CATCH_UPS_PER_SECOND)),
        }
    }
}

impl Authenticator {
    /// Identifies the client of a request. A token takes precedence over a session, and both over
    /// the identity of the connection. Removes the token from `headers`, so that no engine gets it.
    ///
    /// # Errors
    /// 401 if the credential is missing or not valid, 429 if the user has too many connections, and
    /// 503 if this node cannot verify credentials.
    pub(crate) async fn authenticate(
        self: &Arc<Self>,
        context: &Context,
        headers: &mut HeaderMap,
        accepts_session: bool,
    ) -> Result<Caller, HttpError> {
        context.identity.connection.accept_forwarded(&*context.server.node, headers);
        let is_open = |id: &_| {
            self.sessions.lock().token(id, context.identity.connection.host(), Instant::now()).is_some()
        };
        let session = accepts_session.then(|| session_in(headers)).flatten().filter(is_open);
        let credential = match (take_token(headers), session, &context.identity.caller) {
            (Some(token), ..) => Credential::Token(token),
            (_, Some(session), _) => Credential::Session(session),
            (.., Caller::Unverified(Some(certificate))) => Credential::Certificate(*certificate),
            (.., Caller::Unverified(None)) => {
                return Err(HttpError::unauthorized(
                    "authentication required: use a user's client certificate or token (see `shoal user create`)",
                ));
            }
            (.., caller) => return Ok(caller.clone()),
        };
        let user = self.verify(context, credential).await?;
        context.identity.connection.bind(context, credential, &user)?;
        Ok(Caller::User(user))
    }

    /// Returns the user of a credential, and records a failure in the audit log.
    pub(super) async fn verify(
        self: &Arc<Self>,
        context: &Context,
        credential: Credential,
    ) -> Result<Arc<User>, HttpError> {
        let (api, host) = (&context.server.node, context.identity.connection.host());
        let find = || self.find(api, credential, host);
        // An unknown user may have just been created through another manager.
        let needs_read = match find()? {
            Lookup::Valid(_) => !self.is_current(api),
            Lookup::Expired(..) => false,
            Lookup::Unknown => self.catch_ups.lock().allows(host, Instant::now()),
        };
        if needs_read {
            self.confirm(api).await;
        }
        let (caller, problem) = match find()? {
            Lookup::Valid(user) if self.is_current(api) => return Ok(user),
            Lookup::Valid(_) => return Err(no_majority()),
            Lookup::Expired(user, at) => {
                (Caller::User(user), format!("the credentials expired at {}", clock::text(at)))
            }
            Lookup::Unknown => {
                (Caller::Unverified(None), "the credentials are unknown or were revoked".to_owned())
            }
        };
        let description =
            format!("authentication from {} failed: {problem}", context.identity.connection.origin());
        if self.failures.lock().allows(host, Instant::now()) {
            context.for_request(caller, String::new()).record_denial(description);
        }
        Err(HttpError::unauthorized(format!("{problem}: ask an administrator for new ones")))
    }

    /// Returns whether a connection that has authenticated with `credential` and `rights` may stay
    /// open.
    pub(super) fn is_valid(
        self: &Arc<Self>,
        api: &Arc<dyn NodeApi>,
        credential: Credential,
        rights: &Rights,
        host: Host,
    ) -> bool {
        matches!(self.find(api, credential, host), Ok(Lookup::Valid(user)) if Rights::of(&user, &**api) == *rights)
            && self.is_current(api)
    }

    /// Looks up a user in the local state.
    fn find(&self, api: &Arc<dyn NodeApi>, credential: Credential, host: Host) -> Result<Lookup, HttpError> {
        let state = api.state()?;
        if state.is_collecting_reports() {
            // The nodes' checkpoints may show that the user was removed after the backup.
            return Err(HttpError::unavailable("the cluster is being restored: try again in a few seconds"));
        }
        let tokens = state.tokens();
        let user = match &credential {
            Credential::Token(digest) => tokens.user(digest),
            Credential::Session(id) => {
                self.sessions.lock().token(id, host, Instant::now()).and_then(|digest| tokens.user(&digest))
            }
            Credential::Certificate(digest) => tokens.user_with_certificate(digest),
        };
        let Some((user, token)) =
            user.and_then(|user| Some((Arc::clone(user), tokens.with_digest(&user.token)?)))
        else {
            return Ok(Lookup::Unknown);
        };
        Ok(match token.expires_at {
            Some(at) if token.is_expired(clock::now()) => Lookup::Expired(user, at),
            _ => Lookup::Valid(user),
        })
    }

    /// Returns whether the state was confirmed recently. Renews the confirmation in the background,
    /// so that requests rarely wait for it.
    fn is_current(self: &Arc<Self>, api: &Arc<dyn NodeApi>) -> bool {
        let mut confirmation = self.confirmation.lock();
        if confirmation.tried_at.is_none_or(|at| at.elapsed() >= CONFIRM_INTERVAL) {
            confirmation.tried_at = Some(Instant::now());
            let (this, api) = (Arc::clone(self), Arc::clone(api));
            tokio::spawn(async move { this.confirm(&api).await });
        }
        // A node that becomes a manager again replays the log, and passes through older states.
        confirmation.confirmed.is_some_and(|(at, index)| {
            at.elapsed() < STALE_MAX && api.state().is_ok_and(|state| state.applied() >= index)
        })
    }

    /// Returns whether a majority has confirmed the local state.
    async fn confirm(&self, api: &Arc<dyn NodeApi>) -> bool {
        let started_at = Instant::now();
        let Ok(Ok((state, Freshness::Fresh))) = tokio::time::timeout(STALE_MAX, api.read()).await else {
            return false;
        };
        let confirmed = &mut self.confirmation.lock().confirmed;
        *confirmed = Some((started_at, state.applied())).max(*confirmed);
        true
    }

    /// Returns whether this is the first record in a minute that is omitted for `user`.
    pub(super) fn is_first_omission(&self, user: &User) -> bool {
        self.omissions.lock().allows(user.token, Instant::now())
    }

    /// Limits the reports of a Git source, which no quota counts.
    pub(crate) fn allows_report(&self, user: &User) -> bool {
        self.reports.lock().allows(user.token, Instant::now())
    }

    /// Limits the audit records that a client can cause without changing anything.
    pub(super) fn allows_record(&self, user: Option<&User>) -> bool {
        self.records.lock().allows(user.map(|user| user.token), Instant::now())
    }
}

impl Context {
    /// Requires that a majority of the managers confirms the client's user now. Does nothing for
    /// other clients.
    ///
    /// # Errors
    /// 401 if the user was removed or its role has changed, and 503 without a majority.
    pub async fn confirm_user(&self) -> Result<(), HttpError> {
        let Some(user) = self.user() else { return Ok(()) };
        if !self.server.authenticator.confirm(&self.server.node).await {
            return Err(no_majority());
        }
        let current = self.server.authenticator.verify(self, Credential::Token(user.token)).await?;
        if current.role != user.role {
            return Err(HttpError::unauthorized("the user's role has changed during the request: try again"));
        }
        Ok(())
    }

    /// Returns a warning if the client's credentials expire soon.
    pub(crate) fn expiry_warning(&self) -> Option<String> {
        let user = self.user()?;
        let at = clock::text(self.api.state().ok()?.tokens().imminent_expiry(&user.token, clock::now())?);
        let remedy = match user.is_replaced {
            true => "switch to the new ones that an administrator has issued".to_owned(),
            false => format!("ask an administrator to run `shoal user renew {}`", user.name),
        };
        Some(format!("the credentials of user {} expire at {at}: {remedy}", user.name))
    }
}

fn no_majority() -> HttpError {
    HttpError::unavailable(
        "failed to verify the credentials: this manager cannot reach a majority of the managers. Use another \
         manager, or the local socket through SSH",
    )
}

/// Removes a user's bearer token from `headers` and returns its digest.
fn take_token(headers: &mut HeaderMap) -> Option<[u8; 32]> {
    let (scheme, token) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    let token =
        Some(token.trim()).filter(|it| scheme.eq_ignore_ascii_case("bearer") && it.starts_with(TOKEN_PREFIX));
    let digest = sha256(token?.as_bytes());
    headers.remove(AUTHORIZATION);
    Some(digest)
}
