//! `GET /events` on the cluster endpoint: the events of all engines and of the cluster state.

pub(super) mod owner;
mod translate;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures_util::future::join_all;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{Method, StatusCode};
use shoal_model::{Backoff, Node, NodeId, Timestamp};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{broadcast, mpsc};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use self::translate::{Event, Translator};
use super::objects::Target;
use crate::clock;
use crate::context::Context;
use crate::engine::engines::{self, LIST_TIMEOUT};
use crate::engine::fleet::{self, Fleet, shares_engine};
use crate::engine::lines::Lines;
use crate::engine::proxy::{self, EngineOf};
use crate::handlers::events::{engine_uri, parse_time, pass};
use crate::http::body::{self, HttpResponse};
use crate::http::error::HttpError;
use crate::http::query::Filters;
use crate::http::shutdown::stopped;
use crate::journal::Entry;

/// Maximum number of lines buffered for a slow client.
const QUEUE_LINES: usize = 64;
/// Maximum number of lines that are read from one engine per second.
const LINES_PER_SECOND_MAX: u32 = 1000;
/// Interval at which a stream looks for new nodes.
const NODE_POLL_INTERVAL: Duration = Duration::from_secs(1);
const RECONNECT: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(5));
/// How long the stream stays open after `until`, so that delayed events can still arrive.
const SETTLE: Duration = Duration::from_millis(300);
const ERROR_BYTES_MAX: usize = 8 << 10;

/// `GET /events`. Subscribes to the engines before the response starts.
pub(super) async fn stream(context: &Arc<Context>, target: &Target) -> Result<HttpResponse, HttpError> {
    let (query, filters, now) = (target.query()?, Arc::new(target.filters()?), clock::now());
    let until = query.get("until").map(|text| parse_time("until", text, now)).transpose()?;
    let since = query.get("since").map(|text| parse_time("since", text, now)).transpose()?;
    context.server.journal.attach(&context.server.node);
    let (past, journal) = context.server.journal.read(since);
    let fleet = Fleet::current(context).await?;
    // Engines know neither the image names of cluster containers nor the IDs of cluster networks.
    let engine_filters = filters.encode_without(&["image", "network", "node"]);
    let target = Target(engine_uri(target.0.path(), &query, now)?).with(&[("filters", &engine_filters)]);
    let target = Target(target.parse().map_err(|_| HttpError::invalid("invalid request path"))?);
    let (client, queue) = mpsc::channel(QUEUE_LINES);
    let start = since.is_none().then(|| format!("{}.{:03}000000", now.0 / 1000, now.0 % 1000));
    let subscription = Subscription { context: Arc::clone(context), target, filters, start, until, client };
    let body = if until.is_some_and(|until| until <= now) {
        subscription.history(&fleet, &past).await?
    } else {
        let opened = join_all(fleet.nodes.iter().map(|node| subscription.open(node.id, None))).await;
        let mut followers = Vec::new();
        for (node, lines) in fleet.nodes.iter().zip(opened) {
            let is_own = context.api.local().node_id == Some(node.id);
            match lines {
                Err(error) if is_own && error.status != StatusCode::SERVICE_UNAVAILABLE => return Err(error),
                lines => followers.push((Arc::clone(node), lines.ok())),
            }
        }
        tokio::spawn(Arc::new(subscription).run(followers, past, journal));
        body::queued(queue)
    };
    let mut response = HttpResponse::new(body);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    Ok(response)
}

struct Subscription {
    context: Arc<Context>,
    /// The request for the engines.
    target: Target,
    filters: Arc<Filters>,
    /// The time of the client's request. It is sent as `since` to an engine that is connected
    /// later, so that no events are missed. `None` if the client specified `since` itself.
    start: Option<String>,
    until: Option<Timestamp>,
    client: mpsc::Sender<Bytes>,
}

impl Subscription {
    fn wants(&self, entry: &Entry) -> bool {
        self.until.is_none_or(|until| entry.at <= until) && entry.fits(&self.filters)
    }

    /// Returns the events of a period that has ended, in order of time.
    async fn history(&self, fleet: &Fleet<'_>, past: &[Arc<Entry>]) -> Result<Body, HttpError> {
        let nanos = |at: Timestamp| i64::try_from(at.0).unwrap_or(i64::MAX).saturating_mul(1_000_000);
        let mut lines: Vec<_> =
            past.iter().filter(|it| self.wants(it)).map(|it| (nanos(it.at), it.line.clone())).collect();
        for (node, reply) in fleet.ask(Method::GET, self.target.as_str(), LIST_TIMEOUT).await {
            let is_verdict = self.context.api.local().node_id == Some(node.id) && reply.is_ok();
            let bytes = match fleet::success(reply) {
                Err(error) if is_verdict => return Err(error),
                other => other.unwrap_or_default(),
            };
            let mut translator =
                Translator::new(Arc::clone(&self.context), &fleet.state, node, Arc::clone(&self.filters));
            // An engine keeps only its latest 256 events.
            let parts = bytes.split(|byte| *byte == b'\n').take(LINES_PER_SECOND_MAX as usize);
            let events = parts.filter_map(|line| serde_json::from_slice::<Event>(line).ok());
            lines.extend(
                events.filter_map(|event| Some((event.nanos, translator.translate(&fleet.state, event)?))),
            );
        }
        lines.sort_by_key(|(nanos, _)| *nanos);
        // Clients treat each chunk of the response as an event.
        let chunks = lines.into_iter().map(|(_, line)| Ok::<_, std::convert::Infallible>(line));
        Ok(Body::from_stream(futures_util::stream::iter(chunks)))
    }

    async fn open(&self, node: NodeId, since: Option<&str>) -> Result<Lines, HttpError> {
        let target = self.target.with(since.map(|since| ("since", since)).as_slice());
        let engine = match engines::engine_of(&self.context, node)? {
            EngineOf::Node(node) => EngineOf::LogsOf(node),
            other => other,
        };
        let response =
            proxy::send_to(&self.context, engine, engines::request(Method::GET, &target, Bytes::new())?);
        let response =
            timeout(LIST_TIMEOUT, response).await.map_err(|_| HttpError::unavailable("timed out"))??;
        let (status, body) = (response.status(), Body::new(response.into_body()));
        if !status.is_success() {
            fleet::success(Ok((status, body::collect(body, ERROR_BYTES_MAX).await?)))?;
            return Err(HttpError::bad_gateway("failed to subscribe to the engine's events"));
        }
        Ok(Lines::new(body))
    }

    /// Runs until the client disconnects, `until` passes or the server stops.
    async fn run(
        self: Arc<Self>,
        followers: Vec<(Arc<Node>, Option<Lines>)>,
        past: Vec<Arc<Entry>>,
        journal: broadcast::Receiver<Arc<Entry>>,
    ) {
        let mut stop = self.context.stop.clone();
        tokio::select! {
            biased;
            () = stopped(&mut stop) => {}
            () = self.client.closed() => {}
            () = pass(self.until.map(|until| until.since(clock::now()).saturating_add(SETTLE))) => {}
            _ = self.follow_journal(past, journal) => {}
            () = self.follow_nodes(followers) => {}
        }
    }

    async fn follow_journal(
        &self,
        past: Vec<Arc<Entry>>,
        mut journal: broadcast::Receiver<Arc<Entry>>,
    ) -> Option<()> {
        let mut past = past.into_iter();
        loop {
            let entry = match past.next() {
                Some(entry) => entry,
                None => match journal.recv().await {
                    Err(RecvError::Lagged(_)) => continue,
                    received => received.ok()?,
                },
            };
            if self.wants(&entry) {
                self.client.send(entry.line.clone()).await.ok()?;
            }
        }
    }

    /// Follows each engine in its own task. Returns when this node is no longer a manager.
    async fn follow_nodes(self: &Arc<Self>, mut new: Vec<(Arc<Node>, Option<Lines>)>) {
        let (mut tasks, mut followed) = (JoinSet::new(), BTreeSet::new());
        loop {
            for (node, lines) in new.drain(..) {
                followed.insert(node.id);
                tasks.spawn(Arc::clone(self).follow(node, lines));
            }
            sleep(NODE_POLL_INTERVAL).await;
            while tasks.try_join_next().is_some() {}
            let Ok(fleet) = Fleet::current(&self.context).await else { return };
            followed.retain(|node| fleet.state.node(*node).is_some());
            let is_followed = |id| {
                followed.contains(&id) || followed.iter().any(|it| shares_engine(&self.context, *it, id))
            };
            // Skip nodes without a description, because they may turn out to share an engine that
            // is already followed.
            let nodes =
                fleet.nodes.into_iter().filter(|node| node.description.is_some() && !is_followed(node.id));
            new.extend(nodes.map(|node| (node, None)));
        }
    }

    /// Relays the events of one engine until its node is removed. After an interruption, it resumes
    /// after the last event.
    async fn follow(self: Arc<Self>, node: Arc<Node>, mut opened: Option<Lines>) -> Option<()> {
        let (context, id) = (&self.context, node.id);
        let state = context.api.state().ok()?;
        let mut translator = Translator::new(Arc::clone(context), &state, node, Arc::clone(&self.filters));
        drop(state);
        let (mut since, mut latest, mut backoff) = (self.start.clone(), 0, RECONNECT);
        let (mut window, mut count) = (Instant::now(), 0);
        loop {
            context.api.state().ok()?.node(id)?;
            let mut lines = match opened.take() {
                Some(lines) => Some(lines),
                None => self.open(id, since.as_deref()).await.ok(),
            };
            while let Some(open) = &mut lines
                && let Some(line) = open.next().await
            {
                count += 1;
                if count == LINES_PER_SECOND_MAX {
                    sleep_until(window + Duration::from_secs(1)).await;
                    (window, count) = (Instant::now(), 0);
                }
                let Ok(event) = serde_json::from_slice::<Event>(&line) else { continue };
                if event.nanos > latest {
                    latest = event.nanos;
                    let next = latest.saturating_add(1);
                    since = Some(format!("{}.{:09}", next / 1_000_000_000, next % 1_000_000_000));
                    backoff.reset();
                }
                let mut state = context.api.state().ok()?;
                if event.is_ahead_of(&state) {
                    state = context.read().await.ok()?.state;
                }
                if let Some(line) = translator.translate(&state, event) {
                    self.client.send(line).await.ok()?;
                }
            }
            sleep(backoff.next_delay()).await;
        }
    }
}
