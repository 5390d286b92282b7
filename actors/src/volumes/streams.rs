//! Connects the readers and writers of volume data to streams and channels.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use shoal_model::BoxFuture;
use shoal_net::FrameReceiver;
use shoal_net::transport::{Rx, Tx};
use shoal_state::protection::RecoveryPoint;
use shoal_state::storage::{DataReader, DataWriter, StreamError};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::DATA_TIMEOUT;

/// Capacity of the channels that carry data.
const QUEUED_PARTS: usize = 4;
/// Maximum size of a frame with bytes of an archive.
pub(super) const PART_BYTES_MAX: usize = 256 << 10;

pub(crate) enum ArchivePart {
    Begin(RecoveryPoint),
    Data(Vec<u8>),
}

/// The data that accompanies a call.
#[derive(Default)]
pub(crate) struct CallData {
    /// Counts the bytes that the called node receives.
    pub(crate) bytes: Arc<AtomicU64>,
    /// The archive of an import.
    pub(super) input: Option<mpsc::Receiver<Vec<u8>>>,
    /// The archives of an export.
    pub(super) output: Option<mpsc::Sender<ArchivePart>>,
}

impl CallData {
    pub(crate) fn counting(bytes: &Arc<AtomicU64>) -> Self {
        Self { bytes: Arc::clone(bytes), ..Self::default() }
    }

    /// Adds an input, which ends when the returned sender is dropped.
    pub(crate) fn with_input(self) -> (Self, mpsc::Sender<Vec<u8>>) {
        let (sender, input) = mpsc::channel(QUEUED_PARTS);
        (Self { input: Some(input), ..self }, sender)
    }

    /// Adds an output, which ends with the call.
    pub(crate) fn with_output(self) -> (Self, mpsc::Receiver<ArchivePart>) {
        let (output, receiver) = mpsc::channel(QUEUED_PARTS);
        (Self { output: Some(output), ..self }, receiver)
    }
}

pub(super) struct Incoming<'a> {
    first: Option<Bytes>,
    rx: Box<dyn Rx>,
    bytes: &'a AtomicU64,
}

impl<'a> Incoming<'a> {
    pub(super) fn new(rx: FrameReceiver, bytes: &'a AtomicU64) -> Self {
        let (first, rx) = rx.into_raw();
        Self { first: (!first.is_empty()).then_some(first), rx, bytes }
    }
}

impl DataReader for Incoming<'_> {
    fn read(&mut self) -> BoxFuture<'_, Result<Option<Vec<u8>>, StreamError>> {
        Box::pin(async {
            let next = match self.first.take() {
                Some(first) => Some(first),
                None => {
                    let received = timeout(DATA_TIMEOUT, self.rx.read()).await;
                    received.map_err(|_| StreamError::TimedOut)?.map_err(StreamError::Broken)?
                }
            };
            self.bytes.fetch_add(next.as_ref().map_or(0, Bytes::len) as u64, Ordering::Relaxed);
            Ok(next.map(Vec::from))
        })
    }
}

pub(super) struct Outgoing(pub(super) Box<dyn Tx>);

impl DataWriter for Outgoing {
    fn write(&mut self, bytes: Vec<u8>) -> BoxFuture<'_, Result<(), StreamError>> {
        Box::pin(async {
            let written = timeout(DATA_TIMEOUT, self.0.write(bytes.into())).await;
            written.map_err(|_| StreamError::TimedOut)?.map_err(StreamError::Broken)
        })
    }
}

pub(super) struct ChannelReader<'a> {
    pub(super) receiver: mpsc::Receiver<Vec<u8>>,
    /// Counts the received bytes.
    pub(super) bytes: &'a AtomicU64,
}

impl DataReader for ChannelReader<'_> {
    fn read(&mut self) -> BoxFuture<'_, Result<Option<Vec<u8>>, StreamError>> {
        Box::pin(async {
            let next =
                timeout(DATA_TIMEOUT, self.receiver.recv()).await.map_err(|_| StreamError::TimedOut)?;
            self.bytes.fetch_add(next.as_ref().map_or(0, Vec::len) as u64, Ordering::Relaxed);
            Ok(next)
        })
    }
}

/// Sends bytes in parts that fit into a frame.
pub(crate) struct ChannelWriter<T> {
    pub(crate) sender: mpsc::Sender<T>,
    /// Converts each part to a message of the channel.
    pub(crate) wrap: fn(Vec<u8>) -> T,
}

impl<T: Send> DataWriter for ChannelWriter<T> {
    fn write(&mut self, bytes: Vec<u8>) -> BoxFuture<'_, Result<(), StreamError>> {
        Box::pin(async move {
            for part in bytes.chunks(PART_BYTES_MAX) {
                let sent = self.sender.send_timeout((self.wrap)(part.to_vec()), DATA_TIMEOUT).await;
                sent.map_err(|_| StreamError::ReceiverStopped)?;
            }
            Ok(())
        })
    }
}

/// Returns the two ends of a one-way stream within this node.
pub(super) fn channel(bytes: &AtomicU64) -> (ChannelWriter<Vec<u8>>, ChannelReader<'_>) {
    let (sender, receiver) = mpsc::channel(QUEUED_PARTS);
    (ChannelWriter { sender, wrap: std::convert::identity }, ChannelReader { receiver, bytes })
}
