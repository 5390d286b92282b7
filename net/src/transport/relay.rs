//! Relays raw bytes between a stream from another node and a local reader and writer.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use crate::transport::{Rx, Tx};

const BUFFER_BYTES: usize = 64 << 10;
/// How long the local side may keep sending after the remote side has finished.
const LINGER: Duration = Duration::from_secs(10);

/// A stream to another node and the bytes already received on it.
pub type RawStream = (Box<dyn Tx>, Box<dyn Rx>, Bytes);

/// Copies bytes in both directions until both are finished, propagating half-closes.
pub async fn relay(local: impl AsyncRead + AsyncWrite + Send, (mut tx, mut rx, first): RawStream) {
    let (mut reads, mut writes) = tokio::io::split(local);
    let there = async {
        let mut buffer = BytesMut::with_capacity(BUFFER_BYTES);
        loop {
            match reads.read_buf(&mut buffer).await {
                Ok(0) => return drop(tx.finish()),
                Ok(_) if tx.write(buffer.split().freeze()).await.is_err() => return,
                Ok(_) => buffer.reserve(BUFFER_BYTES),
                Err(_) => return tx.reset(),
            }
        }
    };
    let back = async {
        let mut next = Some(first);
        while let Some(bytes) = next {
            if writes.write_all(&bytes).await.is_err() {
                return;
            }
            next = rx.read().await.unwrap_or_default();
        }
        let _ = writes.shutdown().await;
    };
    let (mut there, mut back) = (std::pin::pin!(there), std::pin::pin!(back));
    tokio::select! {
        biased;
        () = &mut back => drop(tokio::time::timeout(LINGER, there).await),
        () = &mut there => back.await,
    }
}
