//! The manager's end of the stream. The worker is not trusted.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::{AbortHandle, Abortable};
use futures_util::stream::FuturesUnordered;
use shoal_net::{FrameReceiver, FrameSender};
use shoal_state::discovery::{Mutation, Operation, Request, RequestError, Response};
use shoal_state::kv::OPS_MAX;
use shoal_wire::Kind;
use shoal_wire::codec::{self, CodecError};
use shoal_wire::v1::{DiscoveryCall, DiscoveryReply};
use tokio::sync::mpsc;

use super::{REQUEST_BYTES_MAX, REQUESTS_MAX};
use crate::discovery::ClientKey;

/// Maximum estimated memory of the open requests on a stream.
const OPEN_BYTES_MAX: usize = 32 << 20;
/// The part of it that one client can use, so that it cannot block the session renewals of others.
const CLIENT_BYTES_MAX: usize = 24 << 20;
/// Estimated growth of a request during decoding. An empty string takes one byte in a frame.
const DECODED_FACTOR: usize = 32;
/// The stream is closed if the worker does not read a response within this time.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);

/// Serves requests with `handle` until the stream ends or the worker violates the protocol.
pub(crate) async fn serve<F>(tx: FrameSender, mut rx: FrameReceiver, handle: impl Fn(Request) -> F)
where
    F: Future<Output = Result<Response, RequestError>>,
{
    rx.set_limit(REQUEST_BYTES_MAX);
    // Requests progress while sending is blocked. Otherwise they would keep their shared permits.
    let (replies, queued) = mpsc::channel(2 * REQUESTS_MAX);
    tokio::select! {
        biased;
        _ = receive(rx, replies, handle) => {}
        _ = send(tx, queued) => {}
    }
}

async fn receive<F>(
    mut rx: FrameReceiver,
    replies: mpsc::Sender<DiscoveryReply>,
    handle: impl Fn(Request) -> F,
) -> Option<()>
where
    F: Future<Output = Result<Response, RequestError>>,
{
    let reply = |reply| replies.try_send(reply).ok();
    let mut running = FuturesUnordered::new();
    // A write has no abort handle, so that it keeps its permits for as long as Raft has it.
    let mut open: BTreeMap<u64, Option<AbortHandle>> = BTreeMap::new();
    let mut open_bytes = 0;
    let mut bytes_by_client: BTreeMap<ClientKey, usize> = BTreeMap::new();
    reply(DiscoveryReply::Pong)?;
    loop {
        let frame = tokio::select! {
            biased;
            Some((id, client, bytes, result)) = running.next() => {
                open.remove(&id);
                open_bytes -= bytes;
                let remaining = bytes_by_client.remove(&client).unwrap_or(bytes) - bytes;
                bytes_by_client.extend((remaining > 0).then_some((client, remaining)));
                if let Some(result) = result {
                    reply(DiscoveryReply::Response(id, result))?;
                }
                continue;
            }
            frame = rx.recv() => frame.ok()??,
        };
        match frame.decode().ok()? {
            DiscoveryCall::Ping => reply(DiscoveryReply::Pong)?,
            DiscoveryCall::Cancel(id) => open.get(&id).into_iter().flatten().for_each(AbortHandle::abort),
            DiscoveryCall::Request(id, _) if open.contains_key(&id) => return None,
            DiscoveryCall::Request(id, request) => {
                let bytes = memory_of(&request, frame.body.len());
                let client = ClientKey::of(&request.credential, request.source);
                let own = bytes_by_client.get(&client).unwrap_or(&0) + bytes;
                if open.len() >= REQUESTS_MAX || open_bytes + bytes > OPEN_BYTES_MAX || own > CLIENT_BYTES_MAX
                {
                    let message = "too many concurrent requests from this node: try again later";
                    reply(DiscoveryReply::Response(id, Err(RequestError::Quota(message.into()))))?;
                    continue;
                }
                let (abort, registration) = AbortHandle::new_pair();
                open.insert(id, matches!(request.operation, Operation::Read { .. }).then_some(abort));
                open_bytes += bytes;
                bytes_by_client.insert(client, own);
                let response = Abortable::new(Box::pin(handle(*request)), registration);
                running.push(async move { (id, client, bytes, response.await.ok()) });
            }
        }
    }
}

fn memory_of(request: &Request, frame_bytes: usize) -> usize {
    match &request.operation {
        Operation::Write(Mutation::Key(_)) => frame_bytes,
        Operation::Write(Mutation::Transaction(ops)) if ops.len() <= OPS_MAX => frame_bytes,
        _ => frame_bytes * DECODED_FACTOR,
    }
}

async fn send(mut tx: FrameSender, mut queued: mpsc::Receiver<DiscoveryReply>) -> Option<()> {
    loop {
        let reply = queued.recv().await?;
        let body = match (codec::encode(&reply, tx.version()), reply) {
            (Err(error), DiscoveryReply::Response(id, _)) => {
                let message = "the result is too large for a worker: send the request to a manager";
                let error = match error {
                    CodecError::TooNew { .. } => RequestError::Invalid(error.to_string()),
                    _ => RequestError::TooLarge(message.into()),
                };
                codec::encode(&DiscoveryReply::Response(id, Err(error)), tx.version())
            }
            (body, _) => body,
        };
        let body = body.ok()?;
        tokio::time::timeout(SEND_TIMEOUT, tx.send(Kind::Discovery, body)).await.ok()?.ok()?;
    }
}
