//! The actor that starts and stops Raft on a node. It is idle on a worker.

use actix::{Actor, ActorFutureExt, AtomicResponse, Context, Handler, Message, WrapFuture};

use super::config::RaftConfig;
use super::error::StartError;
use super::handle::RaftHandle;

/// Owns a node's Raft instance, if it has one. Requests go directly to the [`RaftHandle`] instead
/// of through the mailbox, so that a proposal never waits behind a start or stop.
#[derive(Default)]
pub struct RaftActor {
    active: Option<RaftHandle>,
}

impl Actor for RaftActor {
    type Context = Context<Self>;
}

/// Starts Raft. Returns the existing handle if it is already running.
#[derive(Message)]
#[rtype(result = "Result<RaftHandle, StartError>")]
pub struct Start(pub RaftConfig);

/// Stops Raft and leaves its files on disk.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Stop;

impl Handler<Start> for RaftActor {
    type Result = AtomicResponse<Self, Result<RaftHandle, StartError>>;

    fn handle(&mut self, Start(config): Start, _: &mut Context<Self>) -> Self::Result {
        let running = self.active.clone();
        let start = async move {
            match running {
                Some(handle) => Ok(handle),
                None => RaftHandle::start(config).await,
            }
        };
        AtomicResponse::new(Box::pin(start.into_actor(self).map(|started, actor, _| {
            if let Ok(handle) = &started {
                actor.active = Some(handle.clone());
            }
            started
        })))
    }
}

impl Handler<Stop> for RaftActor {
    type Result = AtomicResponse<Self, ()>;

    fn handle(&mut self, _: Stop, _: &mut Context<Self>) -> Self::Result {
        let running = self.active.take();
        let stop = async move {
            if let Some(handle) = running {
                handle.shutdown().await;
            }
        };
        AtomicResponse::new(Box::pin(stop.into_actor(self)))
    }
}
