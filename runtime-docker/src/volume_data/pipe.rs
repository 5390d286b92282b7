//! Connects blocking file system work to asynchronous streams.

use std::io::{self, Cursor, ErrorKind, Read};
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::FutureExt as _;
use shoal_state::storage::{DataReader, DataWriter, StreamError};
use tokio::sync::mpsc;

/// Size at which buffered bytes are passed to the other thread.
const BATCH_BYTES: usize = 128 << 10;
const QUEUED_BATCHES: usize = 8;

/// The blocking end. Its methods fail once the future of [`run`] has been dropped.
pub(super) struct Pipe {
    input: mpsc::Receiver<Result<Vec<u8>, StreamError>>,
    unread: Cursor<Vec<u8>>,
    output: mpsc::Sender<Vec<u8>>,
    unsent: Vec<u8>,
}

fn broken(why: impl ToString) -> io::Error {
    io::Error::new(ErrorKind::BrokenPipe, why.to_string())
}

impl Pipe {
    /// Queues `bytes`. They are sent either completely or, if the work fails, not at all.
    pub(super) fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.unsent.extend_from_slice(bytes);
        if self.unsent.len() >= BATCH_BYTES { self.flush() } else { self.check() }
    }

    pub(super) fn flush(&mut self) -> io::Result<()> {
        let bytes = std::mem::take(&mut self.unsent);
        if bytes.is_empty() {
            Ok(())
        } else {
            self.output.blocking_send(bytes).map_err(|_| broken("cancelled"))
        }
    }

    /// Waits for the next byte of the input, and leaves it unread.
    pub(super) fn await_input(&mut self) -> io::Result<()> {
        self.read_exact(&mut [0])?;
        self.unread.set_position(self.unread.position() - 1);
        Ok(())
    }

    /// Completes when the work is cancelled.
    pub(super) fn cancelled(&self) -> impl Future<Output = io::Error> + use<> {
        let output = self.output.clone();
        async move {
            output.closed().await;
            broken("cancelled")
        }
    }

    /// Fails if the work has been cancelled.
    pub(super) fn check(&self) -> io::Result<()> {
        if self.output.is_closed() { Err(broken("cancelled")) } else { Ok(()) }
    }
}

impl Read for Pipe {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let count = self.unread.read(buffer)?;
            if count > 0 || buffer.is_empty() {
                return Ok(count);
            }
            let Some(next) = self.input.blocking_recv() else { return self.check().map(|()| 0) };
            self.unread = Cursor::new(next.map_err(broken)?);
        }
    }
}

/// Runs `work` on a blocking thread, with `reader` as its input and `writer` as its output.
pub(super) async fn run<T: Send + 'static>(
    reader: Option<&mut dyn DataReader>,
    mut writer: Option<&mut dyn DataWriter>,
    work: impl FnOnce(&mut Pipe) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let (to_work, input) = mpsc::channel(QUEUED_BATCHES);
    let (output, mut from_work) = mpsc::channel(QUEUED_BATCHES);
    let thread = tokio::task::spawn_blocking(move || {
        let mut pipe = Pipe { input, unread: Cursor::default(), output, unsent: Vec::new() };
        let value = work(&mut pipe)?;
        pipe.flush().map(|()| value)
    });

    let has_written = AtomicBool::new(false);
    let reading = async {
        if let Some(reader) = reader {
            forward(reader, to_work, &has_written).await;
        }
        std::future::pending().await
    };
    let writing = async {
        while let Some(bytes) = from_work.recv().await {
            if let Some(writer) = &mut writer {
                writer.write(bytes).await.map_err(broken)?;
                has_written.store(true, Ordering::Relaxed);
            }
        }
        thread.await.map_err(io::Error::other)?
    };
    tokio::select! {
        biased;
        result = writing => result,
        result = reading => result,
    }
}

/// Passes on everything that has arrived at once, because waking a thread for each packet is slow.
async fn forward(
    reader: &mut dyn DataReader,
    to: mpsc::Sender<Result<Vec<u8>, StreamError>>,
    has_written: &AtomicBool,
) -> Option<()> {
    let mut batch = Vec::new();
    loop {
        let ready = if batch.len() < BATCH_BYTES { reader.read().now_or_never() } else { None };
        if !matches!(ready, Some(Ok(Some(_)))) && !batch.is_empty() {
            to.send(Ok(std::mem::take(&mut batch))).await.ok()?;
        }
        let next = match ready {
            Some(next) => next,
            None => {
                has_written.store(false, Ordering::Relaxed);
                reader.read().await
            }
        };
        match next {
            Ok(bytes) => batch.extend(bytes?),
            // The peer is silent while it receives a listing, which can take hours.
            Err(StreamError::TimedOut) if has_written.swap(false, Ordering::Relaxed) => {}
            Err(error) => return to.send(Err(error)).await.ok(),
        }
    }
}

#[cfg(test)]
mod tests {
    use shoal_model::BoxFuture;

    use super::*;
    use crate::volume_data::record::take;
    use crate::volume_data::tests::{Reader, block_on, stream};

    /// Receives a request, and responds after a number of timeouts.
    struct SlowPeer {
        request: Option<Reader>,
        timeouts: usize,
    }

    impl DataReader for SlowPeer {
        fn read(&mut self) -> BoxFuture<'_, Result<Option<Vec<u8>>, StreamError>> {
            Box::pin(async {
                if let Some(request) = &mut self.request {
                    request.read().await?;
                    self.request = None;
                }
                self.timeouts = match self.timeouts {
                    0 => return Ok(Some(vec![7; BATCH_BYTES])),
                    count => count - 1,
                };
                Err(StreamError::TimedOut)
            })
        }
    }

    #[test]
    fn input_times_out_only_without_output() {
        for (timeouts, expected) in [(1, Some([7])), (2, None)] {
            let (mut writer, request) = stream();
            let mut peer = SlowPeer { request: Some(request), timeouts };
            let response = block_on(run(Some(&mut peer), Some(&mut writer), |pipe| {
                pipe.send(b"listing")?;
                pipe.flush()?;
                take::<1>(pipe)
            }));
            assert_eq!(response.ok(), expected);
        }
    }

    #[test]
    fn awaited_input_stays_unread() {
        let (mut writer, mut reader) = stream();
        block_on(writer.write(vec![1, 2, 3])).unwrap();

        let read = run(Some(&mut reader), None, |pipe| pipe.await_input().and_then(|()| take::<2>(pipe)));
        assert_eq!(block_on(read).unwrap(), [1, 2]);
    }
}
