//! Reads the results of a search of the retained logs.

use bytes::BytesMut;
use http_body_util::BodyExt as _;
use shoal_api_types::v1::LogRecord;
use shoal_api_types::v1::operations::SearchLogs;

use crate::client::Client;
use crate::error::{CliError, Outcome};

/// Maximum length of a record. JSON can turn each byte of a line into six.
const RECORD_BYTES_MAX: usize = 1 << 20;

/// Passes the records to `take` as they arrive, until it returns `false`.
pub(crate) async fn search(
    client: &Client,
    query: SearchLogs,
    mut take: impl FnMut(Vec<LogRecord>) -> bool,
) -> Outcome {
    let mut body = client.call_for_stream(query).await?;
    let mut buffer = BytesMut::new();
    while let Some(frame) = body.frame().await {
        let Ok(frame) = frame else { return Err(client.interrupted("log stream").await) };
        buffer.extend_from_slice(&frame.into_data().unwrap_or_default());
        let lines = buffer.split_to(buffer.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1));
        let records = serde_json::Deserializer::from_slice(&lines).into_iter().collect::<Result<_, _>>();
        let records = records.ok().filter(|_| buffer.len() <= RECORD_BYTES_MAX);
        if !take(records.ok_or_else(|| CliError::failed("the node sent a malformed log record"))?) {
            break;
        }
    }
    Ok(())
}

/// Returns the last `count` lines of a search in the order of time, with the reports of missing nodes.
pub(crate) async fn last(client: &Client, query: SearchLogs, count: u32) -> Outcome<Vec<LogRecord>> {
    let mut found = Vec::new();
    let take = |records| {
        found.extend::<Vec<LogRecord>>(records);
        true
    };
    search(client, SearchLogs { reverse: true, limit: Some(count.into()), ..query }, take).await?;
    found.reverse();
    Ok(found)
}
