//! The proxy process, which serves the clients that its supervisor passes to it.

use std::io;
use std::os::fd::AsFd as _;
use std::sync::Arc;

use shoal_agent::mesh::OpenConnections;
use shoal_model::BoxFuture;
use tokio::net::UnixStream;
use tokio::net::unix::ReadHalf;

use super::channel::{self, FromChild, Outbox, Question, Status, ToChild};
use super::messages;
use crate::mesh::messages::{EventSink as _, Outcome, Refusal, Request, RequestSink, Setup};
use crate::mesh::{self, Traffic};
use crate::sandbox;

type Supervisor = Outbox<FromChild, Outcome>;

impl RequestSink for Supervisor {
    fn request(&self, request: Request) -> BoxFuture<'_, Outcome> {
        Box::pin(async move {
            let outcome = self.call(|number| FromChild::Request(number, request)).await;
            outcome.unwrap_or_else(|| Err(Refusal::Failed("the supervisor does not respond".into())))
        })
    }
}

/// Runs a proxy until its supervisor closes the channel, which is the standard input.
///
/// # Errors
/// Fails if the sandbox or the threads cannot be set up.
pub fn run_sandboxed() -> io::Result<()> {
    let mut stream = std::os::unix::net::UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let setup: Setup = messages::receive_blocking(&mut stream)?;
    stream.set_nonblocking(true)?;

    // Reads the system's roots. The requests that need them report a failure.
    let _ = mesh::public_client();
    sandbox::enter()?;

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let result = runtime.block_on(async { serve(setup, UnixStream::from_std(stream)?).await });
    result.or_else(|error| if error.kind() == io::ErrorKind::UnexpectedEof { Ok(()) } else { Err(error) })
}

async fn serve(setup: Setup, mut stream: UnixStream) -> io::Result<()> {
    let supervisor = Arc::new(Supervisor::new());
    let traffic = Arc::new(Traffic::start(setup, Arc::clone(&supervisor) as _)?);

    let (reader, writer) = stream.split();
    tokio::select! {
        biased;
        result = supervisor.write_to(writer) => result,
        result = follow(reader, &supervisor, &traffic) => result,
    }
}

/// Never waits for the writer, because the supervisor reads only while its own messages are read.
async fn follow(
    mut reader: ReadHalf<'_>,
    supervisor: &Arc<Supervisor>,
    traffic: &Arc<Traffic>,
) -> io::Result<()> {
    loop {
        for (message, socket) in channel::receive::<ToChild>(&mut reader).await? {
            match message {
                ToChild::Event(event) => traffic.notify(event, socket),
                ToChild::Reply(number, reply) => supervisor.resolve(number, reply.map(|it| (it, socket))),
                ToChild::Question(number, question) => {
                    let (supervisor, traffic) = (Arc::clone(supervisor), Arc::clone(traffic));
                    tokio::spawn(async move {
                        let status = status(&traffic, question).await;
                        supervisor.send(FromChild::Status(number, status), None);
                    });
                }
            }
        }
    }
}

async fn status(traffic: &Traffic, question: Question) -> Status {
    match question {
        Question::Report => Status::Report(Box::new(traffic.report())),
        Question::Paths(service) => Status::Paths(traffic.paths(service)),
        Question::Drain(task) => Status::Open(traffic.drain(task)),
        Question::TunneledRequests => {
            let requests = traffic.tunneled_requests().try_into().unwrap_or(u32::MAX);
            Status::Open(OpenConnections { requests, all: requests })
        }
        Question::IsIdle => {
            traffic.catch_up().await;
            Status::IsIdle(traffic.is_idle())
        }
        Question::Reset => {
            traffic.reset_all().await;
            Status::IsIdle(traffic.is_idle())
        }
    }
}
