//! `shoal source run`: the loop in the service of a Git source.
//!
//! Each poll compares the repository's branches with the results that the cluster has recorded, so
//! the service has no state of its own. Child processes do the work, which keeps an idle source
//! small. The configuration is trusted, and the repository's content is not.

mod checkout;
mod deploy;
mod failure;
mod git;
mod mask;
mod plan;
mod poll;
mod sops;
#[cfg(test)]
mod tests;
mod webhook;

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use shoal_model::Backoff;
use tokio::net::TcpListener;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout_at};

use self::poll::{POLL_INTERVAL, Poller};
use super::config::{self, Config};
use crate::client::Client;
use crate::error::{CliError, Outcome};

/// Limits the polls that webhooks can cause.
const POLL_INTERVAL_MIN: Duration = Duration::from_secs(1);
const RETRY: Backoff = Backoff::new(Duration::from_secs(2), POLL_INTERVAL);

/// Polls until the process is terminated.
pub(super) async fn run(client: &Client) -> Outcome {
    let failed = |error: io::Error| CliError::Failed(format!("failed to start the source: {error}"));
    let config = read_config()?;
    let program = std::env::current_exe().map_err(failed)?;
    let directory = std::env::temp_dir().join("shoal-source");
    let poller = Poller::new(client, &config, program, directory).map_err(failed)?;

    let pushed = Arc::new(Notify::new());
    if let Some(secret) = config.webhook_secret.as_deref() {
        let listener =
            TcpListener::bind((Ipv4Addr::UNSPECIFIED, config::WEBHOOK_PORT)).await.map_err(failed)?;
        tokio::spawn(webhook::serve(listener, Arc::from(secret), Arc::clone(&pushed)));
    }

    print_status!("following {} of {}", config.branch, config.url);
    let mut backoff = RETRY;
    loop {
        let started_at = Instant::now();
        let next_at = if Box::pin(poller.poll()).await {
            backoff.reset();
            started_at + POLL_INTERVAL
        } else {
            Instant::now() + backoff.next_delay()
        };

        // `Notify` remembers a webhook that arrived during the poll.
        sleep_until(started_at + POLL_INTERVAL_MIN).await;
        let _ = timeout_at(next_at, pushed.notified()).await;
    }
}

fn read_config() -> Outcome<Config> {
    let path = config::PATH;
    let json =
        std::fs::read(path).map_err(|error| CliError::Failed(format!("failed to read {path}: {error}")))?;

    // The parser's error could quote a credential.
    serde_json::from_slice(&json)
        .map_err(|_| CliError::Failed(format!("failed to parse {path}: run `shoal source add` again")))
}
