use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use shoal_model::BoxFuture;
use shoal_model::time_scale::TimeScale;
use shoal_model::version::ShoalVersion;
use shoal_net::runtime::task_scope::Scope;
use shoal_net::transport::{Rx, Tx};
use shoal_net::{FrameReceiver, FrameSender};
use shoal_state::auth::Credential;
use shoal_state::discovery::{
    Blocking, Consistency, Mutation, Operation, Query, Request, RequestError, Source,
};
use shoal_wire::Kind;
use shoal_wire::v1::DiscoveryCall;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::*;

const SECOND: Duration = Duration::from_secs(1);

#[derive(Debug)]
struct Half<T>(T);

impl Tx for Half<mpsc::Sender<Bytes>> {
    fn write(&mut self, bytes: Bytes) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async { self.0.send(bytes).await.map_err(|error| error.to_string()) })
    }

    fn finish(&mut self) -> Result<(), String> {
        Ok(())
    }

    fn reset(&mut self) {}
}

impl Rx for Half<mpsc::Receiver<Bytes>> {
    fn read(&mut self) -> BoxFuture<'_, Result<Option<Bytes>, String>> {
        Box::pin(async { Ok(self.0.recv().await) })
    }
}

fn pipe() -> (FrameSender, FrameReceiver) {
    let (tx, rx) = mpsc::channel::<Bytes>(4);
    (
        FrameSender::new(Box::new(Half(tx)), ShoalVersion::CURRENT),
        FrameReceiver::new(Box::new(Half(rx)), ShoalVersion::CURRENT),
    )
}

/// A manager that responds to a read with the key's name after its wait, and never to a write.
struct Manager {
    scope: Scope,
    task: JoinHandle<()>,
    /// Each open request holds a clone.
    open: Arc<()>,
}

impl Manager {
    fn start() -> (Self, FrameSender, FrameReceiver) {
        let ((calls_tx, calls_rx), (replies_tx, replies_rx)) = (pipe(), pipe());
        let (scope, open) = (Scope::new(), Arc::new(()));
        let counter = Arc::downgrade(&open);
        let handle = move |request: Request| {
            let open = counter.upgrade();
            async move {
                let _open = open;
                let Operation::Read { query: Query::Key(key), blocking: Some(blocking), .. } =
                    request.operation
                else {
                    return std::future::pending().await;
                };
                sleep(blocking.wait).await;
                Err(RequestError::NotFound(key))
            }
        };
        let task = scope.spawn(serve(replies_tx, calls_rx, handle)).unwrap();
        (Self { scope, task, open }, calls_tx, replies_rx)
    }

    async fn with_client() -> (Self, Client) {
        let (manager, tx, rx) = Self::start();
        (manager, Client::start(tx, rx, TimeScale::DEFAULT, &Scope::new()).await.unwrap())
    }

    async fn open_requests(&self) -> usize {
        sleep(SECOND).await;
        Arc::strong_count(&self.open) - 1
    }
}

fn request(operation: Operation) -> Request {
    Request { credential: Credential::Anonymous, source: Source::Host, datacenter: None, operation }
}

fn read(key: &str, seconds: u32) -> Request {
    let blocking = Some(Blocking { index: 1, wait: SECOND * seconds });
    request(Operation::Read { query: Query::Key(key.into()), consistency: Consistency::Stale, blocking })
}

fn write() -> Request {
    request(Operation::Write(Mutation::AgentDeregisterCheck("a".into())))
}

async fn send(tx: &mut FrameSender, id: u64, request: Request) {
    let call = DiscoveryCall::Request(id, Box::new(request));
    tx.send_message(Kind::Discovery, &call).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn responses_reach_their_requests_in_any_order() {
    let (_manager, client) = Manager::with_client().await;
    let (slow, fast) = (read("slow", 300), read("fast", 0));
    let (slow, fast) = tokio::join!(client.request(&slow), timeout(SECOND, client.request(&fast)));
    assert_eq!(slow, Ok(Err(RequestError::NotFound("slow".into()))));
    assert_eq!(fast, Ok(Ok(Err(RequestError::NotFound("fast".into())))));
}

#[tokio::test(start_paused = true)]
async fn dropping_a_request_cancels_a_read_but_not_a_write() {
    let (manager, client) = Manager::with_client().await;
    for (request, remaining) in [(read("a", 300), 0), (write(), 1)] {
        assert!(timeout(SECOND, client.request(&request)).await.is_err());
        assert_eq!(manager.open_requests().await, remaining);
    }
}

#[tokio::test(start_paused = true)]
async fn frozen_manager_loses_open_requests_and_gets_no_more() {
    let (manager, client) = Manager::with_client().await;
    manager.scope.hold(true);
    assert_eq!(timeout(SECOND * 10, client.request(&read("a", 300))).await, Ok(Err(Failure::Lost)));
    assert_eq!(client.request(&write()).await, Err(Failure::NotSent));
}

#[tokio::test(start_paused = true)]
async fn open_requests_of_a_worker_and_of_each_of_its_clients_are_bounded_in_memory() {
    let (manager, mut tx, _rx) = Manager::start();
    for (ids, credential, open) in [(0..20, Credential::Anonymous, 7), (20..40, Credential::Node, 10)] {
        for id in ids {
            let request = Request { credential: credential.clone(), ..read(&"k".repeat(100 << 10), 300) };
            send(&mut tx, id, request).await;
        }
        assert_eq!(manager.open_requests().await, open);
    }
}

#[tokio::test(start_paused = true)]
async fn worker_that_does_not_read_or_reuses_an_id_is_disconnected() {
    for (ids, seconds) in [(vec![0, 1, 2, 3, 4, 5], 0), (vec![0, 0], 300)] {
        let (manager, mut tx, _rx) = Manager::start();
        for id in ids {
            send(&mut tx, id, read("a", seconds)).await;
        }
        assert!(timeout(SECOND * 60, manager.task).await.is_ok());
    }
}
