//! The leader's loop that mends what people let it mend, and tells others of that.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rand::SeedableRng as _;
use rand_chacha::ChaCha12Rng;
use shoal_core::figures::{Figure, Plot, SAMPLE_EVERY, Subject};
use shoal_core::heal::{AnswerCounts, BEFORE, Comparison, Healer, Message, News, watched};
use shoal_core::model::{NodeId, ServiceId, Timestamp};
use shoal_core::store::State;
use shoal_core::task::BoxFuture;

use crate::autoscaler::{act, settled};
use crate::clock::Clock;
use crate::figures::Figures;
use crate::raft::RaftHandle;

/// For an address to take what it is told.
const TELL_MAX: Duration = Duration::from_secs(5);
/// Tries to tell it, and the pause after the first; the others are twice as long each.
const TRIES: u32 = 4;
const PAUSE: Duration = Duration::from_secs(2);

/// Tells an address something.
pub type Tell = Arc<dyn Fn(Message) -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

/// Mend whatever the newest figures show, while this manager leads. It ends with its task.
pub(crate) async fn run(
    raft: RaftHandle,
    node: NodeId,
    figures: Arc<Figures>,
    clock: Clock,
    tell: Tell,
    seed: u64,
) {
    let (mut healer, mut term) = (Healer::default(), None);
    let mut rng = ChaCha12Rng::seed_from_u64(seed);
    let mut news = News::default();
    let mut telling = tokio::task::JoinSet::new();
    loop {
        tokio::time::sleep_until(settled(&clock)).await;
        while telling.try_join_next().is_some() {}
        let leads = raft.leads();
        if leads != term {
            (healer, term, news) = (Healer::default(), leads, News::begun(clock()));
        }
        if term.is_none() {
            continue;
        }
        let (state, board) = (raft.state(), figures.board(clock()));
        let answers = compare(&state, &figures, clock()).await;
        for action in healer.decide(&state, &board, &answers, clock(), &mut rng) {
            act(&raft, term, &clock, action).await;
        }
        let state = raft.state();
        let trends = board.trends(&state, Some(node));
        let trends = trends.into_iter().map(|trend| (trend.id, trend.to_string())).collect();
        for message in news.take(&state, trends, clock()) {
            telling.spawn(deliver(Arc::clone(&tell), message));
        }
    }
}

/// What clients got before and since the releases that are to be compared, as far as it is on this manager's disk.
async fn compare(state: &State, figures: &Arc<Figures>, now: Timestamp) -> BTreeMap<ServiceId, Comparison> {
    let mut found = BTreeMap::new();
    for (service, _, released_at) in watched(state, now) {
        let subject = Subject::Service(service.id);
        let begin = Timestamp(released_at.0.saturating_sub(BEFORE.as_millis() as u64));
        let comparison = Comparison {
            before: counts(figures, subject, begin, released_at).await,
            since: counts(figures, subject, released_at, now).await,
        };
        found.insert(service.id, comparison);
    }
    found
}

async fn counts(figures: &Arc<Figures>, subject: Subject, from: Timestamp, to: Timestamp) -> AnswerCounts {
    let count = async |figure| {
        // Enough for each sample to have its own.
        let plot = Plot { subject, figure, from, to, points_max: 1_000 };
        let points = figures.read(plot).await.unwrap_or_default();
        points.iter().map(|point| f64::from(point.mean) * SAMPLE_EVERY.as_secs_f64()).sum()
    };
    AnswerCounts { answers: count(Figure::Answers).await, errors: count(Figure::Errors).await }
}

async fn deliver(tell: Tell, message: Message) {
    for nth in 0..TRIES {
        let told = tokio::time::timeout(TELL_MAX, tell(message.clone())).await;
        match told.unwrap_or_else(|_| Err("no answer in time".to_owned())) {
            Ok(()) => return,
            Err(error) => {
                tracing::info!(service = message.service, error, "its address was not told what was done");
            }
        }
        tokio::time::sleep(PAUSE * 2u32.pow(nth)).await;
    }
}
