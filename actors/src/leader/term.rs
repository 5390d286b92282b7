//! Runs a future for as long as this manager is the leader.

use shoal_raft::{Leadership, RaftHandle};
use tokio::sync::watch;

/// Calls `run` with the term whenever this manager becomes the leader, and drops the future when it
/// no longer leads. A future that has finished is not repeated until then.
///
/// A leader that loses and regains its quorum keeps its term, so `run` can be called twice with the
/// same term. Proposals of the dropped future may still commit.
///
/// The end of a term is noticed with a delay. Before an external effect that the next leader would
/// repeat, call [`RaftHandle::confirm_leadership`].
pub(super) async fn while_leading<F: Future<Output = ()>>(raft: &RaftHandle, run: impl FnMut(u64) -> F) {
    follow(raft.leadership(), run).await;
}

async fn follow<F: Future<Output = ()>>(
    mut leadership: watch::Receiver<Leadership>,
    mut run: impl FnMut(u64) -> F,
) {
    loop {
        let Ok(term) = leadership.wait_for(|now| now.is_me).await.map(|now| now.term) else { return };
        let work = async {
            // Boxed, so that a follower does not reserve the memory of the leader's loops.
            Box::pin(run(term)).await;
            std::future::pending().await
        };
        let ended = async { leadership.wait_for(|now| !now.is_me || now.term != term).await.is_ok() };
        let is_open = tokio::select! {
            biased;
            is_open = ended => is_open,
            never = work => never,
        };
        if !is_open {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;

    use super::*;

    #[tokio::test]
    async fn future_runs_once_per_period_of_leadership_and_is_dropped_at_its_end() {
        let (leadership, receiver) = watch::channel(Leadership::default());
        let (started, alive) = (Arc::new(Mutex::new(Vec::new())), Arc::new(()));
        let (log, token) = (Arc::clone(&started), Arc::downgrade(&alive));
        let runner = tokio::spawn(follow(receiver, move |term| {
            log.lock().push(term);
            let token = token.upgrade();
            async move {
                let _token = token;
                if term < 3 {
                    std::future::pending::<()>().await;
                }
            }
        }));
        for (term, is_me, expected, running) in [
            (1, false, &[][..], 0),
            (1, true, &[1], 1),
            (1, true, &[1], 1),
            // The quorum is lost and regained within the term.
            (1, false, &[1], 0),
            (1, true, &[1, 1], 1),
            (2, true, &[1, 1, 2], 1),
            // The future of this term finishes at once.
            (3, true, &[1, 1, 2, 3], 0),
            (3, true, &[1, 1, 2, 3], 0),
        ] {
            leadership.send_replace(Leadership { term, leader: None, is_me });
            tokio::task::yield_now().await;
            assert_eq!((&started.lock()[..], Arc::strong_count(&alive) - 1), (expected, running));
        }
        drop(leadership);
        runner.await.unwrap();
    }
}
