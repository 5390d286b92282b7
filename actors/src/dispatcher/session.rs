//! The leader's side of a session. It moves frames between the stream and the dispatcher's mailbox.

use std::net::SocketAddr;

use actix::Addr;
use shoal_control::dispatcher::SessionId;
use shoal_model::NodeId;
use shoal_model::version::ShoalVersion;
use shoal_net::limits::LogLimit;
use shoal_net::{FrameReceiver, FrameSender};
use shoal_wire::Kind;
use shoal_wire::codec::{self, CodecError};
use shoal_wire::v1::{FromNode, SessionReply, SessionRequest, ToNode};
use shoal_wire::withhold::encode_readable;
use tokio::sync::mpsc;

use super::actor::{DispatcherActor, Malformed, OpenSession, Received, SessionClosed, check_description};
use super::convert::Outgoing;

/// Maximum number of messages queued for a slow node. If the queue overflows, the session is
/// closed, and the node's next session starts with a full assignment set. A full set fits in the
/// queue unless its tasks are extremely large.
const OUTBOX_MESSAGES_MAX: usize = 1024;

/// Serves a session until either side closes it.
pub async fn serve_session(
    dispatcher: Option<Addr<DispatcherActor>>,
    node: NodeId,
    source: SocketAddr,
    body: Vec<u8>,
    mut tx: FrameSender,
    mut rx: FrameReceiver,
) {
    let version = tx.version();
    let request = match decode_request(body, version) {
        Ok(request) => request,
        Err(error) => {
            if let Some(dispatcher) = dispatcher {
                dispatcher.do_send(Malformed { node, error });
            }
            let _ = send(&mut tx, &ToNode::Reply(SessionReply::Elsewhere(None))).await;
            return;
        }
    };
    let (outbox, mut queue) = mpsc::channel(OUTBOX_MESSAGES_MAX);
    let reply = match &dispatcher {
        Some(dispatcher) => {
            dispatcher.send(OpenSession { node, source, version, request, outbox }).await.ok()
        }
        None => None,
    };
    let reply = reply.unwrap_or(SessionReply::Elsewhere(None));
    let session = match reply {
        SessionReply::Open { session, .. } => Some(SessionId(session)),
        _ => None,
    };
    if send(&mut tx, &ToNode::Reply(reply)).await.is_err() {
        return;
    }
    let (Some(session), Some(dispatcher)) = (session, dispatcher) else {
        let _ = tx.finish().await;
        return;
    };
    let withheld = LogLimit::default();
    loop {
        tokio::select! {
            biased;
            message = queue.recv() => match message {
                Some(message) => {
                    let sent = match message {
                        Outgoing::Tasks(tasks) => send(&mut tx, &ToNode::Tasks(tasks)).await,
                        Outgoing::Other(message) => send_readable(&mut tx, node, &message, &withheld).await,
                        Outgoing::Routes(body) => tx.send(Kind::Routes, body.to_vec()).await.map_err(|_| ()),
                    };
                    if sent.is_err() {
                        break;
                    }
                }
                None => {
                    let _ = tx.finish().await;
                    break;
                }
            },
            frame = rx.recv() => match frame {
                Ok(Some(frame)) if frame.kind == Kind::FromNode => match FromNode::decode(&frame.body, version) {
                    Ok(message) => {
                        if dispatcher.send(Received { node, session, message }).await.is_err() {
                            break;
                        }
                    }
                    Err(error) => {
                        dispatcher.do_send(Malformed { node, error: error.to_string() });
                        break;
                    }
                },
                Ok(Some(_)) => {}
                Ok(None) | Err(_) => break,
            },
        }
    }
    dispatcher.do_send(SessionClosed { node, session });
}

/// Decodes and validates a request before it is queued. One worker can have many requests in the
/// dispatcher's mailbox, so unchecked requests could use a lot of memory.
fn decode_request(body: Vec<u8>, version: ShoalVersion) -> Result<SessionRequest, String> {
    let request: SessionRequest = codec::decode(&body, version).map_err(|error| error.to_string())?;
    check_description(&request.description).map_err(|why| format!("invalid node description: {why}"))?;
    Ok(request)
}

async fn send(tx: &mut FrameSender, message: &ToNode) -> Result<(), ()> {
    tx.send_message(Kind::ToNode, message).await.map_err(|_| ())
}

/// Sends the part of a message that the node can read. Closing the session would not help, because
/// the next one would get the same message.
async fn send_readable(
    tx: &mut FrameSender,
    node: NodeId,
    message: &ToNode,
    withheld: &LogLimit,
) -> Result<(), ()> {
    let body = encode_readable(message, tx.version(), codec::encode, |error| {
        if let Some(times) = withheld.should_log() {
            tracing::warn!(%node, %error, times, "withheld an object from a node of an older version");
        }
    });
    match body {
        Ok(body) => tx.send(Kind::ToNode, body).await.map_err(|_| ()),
        Err(CodecError::TooNew { .. }) => Ok(()),
        Err(_) => Err(()),
    }
}
