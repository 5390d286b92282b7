//! Streams the feed from a manager to nodes.

use std::sync::Arc;
use std::time::Duration;

use shoal_agent::feed::{Publisher, Subscriber, View};
use shoal_model::NodeId;
use shoal_net::limits::ConcurrencyLimit;
use shoal_net::runtime::task_scope::Scope;
use shoal_net::{FrameReceiver, FrameSender};
use shoal_raft::RaftHandle;
use shoal_state::peering::Imports;
use shoal_wire::v1::FeedRequest;
use shoal_wire::withhold::encode_readable;
use shoal_wire::{Kind, codec};
use tokio::sync::watch;
use tokio::time::Instant;

/// Minimum interval between two derivations of the view, which batches changes.
const UPDATE_INTERVAL: Duration = Duration::from_millis(20);
/// After a slow derivation, the pause is this multiple of its duration, because the actors that
/// orchestrate run on the same thread.
const PAUSE_FACTOR: u32 = 4;
/// Maximum number of streams, as (total, per node). A node needs one, but the stream of a restarted
/// daemon stays open until it times out.
const STREAMS_MAX: (usize, usize) = (usize::MAX, 4);

/// A manager's source of the feed. All streams share one view.
pub(crate) struct Feed {
    raft: RaftHandle,
    /// The view and the log index that it matches. The channel closes when the manager stops.
    view: watch::Receiver<(View, u64)>,
    streams: Arc<ConcurrencyLimit<NodeId>>,
}

impl Feed {
    pub(crate) fn start(raft: RaftHandle, mut imports: watch::Receiver<Arc<Imports>>, scope: &Scope) -> Self {
        let (sender, view) = watch::channel((View::default(), 0));
        let (source, mut applied) = (raft.clone(), raft.applied());
        let mut publisher = Publisher::default();
        let mut publish = move |imports: Arc<Imports>| {
            let state = source.state();
            let index = state.applied();
            if publisher.update(state, imports) {
                sender.send_replace((publisher.view().clone(), index));
            }
        };
        // An empty view means that the API is off, so no stream may start before the first update.
        publish(Arc::clone(&imports.borrow_and_update()));
        scope.spawn(async move {
            loop {
                tokio::select! {
                    biased;
                    changed = applied.changed() => if changed.is_err() { return },
                    Ok(()) = imports.changed() => {}
                }
                let started = Instant::now();
                publish(Arc::clone(&imports.borrow_and_update()));
                tokio::time::sleep(UPDATE_INTERVAL.max(started.elapsed() * PAUSE_FACTOR)).await;
            }
        });
        Self { raft, view, streams: Arc::new(ConcurrencyLimit::new(STREAMS_MAX)) }
    }

    /// Sends the view and then its changes, until the node closes the stream or this manager stops.
    /// A slow node skips intermediate views, so nothing queues up for it.
    pub(crate) async fn serve(
        &self,
        node: NodeId,
        request: &[u8],
        mut tx: FrameSender,
        mut rx: FrameReceiver,
    ) {
        let is_current = |request: FeedRequest| request.min_index <= self.raft.state().applied();
        let Some(_permit) = self.streams.take(node) else { return };
        if !codec::decode(request, tx.version()).is_ok_and(is_current) {
            return;
        }
        let (mut view, mut subscriber) = (self.view.clone(), Subscriber::new(node));
        let send = async {
            loop {
                let (current, index) = view.borrow_and_update().clone();
                for update in subscriber.updates(&current, index) {
                    let body = encode_readable(&update, tx.version(), codec::encode, |error| {
                        tracing::debug!(%node, %error, "withheld a record of the feed");
                    });
                    tx.send(Kind::Feed, body.ok()?).await.ok()?;
                    tokio::task::yield_now().await;
                }
                if view.changed().await.is_err() {
                    return Some(());
                }
            }
        };
        rx.set_limit(0);
        tokio::select! {
            biased;
            _ = rx.recv() => {}
            _ = send => {}
        }
    }
}
