//! Forwards a node's retained logs with [Loki's push API], at least once.
//!
//! The store is the queue, so a failing server delays only this forwarder.
//!
//! [Loki's push API]: https://grafana.com/docs/loki/latest/reference/loki-http-api/#ingest-logs

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use hyper::StatusCode;
use serde_json::{Value, json};
use shoal_actors::leader::autoscaler::Destinations;
use shoal_actors::logs::{LogChunk, LogStore};
use shoal_model::{Backoff, Secret};

use crate::http_client::{exchange, post, rejection};

/// File next to the segments that has the offset up to which each has been forwarded.
const OFFSETS: &str = "forwarded.json";
/// The next version of that file. The next write replaces one that a crash has left.
const OFFSETS_DRAFT: &str = "forwarded.new";
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const TIMEOUT: Duration = Duration::from_secs(30);
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

/// Runs until it is cancelled. Blocks its thread on the disk.
pub(crate) async fn forward(store: Arc<LogStore>, dir: PathBuf, url: Secret, node: String) {
    let url = String::from_utf8_lossy(&url.0).into_owned();
    let mut backoff = RETRY;
    let stored = std::fs::read(dir.join(OFFSETS)).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
    let mut offsets: BTreeMap<u64, u64> = stored.unwrap_or_default();
    loop {
        let Some(chunk) = store.read_after(&mut offsets) else {
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        };
        let pushed = tokio::time::timeout(TIMEOUT, push(&url, &body(&chunk, &node))).await;
        let pushed = pushed.unwrap_or_else(|_| Err((false, "the request timed out".to_owned())));
        let is_done = pushed.as_ref().map_or_else(|(is_final, _)| *is_final, |()| true);
        if let (Err((_, error)), None) = (&pushed, store.stats().forward_error) {
            tracing::warn!(error, will_retry = !is_done, "failed to forward logs to Loki");
        }
        let lines = chunk.blocks.iter().map(|(_, lines)| lines.len() as u64).sum();
        store.record_forwarded(pushed.map(|()| lines).map_err(|(_, error)| error));
        if !is_done {
            tokio::time::sleep(backoff.next_delay()).await;
            continue;
        }
        backoff.reset();
        offsets.insert(chunk.segment, chunk.end);
        // Without the file, lines are sent again after a restart, and Loki ignores the duplicates.
        let _ = save_offsets(&dir, &offsets);
    }
}

fn save_offsets(dir: &Path, offsets: &BTreeMap<u64, u64>) -> io::Result<()> {
    let mut draft = tempfile::Builder::new()
        .prefix(OFFSETS_DRAFT)
        .rand_bytes(0)
        .make_in(dir, |path| File::create(path))?;
    draft.write_all(&serde_json::to_vec(offsets)?)?;
    draft.persist(dir.join(OFFSETS))?;
    Ok(())
}

/// The error indicates whether the server has rejected the lines themselves, for example as too old.
async fn push(url: &str, body: &Value) -> Result<(), (bool, String)> {
    let request = post(url, "application/json", body.to_string()).map_err(|error| (false, error))?;
    let response = exchange(request, Destinations::Any, None).await.map_err(|error| (false, error))?;
    let is_final = matches!(response.status(), StatusCode::BAD_REQUEST | StatusCode::PAYLOAD_TOO_LARGE);
    rejection(&response).map_or(Ok(()), |error| Err((is_final, error)))
}

fn body(chunk: &LogChunk, node: &str) -> Value {
    let mut streams: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (source, lines) in &chunk.blocks {
        for line in lines {
            let labels = (&source.service_name, &source.stack, &source.name, line.stream.as_str());
            streams.entry(labels).or_default().push((line.at.to_string(), &line.text));
        }
    }
    let streams = streams.into_iter().map(|((service, stack, task, stream), values)| {
        let labels =
            json!({"service": service, "stack": stack, "task": task, "node": node, "stream": stream});
        json!({"stream": labels, "values": values})
    });
    json!({"streams": streams.collect::<Vec<_>>()})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saving_offsets_replaces_the_draft_of_a_crashed_daemon() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(OFFSETS_DRAFT), "an interrupted write").unwrap();

        save_offsets(dir.path(), &[(7, 9)].into()).unwrap();
        assert_eq!(std::fs::read_to_string(dir.path().join(OFFSETS)).unwrap(), r#"{"7":9}"#);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
