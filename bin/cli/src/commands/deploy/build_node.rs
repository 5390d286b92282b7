//! Keeps a build from filling the disk of its node.

use std::time::Duration;

use shoal_api_types::v1::BuildQuery;
use shoal_api_types::v1::operations::CheckBuild;
use tokio::time::sleep;

use crate::client::Client;
use crate::error::{CliError, ClientError, Outcome};

/// The status with which a manager reports that the disk is nearly full.
const DISK_FULL: u16 = 409;
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Returns the notice for a user who names `node` as a build node.
pub(crate) fn pruning_notice(node: &str) -> String {
    format!(
        "Build node {node} prunes its engine's unused build cache to save disk space, including the cache \
         of builds that Shoal has not started."
    )
}

/// Has the node free space, and fails if it still has too little for a build.
pub(super) async fn prepare(client: &Client, node: &str) -> Outcome {
    match check(client, node, false).await {
        Err(error) if is_disk_full(&error) => {
            Err(CliError::Failed(format!("failed to start the build: {error}\nNothing was changed.")))
        }
        // The node or the manager may run a version without this check.
        Err(error) => {
            print_status!("warning: building without a check of the disk: {error}");
            Ok(())
        }
        Ok(()) => Ok(()),
    }
}

/// Returns only when the running build has to stop.
pub(super) async fn await_full_disk(client: &Client, node: &str) -> CliError {
    loop {
        sleep(CHECK_INTERVAL).await;

        if let Err(error) = check(client, node, true).await
            && is_disk_full(&error)
        {
            return CliError::Failed(format!("stopped the build: {error}\nNothing was changed."));
        }
    }
}

async fn check(client: &Client, node: &str, is_running: bool) -> Outcome {
    let request = BuildQuery { node: Some(node.to_owned()), is_running: Some(is_running) };
    client.call(CheckBuild { request }).await.map(drop)
}

fn is_disk_full(error: &CliError) -> bool {
    matches!(error, CliError::Client(ClientError::Rejected { status: DISK_FULL, .. }))
}
