//! Sends messages of any kind with arbitrary bytes, as a compromised member could.

use std::time::Duration;

use shoal_net::{CallError, Endpoint, Kind, Peer};
use shoal_wire::Raw;

const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);

/// Sends a message, followed by `frames` if it opens a stream. Returns whether the peer was
/// reachable.
pub async fn send(from: &Endpoint, to: &Peer, kind: Kind, body: Vec<u8>, frames: Vec<Vec<u8>>) -> bool {
    let frame = match kind {
        Kind::Session => Kind::FromNode,
        Kind::Packets
        | Kind::ContainerCall
        | Kind::Restore
        | Kind::VolumeCall
        | Kind::VolumeData
        | Kind::Logs => kind,
        _ => {
            let response = from.call(to, kind, &Raw(body), RESPONSE_TIMEOUT).await;
            return !matches!(
                response,
                Err(CallError::Unreachable(_) | CallError::DialTimeout(_) | CallError::Timeout(_))
            );
        }
    };
    let (mut tx, _rx) = match from.open(to, kind, &Raw(body), RESPONSE_TIMEOUT).await {
        Ok(stream) => stream,
        Err(error) => return !matches!(error, CallError::Unreachable(_) | CallError::DialTimeout(_)),
    };
    for body in frames {
        if tx.send(frame, body).await.is_err() {
            break;
        }
    }
    true
}
