//! `shoal volume drill`.

use shoal_api_types::v1::DrillRequest;
use shoal_api_types::v1::operations::{DrillVolume, InspectVolume};

use crate::args::VolumeDrill;
use crate::client::Client;
use crate::error::{CliError, Outcome};
use crate::output;
use crate::progress::follow_work;

pub(super) async fn run(client: &Client, flags: VolumeDrill) -> Outcome {
    let VolumeDrill { volume: name, command, check_timeout, node, converge } = flags;
    let request = DrillRequest { command, timeout: check_timeout, node };
    let response = client.call(DrillVolume { name: name.clone(), request }).await?;
    if converge.detach {
        return Ok(());
    }

    let inspect = InspectVolume { name: name.clone() };
    let status = async || Ok(client.call(inspect.clone()).await?.drills);
    follow_work(&format!("testing the backup of volume {name}"), &converge, status).await?;

    let result = client.call(inspect).await?.last_drill.filter(|it| it.requested_at == response.requested_at);
    let result = result.ok_or_else(|| {
        CliError::failed(format!("the drill was cancelled or replaced: see `shoal volume inspect {name}`"))
    })?;

    let age = output::age(&result.backup_created_at, crate::clock::now());
    let backup = format!("{:.8} of volume {name}, taken {age},", result.backup);
    if !result.error.is_empty() {
        return Err(CliError::failed(format!("backup {backup} has failed the drill: {}", result.error)));
    }
    output::print(&format!("Backup {backup} has passed the drill."));
    Ok(())
}
