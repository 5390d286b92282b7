//! Wakes services that are scaled to zero. Their published ports stay open, and the first client
//! triggers the start of a task.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use shoal_model::{BoxFuture, ServiceId};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

/// Interval between wake requests while clients wait. The request is repeated because a newly
/// elected leader has no record of the waiting clients.
pub(super) const REQUEST_INTERVAL: Duration = Duration::from_secs(1);
/// How long a client waits when its service has no tasks and no leader is available to confirm that
/// a task is starting.
pub(super) const LEADERLESS_TIMEOUT: Duration = Duration::from_secs(10);
/// Retry interval while the leader is unreachable.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// Time to wait for a new client's first byte. A port scanner will have disconnected by then. A
/// client that is still connected but silent is assumed to be waiting for the server's greeting.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_millis(100);
/// How long a keep-alive connection waits for its next request after the service has scaled to
/// zero.
const KEPT_MAX: Duration = Duration::from_secs(60);

/// Sends wake requests to the cluster leader.
pub trait Leader: Send + Sync + 'static {
    /// Requests a first task for `service` because a client is waiting. Returns how long the client
    /// may wait, or `None` if no task will be started.
    ///
    /// # Errors
    /// Returns an error if the leader is unreachable.
    fn wake(&self, service: ServiceId) -> BoxFuture<'_, Result<Option<Duration>, String>>;
}

/// The leader's cached response to a wake request.
#[derive(Debug, Default)]
struct CachedResponse {
    /// Expiry time of the cached response.
    until: Option<Instant>,
    hold: Option<Duration>,
}

/// Sends and caches wake requests for services with waiting clients.
pub(super) struct WakeRequests {
    leader: Arc<dyn Leader>,
    /// Each service has its own lock, so that concurrent clients share one request to the leader.
    responses: Mutex<BTreeMap<ServiceId, Arc<tokio::sync::Mutex<CachedResponse>>>>,
}

impl WakeRequests {
    pub(super) fn new(leader: Arc<dyn Leader>) -> Self {
        Self { leader, responses: Mutex::default() }
    }

    /// Returns how long after its arrival a client may wait for the service's first task. Falls
    /// back to `unknown` if the leader is unreachable and no wait time is cached.
    pub(super) async fn hold(&self, service: ServiceId, unknown: Duration) -> Option<Duration> {
        let response = Arc::clone(self.responses.lock().entry(service).or_default());
        let mut response = response.lock().await;
        if response.until.is_some_and(|until| Instant::now() < until) {
            return response.hold;
        }
        let holds = match self.leader.wake(service).await {
            Ok(hold) => {
                response.hold = hold;
                REQUEST_INTERVAL
            }
            Err(why) => {
                tracing::debug!(%service, why, "failed to send wake-up request to the leader");
                response.hold.get_or_insert(unknown);
                RETRY_INTERVAL
            }
        };
        response.until = Some(Instant::now() + holds);
        response.hold
    }

    /// Drops the cached responses of removed services.
    pub(super) fn keep(&self, exists: impl Fn(ServiceId) -> bool) {
        self.responses.lock().retain(|service, _| exists(*service));
    }
}

/// Returns whether this client should wake the service. It does if it sends data, or if it is a new
/// client that stays connected for `FIRST_BYTE_TIMEOUT`.
pub(super) async fn should_wake(client: &TcpStream, is_new: bool) -> bool {
    let most = if is_new { FIRST_BYTE_TIMEOUT } else { KEPT_MAX };
    match timeout(most, client.peek(&mut [0])).await {
        Ok(seen) => seen.is_ok_and(|bytes| bytes > 0),
        Err(_) => is_new,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::io::AsyncWriteExt as _;
    use tokio::net::TcpListener;

    use super::*;

    const WEB: ServiceId = ServiceId::from_u128(1);
    const UNKNOWN: Duration = Duration::from_secs(3);

    /// Fake leader that responds after a delay and counts requests.
    #[derive(Default)]
    struct FakeLeader {
        times: AtomicUsize,
        response: Mutex<Option<Option<Duration>>>,
    }

    impl Leader for FakeLeader {
        fn wake(&self, _: ServiceId) -> BoxFuture<'_, Result<Option<Duration>, String>> {
            Box::pin(async {
                tokio::time::sleep(Duration::from_millis(10)).await;
                self.times.fetch_add(1, Ordering::Relaxed);
                self.response.lock().ok_or_else(|| "no leader".to_owned())
            })
        }
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_clients_share_cached_wake_request() {
        let leader = Arc::new(FakeLeader::default());
        let (wake_requests, hold) = (WakeRequests::new(leader.clone()), Duration::from_secs(30));
        let all = || futures_util::future::join_all((0..100).map(|_| wake_requests.hold(WEB, UNKNOWN)));
        assert_eq!(
            all().await,
            [Some(UNKNOWN); 100],
            "clients should be held long enough for a leader election"
        );
        *leader.response.lock() = Some(Some(hold));
        assert_eq!((all().await, leader.times.load(Ordering::Relaxed)), (vec![Some(UNKNOWN); 100], 1));
        tokio::time::advance(RETRY_INTERVAL).await;
        assert_eq!((all().await, leader.times.load(Ordering::Relaxed)), (vec![Some(hold); 100], 2));
        *leader.response.lock() = None;
        tokio::time::advance(REQUEST_INTERVAL).await;
        assert_eq!(all().await, [Some(hold); 100], "the previous leader's response should stay cached");
        *leader.response.lock() = Some(None);
        tokio::time::advance(REQUEST_INTERVAL).await;
        assert_eq!(all().await, [None; 100]);
        wake_requests.keep(|service| service != WEB);
        assert!(wake_requests.responses.lock().is_empty());
    }

    #[tokio::test]
    async fn port_scan_does_not_wake_service() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let connect = || async {
            let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            (client, listener.accept().await.unwrap().0)
        };
        let (scanner, accepted) = connect().await;
        drop(scanner);
        assert!(!should_wake(&accepted, true).await);
        let (mut client, accepted) = connect().await;
        assert!(
            should_wake(&accepted, true).await,
            "a client waiting for the server's greeting should wake the service"
        );
        client.write_all(b"GET").await.unwrap();
        assert!(should_wake(&accepted, true).await && should_wake(&accepted, false).await);
        let (client, accepted) = connect().await;
        drop(client);
        assert!(!should_wake(&accepted, false).await);
    }
}
