//! Holds the leader's timers of sessions and lock delays, and renews sessions from any manager.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use shoal_faults::{Bug, is_injected};
use shoal_model::time_scale::TimeScale;
use shoal_raft::RaftHandle;
use shoal_state::auth::Principal;
use shoal_state::discovery::RequestError;
use shoal_state::kv::{KvWrite, Session, SessionId, Timers};
use shoal_wire::Kind;
use shoal_wire::v1::{Outcome, SessionRenewRequest, SessionRenewResponse};
use tokio::time::{Instant, sleep};

/// Delay before a renewal is retried.
const RENEW_RETRY_DELAY: Duration = Duration::from_millis(50);
/// Timeout for a renewal, including retries.
const RENEW_TIMEOUT: Duration = Duration::from_secs(3);

/// A manager's part in the lifetime of sessions.
pub(crate) struct Sessions {
    raft: RaftHandle,
    time_scale: TimeScale,
    started_at: Instant,
    /// The last term that this manager has led, with its timers. They are kept if the manager loses
    /// and regains its quorum within the term, because an earlier proposal can still commit.
    timers: Mutex<(u64, Timers)>,
}

impl Sessions {
    pub(crate) fn new(raft: RaftHandle, time_scale: TimeScale) -> Self {
        Self { raft, time_scale, started_at: Instant::now(), timers: Mutex::default() }
    }

    /// Renews a session through the leader. Returns `None` if the session does not exist or belongs
    /// to another principal. Otherwise, its TTL has restarted no earlier than this call began.
    pub(crate) async fn renew(
        &self,
        id: SessionId,
        by: &Principal,
    ) -> Result<Option<Arc<Session>>, RequestError> {
        if is_injected(Bug::RenewalNotForwarded) && self.raft.leads().is_none() {
            return Ok(self.raft.state().kv().session(id).cloned());
        }
        let request = SessionRenewRequest { id, by: by.clone() };
        let deadline = Instant::now() + self.time_scale.of(RENEW_TIMEOUT);
        loop {
            let response = match self.raft.leads() {
                Some(_) => self.renew_as_leader(&request).await,
                None => {
                    let response =
                        self.raft.call_leader(Kind::SessionRenew, Arc::new(request.clone()), deadline).await;
                    response.unwrap_or_else(Outcome::Unavailable)
                }
            };
            let reason = match response {
                Outcome::Done(session) => return Ok(session),
                Outcome::NotLeader(_) => "the leader is changing".to_owned(),
                Outcome::Rejected(error) => error.to_string(),
                Outcome::Unavailable(reason) | Outcome::Conflict(reason) => reason,
            };
            if Instant::now() >= deadline {
                return Err(RequestError::Unavailable(format!("failed to renew the session: {reason}")));
            }
            sleep(self.time_scale.of(RENEW_RETRY_DELAY)).await;
        }
    }

    /// Renews a session if a quorum confirms that this manager is the leader. Any later leader then
    /// starts its timers after the request began.
    pub(crate) async fn renew_as_leader(&self, request: &SessionRenewRequest) -> SessionRenewResponse {
        let Some(term) = self.raft.leads() else { return Outcome::NotLeader(None) };
        if !self.raft.confirm_leadership(term).await {
            return Outcome::NotLeader(None);
        }
        let response = self.with_timers(term, |timers, now| {
            // The state is read under the lock. Otherwise, the session could end and its timer
            // could be removed in between, and the renewal would succeed.
            let state = self.raft.state();
            match state.kv().session(request.id).filter(|session| session.is_usable_by(&request.by)) {
                Some(_) if !timers.renew(request.id, now) => {
                    Outcome::Unavailable("the session is ending".into())
                }
                session => Outcome::Done(session.cloned()),
            }
        });
        response.unwrap_or(Outcome::NotLeader(None))
    }

    /// Calls `action` with the timers of `term` and the current time, unless a later term has begun.
    fn with_timers<T>(&self, term: u64, action: impl FnOnce(&mut Timers, Duration) -> T) -> Option<T> {
        let mut timers = self.timers.lock();
        if timers.0 < term {
            *timers = (term, Timers::default());
        }
        (timers.0 == term).then(|| action(&mut timers.1, self.started_at.elapsed()))
    }

    /// Returns the writes that end the sessions and lock delays that have expired in `term`.
    pub(crate) fn due(&self, term: u64) -> Vec<KvWrite> {
        self.with_timers(term, |timers, now| timers.due(&self.raft.state(), now)).unwrap_or_default()
    }
}
