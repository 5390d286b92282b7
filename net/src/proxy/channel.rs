//! The Unix stream between the supervisor and the proxy.
//!
//! A frame has a 32-bit length and up to [`BATCH_MAX`] messages, each with a flag for a descriptor
//! and its own length. The descriptors travel with the frame's first byte. If the kernel discards
//! some, the last messages of that frame lack theirs, and no message gets another's.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use shoal_agent::mesh::OpenConnections;
use shoal_agent::traffic::{PathCounts, PathLabel};
use shoal_model::version::ShoalVersion;
use shoal_model::{ServiceId, TaskId};
use shoal_wire::codec::{self, CodecError};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, Interest};
use tokio::net::UnixStream;
use tokio::net::unix::{ReadHalf, WriteHalf};
use tokio::sync::{oneshot, watch};

use crate::host::descriptors::{FDS_MAX, receive_with_fds, send_with_fds};
use crate::mesh::Report;
use crate::mesh::messages::{Event, Refusal, Reply, Request};

/// Maximum number of messages in a frame.
const BATCH_MAX: usize = FDS_MAX;
/// Size at which a frame takes no further message.
const BATCH_BYTES: usize = 64 << 10;
/// Number of unsent messages at which senders wait.
const QUEUE_MAX: usize = 128;
const LENGTH_BYTES: usize = 4;

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum ToChild {
    Event(Event),
    Question(u64, Question),
    Reply(u64, Result<Reply, Refusal>),
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum FromChild {
    Request(u64, Request),
    Status(u64, Status),
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) enum Question {
    Report,
    Drain(TaskId),
    TunneledRequests,
    /// Answered once every traffic thread has responded.
    IsIdle,
    /// Resets all connections.
    Reset,
    Paths(ServiceId),
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Status {
    Report(Box<Report>),
    Open(OpenConnections),
    IsIdle(bool),
    Paths(Vec<(PathLabel, PathCounts)>),
}

/// A message with its descriptor.
pub(super) type Parcel<T> = (T, Option<OwnedFd>);

/// One side's unsent messages of type `M`, and its calls that wait for a result of type `R`.
pub(super) struct Outbox<M, R> {
    queue: watch::Sender<VecDeque<Parcel<M>>>,
    /// Makes senders wait for room in order.
    turn: tokio::sync::Mutex<()>,
    next_call: AtomicU64,
    calls: Mutex<BTreeMap<u64, oneshot::Sender<R>>>,
}

/// Forgets a call when its caller gives up.
struct CallGuard<'a, M, R>(&'a Outbox<M, R>, u64);

impl<M, R> Drop for CallGuard<'_, M, R> {
    fn drop(&mut self) {
        self.0.calls.lock().remove(&self.1);
    }
}

impl<M: Serialize, R> Outbox<M, R> {
    pub(super) fn new() -> Self {
        let (queue, turn, next_call, calls) = Default::default();
        Self { queue, turn, next_call, calls }
    }

    /// Queues a message. If clients or the other side cause it, wait for [`Self::room`] first.
    pub(super) fn send(&self, message: M, socket: Option<OwnedFd>) {
        self.queue.send_modify(|queue| queue.push_back((message, socket)));
    }

    pub(super) async fn room(&self) {
        let _turn = self.turn.lock().await;
        let _ = self.queue.subscribe().wait_for(|queue| queue.len() < QUEUE_MAX).await;
    }

    /// Sends a numbered message, and waits until it is [resolved](Self::resolve) or
    /// [abandoned](Self::abandon_calls).
    pub(super) async fn call(&self, message: impl FnOnce(u64) -> M) -> Option<R> {
        self.room().await;

        let (sender, result) = oneshot::channel();
        let number = self.next_call.fetch_add(1, Ordering::Relaxed);
        self.calls.lock().insert(number, sender);
        let _guard = CallGuard(self, number);

        self.send(message(number), None);
        result.await.ok()
    }

    pub(super) fn resolve(&self, number: u64, result: R) {
        let caller = self.calls.lock().remove(&number);
        if let Some(caller) = caller {
            let _ = caller.send(result);
        }
    }

    pub(super) fn abandon_calls(&self) {
        self.calls.lock().clear();
    }

    /// Writes the messages until that fails.
    pub(super) async fn write_to(&self, mut to: WriteHalf<'_>) -> io::Result<()> {
        loop {
            let _ = self.queue.subscribe().wait_for(|queue| !queue.is_empty()).await;
            let mut batch = VecDeque::new();
            self.queue.send_modify(|queue| batch.extend(queue.drain(..queue.len().min(BATCH_MAX))));

            while !batch.is_empty() {
                let (frame, sockets) = encode_frame(&mut batch)?;
                let stream: &UnixStream = to.as_ref();
                let sent =
                    stream.async_io(Interest::WRITABLE, || send_with_fds(stream, &frame, &sockets)).await?;
                drop(sockets);
                to.write_all(&frame[sent..]).await?;
            }
        }
    }
}

fn encode_length(length: usize) -> io::Result<[u8; LENGTH_BYTES]> {
    u32::try_from(length).map(u32::to_be_bytes).map_err(io::Error::other)
}

/// Moves the first messages of `batch` into a frame.
fn encode_frame<M: Serialize>(batch: &mut VecDeque<Parcel<M>>) -> io::Result<(Vec<u8>, Vec<OwnedFd>)> {
    let (mut frame, mut sockets) = (vec![0; LENGTH_BYTES], Vec::new());
    while frame.len() < BATCH_BYTES
        && let Some((message, socket)) = batch.pop_front()
    {
        let bytes = codec::encode_record(&message, ShoalVersion::CURRENT).map_err(io::Error::other)?;
        frame.push(u8::from(socket.is_some()));
        frame.extend(encode_length(bytes.len())?);
        frame.extend(bytes);
        sockets.extend(socket);
    }

    let length = encode_length(frame.len() - LENGTH_BYTES)?;
    frame[..LENGTH_BYTES].copy_from_slice(&length);
    Ok((frame, sockets))
}

/// Reads a frame of the supervisor.
pub(super) async fn receive<T: DeserializeOwned>(from: &mut ReadHalf<'_>) -> io::Result<Vec<Parcel<T>>> {
    let mut length = [0; LENGTH_BYTES];
    let stream: &UnixStream = from.as_ref();
    let (count, sockets) =
        stream.async_io(Interest::READABLE, || receive_with_fds(stream, &mut length)).await?;
    from.read_exact(&mut length[count..]).await?;

    let mut body = vec![0; u32::from_be_bytes(length) as usize];
    from.read_exact(&mut body).await?;
    decode_frame(&body, sockets, codec::decode_record::<T>)
}

/// Reads a frame of the proxy. Its size is limited, also after decoding, and the kernel discards
/// its descriptors.
pub(super) async fn receive_untrusted<T: DeserializeOwned>(
    from: &mut ReadHalf<'_>,
) -> io::Result<Vec<Parcel<T>>> {
    let length = from.read_u32().await? as usize;
    if length > codec::MESSAGE_BYTES_MAX {
        return Err(ErrorKind::InvalidData.into());
    }

    let mut body = vec![0; length];
    from.read_exact(&mut body).await?;
    decode_frame(&body, Vec::new(), codec::decode::<T>)
}

fn decode_frame<T>(
    frame: &[u8],
    sockets: Vec<OwnedFd>,
    decode: fn(&[u8], ShoalVersion) -> Result<T, CodecError>,
) -> io::Result<Vec<Parcel<T>>> {
    let mut body = frame;
    let (mut messages, mut sockets) = (Vec::new(), sockets.into_iter());
    while let Some((has_socket, rest)) = body.split_first() {
        // Only the last message can be large, so a frame does not multiply the decoder's limit.
        if messages.len() == BATCH_MAX || frame.len() - body.len() >= BATCH_BYTES {
            return Err(ErrorKind::InvalidData.into());
        }

        let (length, rest) = rest.split_first_chunk::<LENGTH_BYTES>().ok_or(ErrorKind::InvalidData)?;
        let parts = rest.split_at_checked(u32::from_be_bytes(*length) as usize);
        let (bytes, rest) = parts.ok_or(ErrorKind::InvalidData)?;

        let message = decode(bytes, ShoalVersion::CURRENT).map_err(|_| ErrorKind::InvalidData)?;
        messages.push((message, if *has_socket == 0 { None } else { sockets.next() }));
        body = rest;
    }
    Ok(messages)
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn each_socket_arrives_with_its_own_message() {
        const COUNT: usize = 3 * BATCH_MAX;
        let port = |socket: &UdpSocket| socket.local_addr().unwrap().port();
        let outbox = Outbox::<(Option<u16>, String), ()>::new();
        for number in 0..COUNT {
            let socket = (number % 3 > 0).then(|| UdpSocket::bind("127.0.0.1:0").unwrap());
            // This frame exceeds the stream's buffer.
            let padding = "x".repeat(if number == 70 { 1 << 20 } else { 0 });
            outbox.send((socket.as_ref().map(port), padding), socket.map(OwnedFd::from));
        }
        assert!(outbox.room().now_or_never().is_none());

        let (mut ours, mut theirs) = UnixStream::pair().unwrap();
        let (mut reader, mut received) = (theirs.split().0, Vec::new());
        let read = async {
            while received.len() < COUNT {
                received.extend(receive::<(Option<u16>, String)>(&mut reader).await.unwrap());
            }
        };
        tokio::select! {
            biased;
            result = outbox.write_to(ours.split().1) => panic!("{result:?}"),
            () = read => {}
        }

        for ((expected, _), socket) in received {
            assert_eq!(socket.map(UdpSocket::from).as_ref().map(port), expected);
        }
    }

    #[tokio::test]
    async fn malformed_frames_of_the_proxy_are_rejected() {
        let status = |_| (FromChild::Status(0, Status::IsIdle(true)), None);
        let too_many = encode_frame(&mut VecDeque::from_iter((0..=BATCH_MAX).map(status))).unwrap().0;
        let too_long = vec![0x7f, 0, 0, 0];
        let truncated = vec![0, 0, 0, 5, 0, 0, 0, 0, 9];
        let unknown = vec![0, 0, 0, 6, 0, 0, 0, 0, 1, 99];

        for frame in [too_many, too_long, truncated, unknown] {
            let (mut ours, mut theirs) = UnixStream::pair().unwrap();
            theirs.write_all(&frame).await.unwrap();
            drop(theirs);
            let error = receive_untrusted::<FromChild>(&mut ours.split().0).await.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidData, "{frame:?}");
        }
    }

    #[tokio::test]
    async fn frames_of_the_proxy_that_expand_in_memory_are_rejected() {
        for (numbers, copies) in [(codec::MESSAGE_BYTES_MAX / size_of::<u128>(), 1), (BATCH_BYTES, 2)] {
            let single = encode_frame(&mut VecDeque::from([(vec![0u128; numbers], None)])).unwrap().0;
            let body = single[LENGTH_BYTES..].repeat(copies);
            let frame = [&encode_length(body.len()).unwrap()[..], &body[..]].concat();

            let (mut ours, mut theirs) = UnixStream::pair().unwrap();
            tokio::spawn(async move { theirs.write_all(&frame).await });
            let error = receive_untrusted::<Vec<u128>>(&mut ours.split().0).await.err();
            assert_eq!(error.map(|error| error.kind()), Some(ErrorKind::InvalidData), "{copies}");
        }
    }

    #[tokio::test]
    async fn cancelled_call_leaves_no_entry() {
        let outbox = Outbox::<u64, ()>::new();
        assert!(outbox.call(|number| number).now_or_never().is_none());
        assert_eq!((outbox.queue.borrow().len(), outbox.calls.lock().len()), (1, 0));
    }
}
