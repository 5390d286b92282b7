//! Sends a search to the nodes, and serves the searches of managers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use shoal_agent::logs::{FoundLine, LogBatch, LogLine, LogMerge, LogQuery, LogStream};
use shoal_model::{Node, NodeId};
use shoal_net::runtime::task_scope::Scope;
use shoal_net::transport::Window;
use shoal_net::{Endpoint, FrameReceiver, FrameSender, Peer};
use shoal_state::store::State;
use shoal_wire::Kind;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, timeout};

use super::search::Search;
use super::store::LogStore;
use crate::peer_addresses::PeerAddresses;

const OPEN_TIMEOUT: Duration = Duration::from_secs(3);
const BATCH_TIMEOUT: Duration = Duration::from_secs(5);
/// Total time for which a search waits for one node.
const NODE_TIMEOUT: Duration = Duration::from_secs(120);
const FRAME_BYTES_MAX: usize = 512 << 10;
/// Maximum number of unfinished searches on one node.
const SEARCHES_MAX: usize = 64;
/// Number of batches by which a node's search runs ahead of its reader.
const QUEUE: usize = 4;
/// Time after which a search ends if its results are not read.
const READER_TIMEOUT: Duration = Duration::from_secs(600);
/// Number of lines of each kind that [`last_lines`] returns.
const LAST_LINES: usize = 10;
const LAST_LINES_TIMEOUT: Duration = Duration::from_secs(1);

/// A part of the results of a search.
#[derive(Debug)]
pub enum LogEvent {
    Lines(Vec<FoundLine>),
    /// Some or all lines of this node are missing, for this reason.
    Missing(NodeId, String),
}

/// The results of a search in the order of time. Dropping the stream cancels the search.
pub type LogResults = BoxStream<'static, LogEvent>;

type Batches = BoxStream<'static, Result<LogBatch, String>>;

pub(crate) struct ClusterLogs {
    node: NodeId,
    /// `None` if this node retains no logs.
    store: Option<Arc<LogStore>>,
    endpoint: Endpoint,
    addresses: PeerAddresses,
    scope: Scope,
    searches: Arc<Semaphore>,
    /// Searches take turns, so that together they use one core.
    turn: Arc<Semaphore>,
}

impl ClusterLogs {
    pub(crate) fn new(
        node: NodeId,
        store: Option<Arc<LogStore>>,
        endpoint: Endpoint,
        addresses: PeerAddresses,
        scope: Scope,
    ) -> Self {
        let (searches, turn) = (Arc::new(Semaphore::new(SEARCHES_MAX)), Arc::new(Semaphore::new(1)));
        Self { node, store, endpoint, addresses, scope, searches, turn }
    }

    /// Searches all nodes of `state`, or only the node of the task whose ID the query has.
    pub(crate) fn search(self: &Arc<Self>, state: State, query: LogQuery) -> LogResults {
        let logs = Arc::clone(self);
        let start = async move {
            let only = query.task.as_ref().and_then(|id| state.task(id.parse().ok()?)?.node_id);
            let nodes = state.nodes().filter(|node| only.is_none_or(|only| only == node.id));
            let opened: Vec<_> = nodes.map(|node| logs.open(Arc::clone(node), &query)).collect();
            let nodes: BTreeMap<_, _> = join_all(opened).await.into_iter().collect();
            let merge = LogMerge::new(query, nodes.keys().copied());
            let search = ClusterSearch { state, merge, nodes, waited: BTreeMap::new() };
            stream::unfold(search, |mut search| async { Some((search.next().await?, search)) })
        };
        stream::once(start).flatten().boxed()
    }

    async fn open(&self, node: Arc<Node>, query: &LogQuery) -> (NodeId, Batches) {
        let opened = match node.id {
            id if id == self.node => Ok(self.search_here(query.clone())),
            _ if node.is_down() => Err("it is down".to_owned()),
            _ => timeout(OPEN_TIMEOUT, self.search_on(&node, query))
                .await
                .unwrap_or_else(|_| Err(no_response())),
        };
        (node.id, opened.unwrap_or_else(|error| stream::iter([Err(error)]).boxed()))
    }

    async fn search_on(&self, node: &Node, query: &LogQuery) -> Result<Batches, String> {
        let described = || node.description.as_ref()?.addr.parse().ok();
        let addr = self.addresses.addr_of(node.id).or_else(described).ok_or("its address is unknown")?;
        let peer = Peer { node_id: Some(node.id), addr };
        let opened = self.endpoint.open_with(&peer, Kind::Logs, &(), OPEN_TIMEOUT, Window::Small).await;
        let (mut tx, mut rx) = opened.map_err(text)?;
        tx.send_message(Kind::Logs, query).await.map_err(text)?;
        rx.set_limit(FRAME_BYTES_MAX);
        let next = |(tx, mut rx): (FrameSender, FrameReceiver)| async {
            let frame = rx.recv().await.ok()??;
            Some((frame.decode().unwrap_or_else(|error| Err(text(error))), (tx, rx)))
        };
        Ok(stream::unfold((tx, rx), next).boxed())
    }

    fn search_here(&self, query: LogQuery) -> Batches {
        let Some(store) = self.store.clone() else {
            return stream::iter([Ok(LogBatch { progress: LogBatch::END, ..LogBatch::default() })]).boxed();
        };
        let Ok(permit) = Arc::clone(&self.searches).try_acquire_owned() else {
            return stream::iter([Err("it is busy with other searches".to_owned())]).boxed();
        };
        let (turn, (results, mut queue)) = (Arc::clone(&self.turn), mpsc::channel(QUEUE));
        self.scope.spawn(async move {
            let _permit = permit;
            if let Err(error) = run_search(store, query, turn, &results).await {
                let _ = results.send_timeout(Err(error), BATCH_TIMEOUT).await;
            }
        });
        stream::poll_fn(move |cx| queue.poll_recv(cx)).boxed()
    }

    /// Serves a manager's search of this node's logs.
    pub(crate) async fn serve(&self, mut tx: FrameSender, mut rx: FrameReceiver) -> Option<()> {
        rx.set_limit(FRAME_BYTES_MAX);
        let frame = timeout(OPEN_TIMEOUT, rx.recv()).await.ok()?.ok()??;
        let mut batches = self.search_here(frame.decode().ok()?);
        while let Some(batch) = batches.next().await {
            timeout(READER_TIMEOUT, tx.send_message(Kind::Logs, &batch)).await.ok()?.ok()?;
        }
        tx.finish().await.ok()
    }
}

async fn run_search(
    store: Arc<LogStore>,
    query: LogQuery,
    turn: Arc<Semaphore>,
    results: &mpsc::Sender<Result<LogBatch, String>>,
) -> Result<(), String> {
    let mut search = tokio::task::spawn_blocking(|| Search::new(store, query)).await.map_err(text)??;
    loop {
        let permit = Arc::clone(&turn).acquire_owned().await.map_err(text)?;
        let step = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            (search.next_batch(), search)
        });
        let batch;
        (batch, search) = step.await.map_err(text)?;
        let batch = batch?;
        let is_last = batch.progress == LogBatch::END;
        if results.send_timeout(Ok(batch), READER_TIMEOUT).await.is_err() || is_last {
            return Ok(());
        }
    }
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

fn no_response() -> String {
    "it did not respond".to_owned()
}

struct ClusterSearch {
    state: State,
    merge: LogMerge,
    nodes: BTreeMap<NodeId, Batches>,
    waited: BTreeMap<NodeId, Duration>,
}

impl ClusterSearch {
    async fn next(&mut self) -> Option<LogEvent> {
        loop {
            let lines = self.merge.take_ready();
            if !lines.is_empty() {
                return Some(LogEvent::Lines(lines));
            }
            let node = self.merge.awaited()?;
            let started = Instant::now();
            let batch = timeout(BATCH_TIMEOUT, self.nodes.get_mut(&node)?.next()).await;
            let waited = self.waited.entry(node).or_default();
            *waited += started.elapsed();
            let error = match batch {
                _ if *waited > NODE_TIMEOUT => {
                    "its search took too long: use a shorter time range".to_owned()
                }
                Ok(Some(Ok(batch))) => {
                    let is_foreign = |id| self.state.task(id).is_some_and(|task| task.node_id != Some(node));
                    self.merge.add(node, batch, is_foreign);
                    continue;
                }
                Ok(Some(Err(error))) => format!("{:.300}", shoal_model::sanitize_text(&error)),
                Ok(None) => "the connection was closed".to_owned(),
                Err(_) => no_response(),
            };
            self.merge.end(node);
            self.nodes.remove(&node);
            return Some(LogEvent::Missing(node, error));
        }
    }
}

/// Returns the last output of a task, followed by that of its failed health check. `search` runs a
/// query. Lines that do not arrive within a second are omitted.
pub async fn last_lines(task: shoal_model::TaskId, search: impl Fn(LogQuery) -> LogResults) -> Vec<LogLine> {
    let read = |excluded_streams| {
        let query = LogQuery {
            task: Some(task.to_string()),
            excluded_streams,
            newest_first: true,
            ..LogQuery::default()
        };
        let lines = search(query).take_until(tokio::time::sleep(LAST_LINES_TIMEOUT)).flat_map(|event| {
            stream::iter(if let LogEvent::Lines(lines) = event { lines } else { Vec::new() })
        });
        lines.map(|found| found.line).take(LAST_LINES).collect::<Vec<_>>()
    };
    let output = vec![LogStream::Stdout, LogStream::Stderr, LogStream::Notice];
    let (health, output) = tokio::join!(biased; read(output), read(vec![LogStream::Health]));
    health.into_iter().chain(output).rev().collect()
}
