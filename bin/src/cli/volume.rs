//! `shoal volume …`.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::args::{ListArgs, VolumePin, VolumeVerb};
use super::client::{Client, encode};
use super::error::Outcome;
use super::output::{self, Format, items, number, text};

const PATH: &str = "/shoal/v1/volumes";
/// Maximum number of names in a table cell or message.
const NAMES_MAX: usize = 5;

pub(super) async fn run(client: &Client, verb: VolumeVerb) -> Outcome {
    match verb {
        VolumeVerb::Ls { list } => ls(client, list).await,
        VolumeVerb::Inspect { volumes, .. } => {
            let mut found = Vec::new();
            for name in volumes {
                found.push(client.get(&format!("{PATH}/{}", encode(&name))).await?);
            }
            output::print(&output::json(&Value::Array(found)));
            Ok(())
        }
        VolumeVerb::Pin(flags) => pin(client, &flags).await,
        VolumeVerb::Unpin { volumes } => {
            for name in volumes {
                let response = client.post(&format!("{PATH}/{}/unpin", encode(&name)), &Value::Null).await?;
                output::print(&match number(&response, "/PinsRemoved") {
                    Some(0) => format!("Volume {name} was not pinned."),
                    _ => format!("Volume {name} is no longer pinned. No data was deleted."),
                });
            }
            Ok(())
        }
    }
}

async fn ls(client: &Client, list: ListArgs) -> Outcome {
    let volumes = client.get(PATH).await?;
    if list.quiet {
        items(&volumes).iter().for_each(|volume| output::print(text(volume, "/Name")));
    } else if list.format == Format::Json {
        output::print(&output::json(&volumes));
    } else {
        output::print(&table(items(&volumes)));
        let messages: BTreeSet<&str> = items(&volumes).iter().map(|it| text(it, "/Message")).collect();
        messages.iter().filter(|message| !message.is_empty()).for_each(|message| say!("warning: {message}"));
    }
    Ok(())
}

fn table(volumes: &[Value]) -> String {
    let row = |volume: &Value| {
        let nodes = |list: &str| names(items(&volume[list]).iter().map(|item| text(item, "/Node")));
        vec![
            text(volume, "/Name").to_owned(),
            text(volume, "/Scope").to_owned(),
            text(volume, "/Status").to_owned(),
            nodes("Pins"),
            nodes("Copies"),
            names(items(&volume["Services"]).iter().filter_map(Value::as_str)),
        ]
    };
    let rows: Vec<_> = volumes.iter().map(row).collect();
    output::table(&["NAME", "SCOPE", "STATUS", "PINNED TO", "NODES", "SERVICES"], &rows)
}

/// Sorts, deduplicates and shortens a list of names.
fn names<'a>(names: impl Iterator<Item = &'a str>) -> String {
    let names: BTreeSet<&str> = names.collect();
    let listed = names.iter().copied().take(NAMES_MAX).collect::<Vec<_>>().join(", ");
    match names.len().saturating_sub(NAMES_MAX) {
        0 => listed,
        more => format!("{listed} and {more} more"),
    }
}

async fn pin(client: &Client, flags: &VolumePin) -> Outcome {
    let request = json!({ "Node": flags.node, "Service": flags.service, "AllowEmpty": flags.allow_empty });
    let response = client.post(&format!("{PATH}/{}/pin", encode(&flags.volume)), &request).await?;
    output::print(&pin_result(&flags.volume, &response));
    super::service::warn(&response);
    Ok(())
}

fn pin_result(volume: &str, response: &Value) -> String {
    let node = text(response, "/Node");
    let result = format!("Volume {volume} is pinned to node {node}. No data was copied.");
    match items(&response["Restarting"]) {
        [] => result,
        tasks => {
            let tasks = names(tasks.iter().filter_map(Value::as_str));
            format!("{result}\nThese tasks stop and restart on {node}: {tasks}")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_separates_pins_from_copies() {
        let copies: Vec<Value> = (1..=7).rev().map(|at| json!({ "Node": format!("h{at}") })).collect();
        let volume = json!({"Name": "data", "Scope": "local", "Status": "node down", "Copies": copies,
            "Pins": [{"Node": "h2"}, {"Node": "h2"}], "Services": ["backup", "db"]});
        assert_eq!(
            table(&[volume]).lines().nth(1),
            Some("data   local   node down   h2          h1, h2, h3, h4, h5 and 2 more   backup, db")
        );
    }

    #[test]
    fn pin_reports_restarts_and_that_no_data_is_copied() {
        assert_eq!(
            pin_result("data", &json!({"Node": "h2", "Restarting": ["db.1"]})),
            "Volume data is pinned to node h2. No data was copied.\nThese tasks stop and restart on h2: db.1"
        );
        assert!(!pin_result("data", &json!({"Node": "h2", "Restarting": []})).contains("restart"));
    }
}
