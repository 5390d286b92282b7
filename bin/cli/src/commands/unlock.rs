//! The `shoal cluster unlock` and `shoal cluster unlock-key` commands.

use std::io::{BufRead as _, IsTerminal as _, Read as _, Write as _};

use serde_json::json;
use shoal_api_types::{Node, Swarm, SystemInfo, UnlockKey};

use crate::client::Client;
use crate::error::{CliError, Outcome};
use crate::objects::{WithJson, get_list};
use crate::output::{self, Format};
use crate::platform::TerminalMode;

/// Maximum number of bytes read for the unlock key.
const LINE_BYTES_MAX: u64 = 1024;

pub(crate) async fn unlock(client: &Client) -> Outcome {
    let info: SystemInfo = client.get_as("/info").await?;
    match info.node_state() {
        "locked" => {}
        "inactive" => return Err(CliError::failed("this node is not part of a cluster")),
        _ => return Err(CliError::failed("this node is not locked")),
    }
    let key =
        read_key().map_err(|error| CliError::failed(format!("failed to read the unlock key: {error}")))?;
    client.post("/swarm/unlock", &json!(UnlockKey { unlock_key: key.trim().to_owned() })).await?;
    output::print("This node is unlocked.");
    Ok(())
}

/// Reads a line from stdin, with echo disabled on a terminal.
fn read_key() -> std::io::Result<String> {
    let stdin = std::io::stdin();
    let hidden = stdin.is_terminal().then(TerminalMode::without_echo).transpose()?;
    if hidden.is_some() {
        // Read the key even if the prompt cannot be written.
        let _ = write!(std::io::stderr(), "Unlock key: ");
    }
    let mut line = String::new();
    let read = stdin.lock().take(LINE_BYTES_MAX).read_line(&mut line);
    if hidden.is_some() {
        print_status!("");
    }
    read.map(|_| line)
}

fn is_unreachable_manager(node: &Node) -> bool {
    node.is_manager() && node.state() != "ready"
}

/// Runs a command, and warns if it was interrupted before it could print the unlock key that it creates.
pub(crate) async fn warn_of_unseen_key(creates_key: bool, command: impl Future<Output = Outcome>) -> Outcome {
    let result = command.await;

    if creates_key && result.as_ref().is_err_and(CliError::is_temporary) {
        print_status!(
            "warning: the cluster may have a new unlock key: run `shoal cluster unlock-key` before a \
             manager restarts, and keep any previous key"
        );
    }
    result
}

pub(crate) async fn unlock_key(client: &Client, rotate: bool, quiet: bool, format: Format) -> Outcome {
    warn_of_unseen_key(rotate, print_key(client, rotate, quiet, format)).await
}

async fn print_key(client: &Client, rotate: bool, quiet: bool, format: Format) -> Outcome {
    if rotate {
        let cluster: WithJson<Swarm> = client.get_as("/swarm").await?;
        if !cluster.spec.has_autolock() {
            return Err(CliError::failed(
                "autolock is off: enable it with `shoal cluster update --autolock`",
            ));
        }
        let version = cluster.version_index();
        let path = format!("/swarm/update?version={version}&rotateManagerUnlockKey=true");
        client.post(&path, cluster.spec_json()).await?;
        for node in
            get_list::<Node>(client, "/nodes").await?.iter().filter(|node| is_unreachable_manager(node))
        {
            let name = node.hostname();
            print_status!(
                "warning: manager {name} is down: it needs the previous unlock key until it has \
                 reconnected"
            );
        }
    }
    let response: UnlockKey = client.get_as("/swarm/unlockkey").await?;
    let key = &response.unlock_key;
    match format {
        Format::Json => output::print(&output::json(&response)),
        Format::Table if key.is_empty() => {
            return Err(CliError::failed("autolock is off: there is no unlock key"));
        }
        Format::Table if quiet => output::print(key),
        Format::Table => explain(key),
    }
    Ok(())
}

/// Prints the unlock key with instructions, after autolock was enabled.
pub(crate) async fn show(client: &Client) -> Outcome {
    let response: UnlockKey = client.get_as("/swarm/unlockkey").await?;
    output::print("");
    explain(&response.unlock_key);
    Ok(())
}

fn explain(key: &str) {
    output::print(&format!(
        "A manager is locked after it restarts. To unlock it, run this command on the manager and \
         enter the key below:\n\n    shoal cluster unlock\n\n    {key}\n\nStore the key safely, and \
         not on a manager's disk. Without it, a locked manager cannot be started."
    ));
}
