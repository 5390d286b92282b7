//! `GET /events`: merges the engine's and the cluster's event streams line by line.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{Request, Response, StatusCode, Uri};
use serde_json::Value;
use shoal_model::Timestamp;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::mpsc;

use super::container_views::with_body;
use crate::clock;
use crate::context::Context;
use crate::engine::identities::{Identities, engine_networks};
use crate::engine::lines::Lines;
use crate::engine::proxy;
use crate::http::body::{self, HttpResponse};
use crate::http::error::HttpError;
use crate::http::query::{Filters, Query, escape};
use crate::http::shutdown::stopped;
use crate::journal::Entry;

/// Maximum number of lines buffered for a slow client.
const QUEUE_LINES: usize = 256;
/// Time allowed for committed events to reach the journal before a stream ends.
const SETTLE: Duration = Duration::from_millis(100);

/// Responds with the merged event stream. Error responses from the engine are passed through.
///
/// # Errors
/// 400 if the filters or a timestamp are malformed.
pub(crate) async fn stream(
    context: &Arc<Context>,
    mut request: Request<Body>,
) -> Result<HttpResponse, HttpError> {
    let query = Query::parse(request.uri().query())?;
    let filters = Filters::parse(query.get("filters"))?;
    let now = clock::now();
    let until = query.get("until").map(|text| parse_time("until", text, now)).transpose()?;
    let since = query.get("since").map(|text| parse_time("since", text, now)).transpose()?;
    // Subscribe before calling the engine, so that events in between are buffered in the channel.
    context.server.journal.attach(&context.server.node);
    let own = context.api.state().is_ok().then(|| context.server.journal.read(since));
    let engine = if context.server.engine.is_configured() {
        *request.uri_mut() = engine_uri(request.uri().path(), &query, now)?;
        if filters.has("network") {
            // The engine does not know the IDs of cluster networks.
            *request.uri_mut() = proxy::with_filters(request.uri(), &filters.encode_without(&["network"]))?;
        }
        let response = proxy::forward(context, request).await;
        match response.map(|response| EngineEvents::translate(context, &filters, response)) {
            Ok(response) if response.status() == StatusCode::OK && own.is_some() => {
                Some(response.into_body())
            }
            Ok(response) => return Ok(response),
            Err(error) if own.is_none() => return Err(error),
            Err(_) => None,
        }
    } else {
        None
    };
    let Some((mut past, events)) = own else {
        return Err(shoal_actors::api::ApiError::NotInCluster.into());
    };
    past.retain(|entry| until.is_none_or(|until| entry.at <= until));
    let (lines, queue) = mpsc::channel(QUEUE_LINES);
    let merge = Merge { context: Arc::clone(context), filters, lines, until, started_at: now };
    context.spawn(merge.run(past, events, engine));
    let mut response = Response::new(body::queued(queue));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    Ok(response)
}

/// Rebuilds the request URI with Unix timestamps. The engine returns 500 for other time formats.
pub(crate) fn engine_uri(path: &str, query: &Query, now: Timestamp) -> Result<Uri, HttpError> {
    let mut parameters = Vec::new();
    for field in ["since", "until"] {
        let Some(text) = query.get(field) else { continue };
        let millis = parse_time(field, text, now)?.0;
        let seconds = millis / 1000;
        // Clients resume a stream at the nanosecond of the last event.
        let nanos =
            match text.split_once('.').filter(|_| text.bytes().all(|b| b.is_ascii_digit() || b == b'.')) {
                Some((_, fraction)) => format!("{fraction:0<9.9}"),
                None => format!("{:03}000000", millis % 1000),
            };
        parameters.push(format!("{field}={seconds}.{nanos}"));
    }
    parameters.extend(query.get("filters").map(|filters| format!("filters={}", escape(filters))));
    let uri = format!("{path}?{}", parameters.join("&"));
    uri.parse().map_err(|error| HttpError::invalid(format!("invalid query: {error}")))
}

/// Parses the time in the query parameter `field`.
pub(crate) fn parse_time(field: &str, text: &str, now: Timestamp) -> Result<Timestamp, HttpError> {
    clock::parse_time(text, now).ok_or_else(|| {
        HttpError::invalid(format!(
            "invalid {field} '{text}': expected a Unix timestamp or a time such as \
             2026-01-31T12:00:00Z"
        ))
    })
}

/// The local engine's events, with the cluster's networks in place of their instances.
struct EngineEvents {
    context: Arc<Context>,
    filters: Filters,
    lines: Lines,
    /// The engine's networks, as of `listed_at`.
    networks: Vec<Value>,
    listed_at: Timestamp,
}

impl EngineEvents {
    fn translate(context: &Arc<Context>, filters: &Filters, response: HttpResponse) -> HttpResponse {
        if response.status() != StatusCode::OK {
            return response;
        }
        let (head, content) = response.into_parts();
        let events = Self {
            context: Arc::clone(context),
            filters: filters.clone(),
            lines: Lines::new(content),
            networks: Vec::new(),
            listed_at: Timestamp(0),
        };
        let lines = futures_util::stream::unfold(events, |mut events| async move {
            let line = events.next().await?;
            Some((Ok::<_, std::convert::Infallible>(line), events))
        });
        with_body(head, Body::from_stream(lines))
    }

    async fn next(&mut self) -> Option<Bytes> {
        loop {
            let mut line = self.lines.next().await?;
            // A JSON text sequence has a separator before each object.
            let Some(start) = line.iter().position(|byte| *byte == b'{') else { continue };
            let mut event: Value = serde_json::from_slice(&line[start..]).unwrap_or_default();
            if event["Type"] == "network" {
                let is_listed = self.networks.iter().any(|it| it["Id"] == event["Actor"]["ID"]);
                let at = event["timeNano"].as_u64().unwrap_or(u64::MAX) / 1_000_000;
                if !is_listed && at >= self.listed_at.0 {
                    self.listed_at = clock::now();
                    self.networks = engine_networks(&self.context).await;
                }
                let state = self.context.api.state().ok();
                Identities { state: state.as_ref(), networks: &self.networks }.translate_event(&mut event);
                line = [&line[..start], event.to_string().as_bytes(), &b"\n"[..]].concat().into();
            }
            let names = [&event["Actor"]["ID"], &event["Actor"]["Attributes"]["name"]].map(Value::as_str);
            if self.filters.any("network", |wanted| names.iter().flatten().any(|it| it.starts_with(wanted))) {
                return Some(line);
            }
        }
    }
}

struct Merge {
    context: Arc<Context>,
    filters: Filters,
    lines: mpsc::Sender<Bytes>,
    until: Option<Timestamp>,
    started_at: Timestamp,
}

impl Merge {
    async fn run(self, past: Vec<Arc<Entry>>, mut events: Receiver<Arc<Entry>>, mut engine: Option<Body>) {
        for entry in past {
            if !self.forward_cluster_event(&entry).await {
                return;
            }
        }
        let mut stop = self.context.stop.clone();
        let lines = self.lines.clone();
        // Recently committed events may not have reached the journal yet.
        let mut end = std::pin::pin!(pass(self.until.map(|until| until.since(self.started_at).max(SETTLE))));
        loop {
            tokio::select! {
                biased;
                () = stopped(&mut stop) => return,
                () = lines.closed() => return,
                () = &mut end => return,
                frame = next_frame(&mut engine) => match frame {
                    Some(line) => if self.lines.send(line).await.is_err() { return },
                    // The engine reached `until` or disconnected. In the latter case the client
                    // reconnects.
                    None => return,
                },
                entry = events.recv() => match entry {
                    Ok(entry) => if !self.forward_cluster_event(&entry).await { return },
                    Err(RecvError::Lagged(_)) => {}
                    Err(RecvError::Closed) => return,
                },
            }
        }
    }

    async fn forward_cluster_event(&self, entry: &Entry) -> bool {
        let is_late = self.until.is_some_and(|until| entry.at > until);
        is_late || !entry.fits(&self.filters) || self.lines.send(entry.line.clone()).await.is_ok()
    }
}

/// Sleeps for `time`, or forever if it is `None`. Takes a duration because computing a deadline
/// could overflow `Instant`.
pub(crate) async fn pass(time: Option<Duration>) {
    match time {
        Some(time) => tokio::time::sleep(time).await,
        None => std::future::pending().await,
    }
}

/// Returns the engine's next line, or `None` at the end of the stream. Never resolves if there is
/// no engine.
async fn next_frame(engine: &mut Option<Body>) -> Option<Bytes> {
    let Some(body) = engine else { return std::future::pending().await };
    loop {
        match body.frame().await {
            Some(Ok(frame)) => {
                if let Ok(bytes) = frame.into_data() {
                    return Some(bytes);
                }
            }
            Some(Err(_)) | None => return None,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn engine_gets_times_as_unix_timestamps() {
        for (since, expected) in [
            ("7.", "7.000000000"),
            ("7.12345678901234567890123", "7.123456789"),
            ("1.5s", "98.500000000"),
            ("1970-01-02", "86400.000000000"),
        ] {
            let query = Query::parse(Some(&format!("since={since}&filters=%7B%7D"))).unwrap();
            let uri = engine_uri("/v1.41/events", &query, Timestamp(100_000)).unwrap();
            assert_eq!(uri.to_string(), format!("/v1.41/events?since={expected}&filters=%7B%7D"));
        }
    }

    proptest! {
        #[test]
        fn until_is_rejected_or_does_not_end_stream_early(
            text in prop_oneof![
                any::<String>(),
                any::<u64>().prop_map(|seconds| seconds.to_string()),
                (0u64..=u64::MAX / 1000, any::<u32>()).prop_map(|(seconds, nanos)| format!("{seconds}.{nanos:09}")),
                any::<f64>().prop_map(|seconds| seconds.to_string()),
            ],
            now: u64,
        ) {
            let Ok(end) = parse_time("until", &text, Timestamp(now)) else { return Ok(()) };
            let time = end.since(Timestamp(now));
            let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
            let ended = runtime.block_on(async { tokio::time::timeout(Duration::ZERO, pass(Some(time))).await.is_ok() });
            prop_assert!(!ended || time < Duration::from_secs(1), "{text} ended at once");
        }
    }
}
