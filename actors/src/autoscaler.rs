//! The leader's loop that scales services by their load.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Fuse, FutureExt as _, join_all};
use shoal_core::autoscale::{Autoscaler, Waking, urls};
use shoal_core::figures::SAMPLE_EVERY;
use shoal_core::model::{ServiceId, Timestamp};
use shoal_core::plan::{Action, Step};
use shoal_core::store::{Command, State};
use shoal_core::task::BoxFuture;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use crate::clock::Clock;
use crate::figures::{Figures, until_next};
use crate::raft::RaftHandle;

/// After the middle of each step, in which figures are taken: for all nodes to have told theirs.
const SETTLE: Duration = Duration::from_millis(300);
/// For an address to answer its number. Whoever takes longer has none.
const ASK_MAX: Duration = Duration::from_secs(2);

/// Services that may wait at once to be woken: each node asks once a second for each.
const WAITING_MAX: usize = 1_024;

/// Asks an address for a number. None if it answers none.
pub type AskNumber = Arc<dyn Fn(String) -> BoxFuture<'static, Option<f64>> + Send + Sync>;

/// Numbers that others have to be asked for, every 15 s.
struct Outside {
    ask: AskNumber,
    asked: Timestamp,
    /// Awaited beside the clients that wake services: an address that hangs holds up none of them.
    answers: Fuse<BoxFuture<'static, BTreeMap<ServiceId, f64>>>,
    numbers: BTreeMap<ServiceId, f64>,
}

impl Outside {
    fn new(ask: AskNumber) -> Self {
        Self { ask, asked: Timestamp(0), answers: Fuse::terminated(), numbers: BTreeMap::new() }
    }

    /// Begin to ask, if it is time.
    fn look(&mut self, state: &State, now: Timestamp) {
        if self.asked.waits(SAMPLE_EVERY, now).is_some() {
            return;
        }
        self.asked = now;
        self.answers = numbers(&self.ask, urls(state)).fuse();
    }
}

/// Ask all of these addresses at once. Those that answer no number in time are left out.
pub(crate) fn numbers(
    ask: &AskNumber,
    urls: impl Iterator<Item = (ServiceId, String)>,
) -> BoxFuture<'static, BTreeMap<ServiceId, f64>> {
    let answers = join_all(urls.map(|(service, url)| {
        let answer = tokio::time::timeout(ASK_MAX, ask(url));
        async move { Some((service, answer.await.ok().flatten()?)) }
    }));
    answers.map(|answers| answers.into_iter().flatten().collect()).boxed()
}

/// A client waits for the first task of this service.
pub(crate) struct Waiting {
    service: ServiceId,
    answer: oneshot::Sender<Option<Duration>>,
}

/// Tells the loop of clients that wait.
#[derive(Clone)]
pub(crate) struct Waker(mpsc::Sender<Waiting>);

impl Waker {
    pub(crate) fn new() -> (Self, mpsc::Receiver<Waiting>) {
        let (tx, rx) = mpsc::channel(WAITING_MAX);
        (Self(tx), rx)
    }

    /// How long a client of this service may wait; none if no task will come.
    ///
    /// # Errors
    /// If this manager does not lead, or has too much to do.
    pub(crate) async fn wake(&self, service: ServiceId) -> Result<Option<Duration>, &'static str> {
        let (answer, answered) = oneshot::channel();
        self.0.try_send(Waiting { service, answer }).map_err(|_| "too many services are to be woken")?;
        answered.await.map_err(|_| "this manager does not lead")
    }
}

/// Judge services whenever there are new figures, and wake those that clients wait for, while this manager leads. It ends with its task.
pub(crate) async fn run(
    raft: RaftHandle,
    figures: Arc<Figures>,
    clock: Clock,
    ask: AskNumber,
    mut waiting: mpsc::Receiver<Waiting>,
) {
    let (mut autoscaler, mut term) = (Autoscaler::default(), None);
    let mut outside = Outside::new(Arc::clone(&ask));
    let mut look_at = settled(&clock);
    loop {
        let client = tokio::select! {
            biased;
            numbers = &mut outside.answers => {
                outside.numbers = numbers;
                continue;
            }
            () = tokio::time::sleep_until(look_at) => None,
            Some(client) = waiting.recv() => Some(client),
        };
        let leads = raft.leads();
        if leads != term {
            // What another leader saw is not known.
            (autoscaler, outside, term) = (Autoscaler::default(), Outside::new(Arc::clone(&ask)), leads);
        }
        if let Some(Waiting { service, answer }) = client {
            // Whose question is dropped asks again, the next leader.
            if term.is_none() {
                continue;
            }
            let hold = match autoscaler.wake(&raft.state(), service, clock()) {
                Waking::Refused => None,
                Waking::Held(hold) => Some(hold),
                Waking::Woken(hold, action) => {
                    act(&raft, term, &clock, *action).await;
                    Some(hold)
                }
            };
            let _ = answer.send(hold);
            continue;
        }
        look_at = settled(&clock);
        if term.is_none() {
            continue;
        }
        outside.look(&raft.state(), clock());
        for action in autoscaler.decide(&raft.state(), &figures.board(clock()), &outside.numbers, clock()) {
            act(&raft, term, &clock, action).await;
        }
    }
}

/// When all nodes have told their next figures.
pub(crate) fn settled(clock: &Clock) -> Instant {
    Instant::now() + until_next(clock()) + SETTLE
}

/// Do what was decided by figures, under this term.
pub(crate) async fn act(raft: &RaftHandle, term: Option<u64>, clock: &Clock, action: Action) {
    tracing::info!("{}", action.told);
    let Step { expects, writes } = action.step;
    if let Err(error) = raft.propose(Command { term, at: clock(), expects, writes }).await {
        tracing::info!(%error, "not done: it is judged anew by the next figures");
    }
}
