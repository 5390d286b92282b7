//! Creates volumes from archives: on this node, or for a stack on a node that suits its services.

use std::time::Duration;

use axum::body::Body;
use http_body_util::BodyExt as _;
use shoal_api_types::v1;
use shoal_api_types::v1::operations::{ImportStackVolume, ImportVolume};
use shoal_model::constraint::Constraint;
use shoal_model::labels::{Labels, STACK_LABEL};
use shoal_model::{BoxFuture, MoveId, NodeId, Quoted};
use shoal_state::storage::{DataReader, StreamError, is_implicit_name};
use shoal_state::store::State;
use shoal_state::tenancy::{self, Quota};
use tokio::time::timeout;

use super::uploads::denied;
use crate::context::Context;
use crate::http::download::IDLE_TIMEOUT;
use crate::http::error::HttpError;
use crate::http::input::Upload;
use crate::http::reply::{Handled, Reply};
use crate::{clock, scheduler};

/// Time for which a rejected upload is still read, so that the client sees the response instead of
/// a broken pipe.
const LINGER: Duration = Duration::from_secs(5);
const NAME_BYTES_MAX: usize = 200;

struct ArchiveReader(Body);

impl ArchiveReader {
    fn linger(mut self) {
        tokio::spawn(timeout(LINGER, async move { while let Ok(Some(_)) = self.read().await {} }));
    }
}

impl DataReader for ArchiveReader {
    fn read(&mut self) -> BoxFuture<'_, Result<Option<Vec<u8>>, StreamError>> {
        Box::pin(async {
            let frame = timeout(IDLE_TIMEOUT, self.0.frame()).await.map_err(|_| StreamError::TimedOut)?;
            let frame = frame.transpose().map_err(|error| StreamError::Broken(error.to_string()))?;
            Ok(frame.map(|frame| frame.into_data().map(Vec::from).unwrap_or_default()))
        })
    }
}

pub(crate) async fn import(
    context: &Context,
    Upload { operation, body: archive }: Upload<ImportVolume>,
) -> Handled<v1::Created> {
    let store = context.api.volume_store();
    let volume = operation.name;
    let id = context.with_rng(MoveId::random);
    // Run in a separate task, so that the partial data is removed even if the client disconnects.
    let importing = tokio::spawn(async move {
        let mut upload = ArchiveReader(archive);
        let result = match store {
            Ok(store) => store.import(id, &volume, Labels::new(), &mut upload).await.map_err(HttpError::from),
            Err(error) => Err(error.into()),
        };
        upload.linger();
        result
    });
    importing.await.map_err(|error| HttpError::internal(error.to_string()))??;
    Ok(Reply::created())
}

pub(crate) async fn import_for_stack(
    context: &Context,
    Upload { operation, body }: Upload<ImportStackVolume>,
) -> Handled<v1::Created> {
    let mut upload = ArchiveReader(body);
    let result = import_on_chosen_node(context, operation, &mut upload).await;
    upload.linger();

    result.map(|()| Reply::created())
}

async fn import_on_chosen_node(
    context: &Context,
    import: ImportStackVolume,
    upload: &mut ArchiveReader,
) -> Result<(), HttpError> {
    check_name(&import.name, &import.volume)?;
    drop(context.read_fresh().await?);
    let owner = check_owner(context, &import.volume)?;
    // Without any turn, two imports could create the volume on different nodes.
    let queue = owner.unwrap_or_else(|| format!("volume {}", import.volume));
    let _turn = context.server.upload_turns.enter(Some(queue)).await;

    // The previous turn may have used up the quota.
    let state = context.read_fresh().await?;
    check_owner(context, &import.volume)?;

    let node = choose_node(context, &state, &import).await?;
    // Without it, the node would not let a tenant's task mount the volume.
    let labels = Labels::from([(STACK_LABEL.to_owned(), import.name)]);
    Ok(context.server.node.import_volume(node, import.volume, labels, upload).await?)
}

fn check_name(stack: &str, volume: &str) -> Result<(), HttpError> {
    let is_valid = volume.starts_with(&format!("{stack}_"))
        && volume.len() <= NAME_BYTES_MAX
        && volume.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte))
        && !is_implicit_name(volume);
    if is_valid {
        return Ok(());
    }
    Err(HttpError::invalid(format!(
        "invalid volume {}: expected a name that starts with the stack's name and an underscore",
        Quoted(volume)
    )))
}

/// An import is not a command, so the state machine cannot check it. Returns the tenant's name.
fn check_owner(context: &Context, volume: &str) -> Result<Option<String>, HttpError> {
    let state = context.server.node.state()?;
    let owner = state.tenants().reserving(volume);
    if context.is_deployer() && !context.is_deployer_of(owner) {
        return Err(denied(context, format!("volume {volume} does not belong to one of your stacks")));
    }

    let Some(owner) = owner else { return Ok(None) };
    let limit = owner.limit(Quota::Volumes);
    if tenancy::usage(&state, owner, clock::now()).get(&Quota::Volumes) >= Some(&limit) {
        return Err(denied(
            context,
            format!(
                "tenant {} has reached its quota of {limit} volumes: ask an administrator to raise it",
                owner.name
            ),
        ));
    }
    Ok(Some(owner.name.clone()))
}

async fn choose_node(
    context: &Context,
    state: &State,
    import: &ImportStackVolume,
) -> Result<NodeId, HttpError> {
    let ImportStackVolume { volume, beside, constraints, .. } = import;
    if state.volume(volume).is_some() {
        return Err(HttpError::conflict(format!("volume {volume} already exists, and keeps its data")));
    }

    let beside: Vec<&str> = beside.iter().flat_map(|text| text.lines()).collect();
    let constraints: Result<Vec<Constraint>, _> =
        constraints.iter().flat_map(|text| text.lines()).map(str::parse::<Constraint>).collect();
    let constraints = constraints.map_err(|error| HttpError::field("constraints", error.to_string()))?;

    let mut scheduler = scheduler::build(context, state).await?;
    scheduler.node_for_data(state, &beside, constraints, clock::now()).ok_or_else(|| {
        HttpError::conflict(format!(
            "no active node suits the constraints and other volumes of the services that use volume {volume}"
        ))
    })
}
