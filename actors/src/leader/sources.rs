//! Gives the services of Git sources the current addresses and CA of the managers' API.

use std::time::Duration;

use shoal_control::sources::reconnections;
use shoal_net::limits::LogLimit;
use shoal_net::pki::web::pem;
use shoal_raft::RaftHandle;
use shoal_state::store::Command;
use tokio::time::sleep;

use super::term::while_leading;
use crate::clock::Clock;

const INTERVAL: Duration = Duration::from_secs(10);

pub(crate) async fn run(raft: RaftHandle, clock: Clock) {
    while_leading(&raft, |term| run_term(&raft, term, &clock)).await;
}

async fn run_term(raft: &RaftHandle, term: u64, clock: &Clock) {
    let failures = LogLimit::default();
    loop {
        sleep(INTERVAL).await;

        let Some(ca_pem) = raft.state().remote_api().map(|it| pem(&it.ca.cert_der)) else { continue };
        let updates = reconnections(&raft.state(), &ca_pem, clock());

        for update in updates {
            let error = match update {
                Ok(command) => {
                    raft.propose(Command { term: Some(term), ..command }).await.err().map(|it| it.to_string())
                }
                Err(error) => Some(error.to_string()),
            };
            if let Some(error) = error.filter(|_| failures.should_log().is_some()) {
                tracing::warn!(%error, "failed to update the connection of a source; retrying");
            }
        }
    }
}
