//! The `shoal volume` commands.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use serde_json::Value;
use shoal_api_types::SystemInfo;
use shoal_api_types::v1::operations::{InspectVolume, ListVolumes, PinVolume, UnpinVolume};
use shoal_api_types::v1::{MoveRequest, PinRequest, PinResponse, Volume};
use shoal_model::units::format_size;
use tokio::time::{Instant, sleep};

use super::{volume_archive, volume_drill, volume_files, volume_move, volume_protection, volume_removal};
use crate::args::{ListArgs, VolumeCommand, VolumePin};
use crate::client::{Client, encode};
use crate::error::{CliError, Outcome};
use crate::output::{self, Format};
use crate::progress::work_text;

/// Maximum number of names in a table cell or message.
const NAMES_MAX: usize = 5;
/// How long `import` waits until the managers know of the new volume, and how often it checks.
const REPORT_TIMEOUT: Duration = Duration::from_secs(40);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) async fn run(client: &Client, subcommand: VolumeCommand) -> Outcome {
    match subcommand {
        VolumeCommand::Ls { list } => ls(client, list).await,
        VolumeCommand::Inspect { volumes, .. } => {
            let mut found = Vec::new();
            for name in volumes {
                found.push(client.call_json(InspectVolume { name }).await?);
            }
            output::print(&output::json(&Value::Array(found)));
            Ok(())
        }
        VolumeCommand::Pin(flags) => pin(client, &flags).await,
        VolumeCommand::Rm { volumes, node, yes } => volume_removal::run(client, volumes, node, yes).await,
        VolumeCommand::Move { name, node, from, converge } => {
            volume_move::run(client, &MoveRequest { name: Some(name), from, node: Some(node) }, &converge)
                .await
        }
        #[cfg(target_os = "linux")]
        VolumeCommand::Store(flags) => super::volume_store::run(&flags),
        #[cfg(not(target_os = "linux"))]
        VolumeCommand::Store(_) => Err(CliError::Usage("this command needs Linux".into())),
        VolumeCommand::Moves { list } => volume_move::ls(client, list).await,
        VolumeCommand::Cancel { name, force } => volume_move::cancel(client, &name, force).await,
        VolumeCommand::Replicas { volume, list } => {
            volume_protection::replicas(client, volume.as_deref(), list).await
        }
        VolumeCommand::Promote(flags) => volume_protection::promote(client, flags).await,
        VolumeCommand::Backup { volume, converge } => {
            volume_protection::back_up(client, &volume, &converge).await
        }
        VolumeCommand::Drill(flags) => volume_drill::run(client, flags).await,
        VolumeCommand::Backups { volume, list } => {
            volume_protection::backups(client, volume.as_deref(), list).await
        }
        VolumeCommand::Files(flags) => volume_files::ls(client, flags).await,
        VolumeCommand::Restore(mut flags) => match flags.path.take() {
            Some(path) => volume_files::restore(client, &path, flags).await,
            None => volume_protection::restore(client, flags).await,
        },
        VolumeCommand::Export { volume, output, live, node } => {
            volume_archive::export(client, &volume, node.as_deref(), output.as_deref(), live).await
        }
        VolumeCommand::Import { volume, input, force } => {
            import(client, volume, input.as_deref(), force).await
        }
        VolumeCommand::Unpin { volumes } => {
            for name in volumes {
                let response = client.call(UnpinVolume { name: name.clone() }).await?;
                output::print(&match response.pins_removed {
                    0 => format!("Volume {name} was not pinned."),
                    _ => format!("Volume {name} is no longer pinned. No data was deleted."),
                });
            }
            Ok(())
        }
    }
}

async fn ls(client: &Client, list: ListArgs) -> Outcome {
    if list.format == Format::Json && !list.quiet {
        output::print(&output::json(&client.call_json(ListVolumes {}).await?));
        return Ok(());
    }
    let volumes = client.call(ListVolumes {}).await?;
    if list.quiet {
        volumes.iter().for_each(|volume| output::print(&volume.name));
    } else {
        output::print(&table(&volumes));
        let messages: BTreeSet<&String> =
            volumes.iter().flat_map(|it| it.alerts.iter().chain([&it.message])).collect();
        messages
            .iter()
            .filter(|message| !message.is_empty())
            .for_each(|message| print_status!("warning: {message}"));
    }
    Ok(())
}

fn status_text(volume: &Volume) -> String {
    match (&volume.restore, &volume.set_aside_from) {
        (Some(_), _) => "restoring".to_owned(),
        (None, Some(_)) => "set aside".to_owned(),
        (None, None) => volume.status.clone(),
    }
}

fn backup_text(volume: &Volume) -> String {
    let prefix = if volume.is_backup_empty { "empty, " } else { "" };
    volume.backups.as_ref().map(|status| format!("{prefix}{}", work_text(status))).unwrap_or_default()
}

fn table(volumes: &[Volume]) -> String {
    let row = |volume: &Volume| {
        vec![
            volume.name.clone(),
            volume.scope.clone(),
            status_text(volume),
            names(volume.pins.iter().map(|pin| &pin.node)),
            names(volume.copies.iter().map(|copy| &copy.node)),
            names(volume.services.iter()),
            volume.size.map(|bytes| format_size(bytes as f64)).unwrap_or_default(),
            volume_protection::replicas_text(volume),
            backup_text(volume),
        ]
    };
    let rows: Vec<_> = volumes.iter().map(row).collect();
    output::table(
        &["NAME", "SCOPE", "STATUS", "PINNED TO", "NODES", "SERVICES", "SIZE", "REPLICAS", "BACKUP"],
        &rows,
    )
}

/// Sorts, deduplicates and shortens a list of names.
fn names<'a>(names: impl Iterator<Item = &'a String>) -> String {
    let names: BTreeSet<&str> = names.map(String::as_str).collect();
    let listed = names.iter().copied().take(NAMES_MAX).collect::<Vec<_>>().join(", ");
    match names.len().saturating_sub(NAMES_MAX) {
        0 => listed,
        more => format!("{listed} and {more} more"),
    }
}

async fn pin(client: &Client, flags: &VolumePin) -> Outcome {
    let request = PinRequest {
        node: Some(flags.node.clone()),
        service: flags.service.clone(),
        allow_empty: Some(flags.allow_empty),
        force: Some(flags.force),
    };
    let response = client.call(PinVolume { name: flags.volume.clone(), request }).await?;
    output::print(&pin_result(&flags.volume, &response));
    response.warnings.iter().for_each(|warning| print_status!("warning: {warning}"));
    Ok(())
}

/// Imports a volume. The services that are pinned to its name use it only after a forced pin.
async fn import(client: &Client, volume: String, file: Option<&Path>, force: bool) -> Outcome {
    let inspect = InspectVolume { name: volume.clone() };
    let info: SystemInfo = client.get_as("/info").await?;
    let known = client.call(inspect.clone()).await;
    let pins = known.as_ref().map_or(&[][..], |known| &known.pins);
    let node = info.node_id().to_owned();
    let is_here = |known: &Volume| known.copies.iter().any(|copy| copy.node_id == node);
    if !pins.is_empty() && client.get(&format!("/volumes/{}", encode(&volume))).await.is_ok() {
        return Err(CliError::failed(format!(
            "volume {volume} already exists: choose another name, or scale its services to 0 and remove \
             it first"
        )));
    }
    if !pins.is_empty() && !force {
        return Err(CliError::failed(format!(
            "volume {volume} has been in use on node {}, and the archive may lack its latest writes: \
             pass --force to discard them, or choose another name",
            names(pins.iter().map(|pin| &pin.node))
        )));
    }
    volume_archive::import(client, &volume, file).await?;

    // Only managers know the pins.
    if pins.is_empty() && client.call_json(ListVolumes {}).await.is_err() {
        print_status!(
            "warning: a service that has already used a volume {volume} ignores this one until you run \
             `shoal volume pin {volume} NODE --force` on a manager"
        );
        return Ok(());
    }

    // The pin and later commands need the node's report of the volume.
    let deadline = Instant::now() + REPORT_TIMEOUT;
    while !client.call(inspect.clone()).await.is_ok_and(|it| is_here(&it)) && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
    }
    if pins.is_empty() {
        return Ok(());
    }

    let request = PinRequest { node: Some(node), force: Some(force), ..PinRequest::default() };
    let PinResponse { node, .. } = client.call(PinVolume { name: volume.clone(), request }).await?;
    print_status!("Services now use the imported data on node {node}.");
    Ok(())
}

fn pin_result(volume: &str, PinResponse { node, restarting, .. }: &PinResponse) -> String {
    let result = format!("Volume {volume} is pinned to node {node}. No data was copied.");
    if restarting.is_empty() {
        return result;
    }
    format!("{result}\nThese tasks stop and restart on {node}: {}", names(restarting.iter()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn backup_without_files_is_marked() {
        for is_empty in [true, false] {
            let volume =
                json!({"Backups": {"SucceededAt": "2026-01-01T00:00:00Z"}, "IsBackupEmpty": is_empty});
            let shown = table(&[serde_json::from_value(volume).unwrap()]);

            assert_eq!(shown.contains("empty, "), is_empty, "{shown}");
        }
    }

    #[test]
    fn table_separates_pins_from_copies() {
        let copies: Vec<Value> = (1..=7).rev().map(|at| json!({ "Node": format!("h{at}") })).collect();
        let volume = json!({"Name": "data", "Scope": "local", "Status": "node down", "Copies": copies,
            "Pins": [{"Node": "h2"}, {"Node": "h2"}], "Services": ["backup", "db"]});
        assert_eq!(
            table(&[serde_json::from_value(volume).unwrap()]).lines().nth(1),
            Some("data   local   node down   h2          h1, h2, h3, h4, h5 and 2 more   backup, db")
        );
    }

    #[test]
    fn pin_reports_restarts_and_that_no_data_is_copied() {
        let response = |restarting| PinResponse { node: "h2".into(), restarting, ..PinResponse::default() };
        assert_eq!(
            pin_result("data", &response(vec!["db.1".into()])),
            "Volume data is pinned to node h2. No data was copied.\nThese tasks stop and restart on h2: db.1"
        );
        assert!(!pin_result("data", &response(Vec::new())).contains("restart"));
    }
}
