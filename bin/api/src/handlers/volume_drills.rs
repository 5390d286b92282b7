//! Requests drills, which the leader carries out.

use shoal_api_types::v1;
use shoal_api_types::v1::operations::DrillVolume;
use shoal_model::ObjectId;
use shoal_model::labels::{Label, VOLUME_DRILL_COMMAND, VOLUME_DRILL_TIMEOUT};
use shoal_state::protection::{DrillError, DrillOptions, request_drill};

use super::backup_destination::require_offsite;
use super::nodes;
use crate::clock;
use crate::context::Context;
use crate::http::error::HttpError;
use crate::http::reply::{Handled, Reply};

impl From<DrillError> for HttpError {
    fn from(error: DrillError) -> Self {
        match error {
            DrillError::NotFound(_) => Self::not_found(error.to_string()),
            _ => Self::conflict(error.to_string()),
        }
    }
}

/// Parses a field by the rules of the label that it overrides.
fn parse<T>(field: &str, value: Option<String>, label: &Label<T>) -> Result<Option<T>, HttpError> {
    value.map(|text| label.parse(&text)).transpose().map_err(|error| HttpError::field(field, error.problem))
}

pub(crate) async fn request(
    context: &Context,
    DrillVolume { name, request }: DrillVolume,
) -> Handled<v1::DrillResponse> {
    let state = context.read().await?.state;
    let node = request.node.map(|node| nodes::resolve(context, &state, &node)).transpose()?;
    let options = DrillOptions {
        command: parse("Command", request.command, &VOLUME_DRILL_COMMAND)?,
        timeout: parse("Timeout", request.timeout, &VOLUME_DRILL_TIMEOUT)?,
        node: node.map(|node| node.id),
    };
    let writes = request_drill(&state, &name, options)?;
    require_offsite(&state)?;

    let description = format!("requested a drill of volume {name}");
    context.propose_described_if(Vec::new(), writes, ObjectId::Cluster, description).await?;

    let record = context.read().await?.state.protection().of(&name);
    let requested_at =
        record.drills.status.requested_at.or_else(|| record.drills.last.as_ref()?.requested_at);
    Ok(Reply::json(&v1::DrillResponse { requested_at: requested_at.map(clock::text) }))
}
