//! Failures of the simulated engine's daemon. Containers keep running while the daemon is down.

use shoal_agent::task::ControllerError;

use super::containers::Engine;

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Daemon {
    is_dead: bool,
    is_hung: bool,
}

fn unavailable() -> ControllerError {
    ControllerError::Unavailable("simulated engine is not running".into())
}

impl Engine {
    /// Kills or restarts the daemon. Requests fail while it is dead.
    pub fn set_dead(&self, away: bool) {
        self.daemon.send_modify(|daemon| daemon.is_dead = away);
    }

    /// Freezes or resumes the daemon. Requests block while the daemon is frozen, and complete when
    /// it resumes.
    pub fn set_hung(&self, hung: bool) {
        self.daemon.send_modify(|daemon| daemon.is_hung = hung);
    }

    #[must_use]
    pub fn is_unavailable(&self) -> bool {
        self.daemon.borrow().is_dead
    }

    pub(crate) fn ensure_responsive(&self) -> Result<(), ControllerError> {
        if self.is_unavailable() { Err(unavailable()) } else { Ok(()) }
    }

    /// Waits while the daemon is hung, and fails if it is dead.
    pub(super) async fn respond(&self) -> Result<(), ControllerError> {
        self.until(|daemon| daemon.is_dead || !daemon.is_hung).await;
        self.ensure_responsive()
    }

    /// Runs a long request, which fails if the daemon dies.
    pub(super) async fn long_poll<T>(
        &self,
        request: impl Future<Output = Result<T, ControllerError>>,
    ) -> Result<T, ControllerError> {
        let result = tokio::select! {
            biased;
            () = self.until(|daemon| daemon.is_dead) => return Err(unavailable()),
            result = request => result,
        };
        self.respond().await?;
        result
    }

    async fn until(&self, holds: impl FnMut(&Daemon) -> bool) {
        // The wait cannot fail, because `self` holds the sender and thus keeps the channel open.
        let _ = self.daemon.subscribe().wait_for(holds).await;
    }
}
