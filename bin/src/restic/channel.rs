//! Connects restic's input or output to the code that produces or converts it.

use shoal_model::BoxFuture;
use shoal_state::storage::{DataReader, DataWriter, StreamError};
use tokio::sync::mpsc;

const QUEUED_PARTS: usize = 4;

pub(super) struct Writer(Option<mpsc::Sender<Vec<u8>>>);
pub(super) struct Reader(mpsc::Receiver<Vec<u8>>);

pub(super) fn channel() -> (Writer, Reader) {
    let (sender, receiver) = mpsc::channel(QUEUED_PARTS);
    (Writer(Some(sender)), Reader(receiver))
}

impl Writer {
    /// Ends the stream, which must be complete.
    pub(super) fn close(&mut self) {
        self.0 = None;
    }
}

impl DataWriter for Writer {
    fn write(&mut self, bytes: Vec<u8>) -> BoxFuture<'_, Result<(), StreamError>> {
        Box::pin(async {
            let sender = self.0.as_ref().ok_or(StreamError::ReceiverStopped)?;
            sender.send(bytes).await.map_err(|_| StreamError::ReceiverStopped)
        })
    }
}

impl DataReader for Reader {
    fn read(&mut self) -> BoxFuture<'_, Result<Option<Vec<u8>>, StreamError>> {
        Box::pin(async { Ok(self.0.recv().await) })
    }
}

/// Returns the result of `reading`. If `writing` fails first, the reader is cancelled and never
/// sees an end.
pub(super) async fn connect<T, E>(
    writing: impl Future<Output = Result<(), E>>,
    reading: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    tokio::select! {
        biased;
        Err(error) = Box::pin(writing) => Err(error),
        result = Box::pin(reading) => result,
    }
}
