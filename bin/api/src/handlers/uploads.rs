//! Receives the images and project files of stacks.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use futures_util::stream::BoxStream;
use shoal_actors::api::UploadStore;
use shoal_agent::image::{ImportError, UploadContent, UploadImport};
use shoal_api_types::v1;
use shoal_api_types::v1::operations::{CheckUpload, CreateUpload};
use shoal_control::uploads::{bases, bytes_max};
use shoal_model::{BoxFuture, Digest, Upload, UploadLayer};
use shoal_state::storage::{DataReader, StreamError};
use shoal_state::store::State;
use shoal_state::tenancy::Quota;
use shoal_state::uploads::{self, UploadWrite};

use crate::clock;
use crate::context::Context;
use crate::convert::release_request::check_word;
use crate::convert::upload::{digest, upload_ref_json};
use crate::http::error::HttpError;
use crate::http::reply::{Handled, Reply};
use crate::http::{body, input};

/// Maximum number of uploads that the store is asked for, in search of shared layers.
const BASES_MAX: usize = 16;
/// Maximum number of uploads of a stack. The quota does not limit images without new layers.
const UPLOADS_MAX: usize = 2_000;

pub(crate) async fn check(
    context: &Context,
    CheckUpload { name, request }: CheckUpload,
) -> Handled<v1::UploadStatus> {
    let state = authorized_state(context, &name).await?;
    let store = context.server.node.upload_store()?;
    let id = request.id.map(|id| digest("ID", &id)).transpose()?;
    let layers: Vec<Digest> =
        request.layers.iter().flatten().map(|it| digest("Layers", it)).collect::<Result<_, _>>()?;

    let known = id.and_then(|id| state.uploads().of_stack(&name).find(|it| it.image.has_digest(id)));
    if let Some(known) = known {
        // The release that uses it now may be evicted before the client submits its own.
        record(context, Upload { holders: [].into(), ..Upload::clone(known) }).await?;

        let upload = replicate(&*store, Arc::clone(known)).await?;
        if upload.copies > 0 {
            return Ok(Reply::json(&v1::UploadStatus { upload: Some(upload), ..Default::default() }));
        }
    }

    Ok(Reply::json(&known_layers(&*store, &state, &name, &layers).await))
}

async fn known_layers(
    store: &dyn UploadStore,
    state: &State,
    stack: &str,
    layers: &[Digest],
) -> v1::UploadStatus {
    let bases = bases(state, stack, layers);
    let images: Vec<_> = bases.iter().take(BASES_MAX).map(|base| base.upload.image).collect();
    let present = store.present(&images).await;

    let best = bases.iter().find(|base| present.contains(&base.upload.image));
    best.map_or_else(Default::default, |base| v1::UploadStatus {
        upload: None,
        known_layers: base.shared_layers as u32,
        base: base.upload.image.id.to_string(),
    })
}

pub(crate) async fn create(context: &Context, call: input::Upload<CreateUpload>) -> Handled<v1::Upload> {
    // Created first, so that a client that is still sending receives an early error.
    let archive = Box::new(RequestArchive(body::streamed(call.body)));
    let CreateUpload { name: stack, id, base } = call.operation;
    let id = digest("id", &id.unwrap_or_default())?;
    let base = base.filter(|base| !base.is_empty()).map(|base| digest("base", &base)).transpose()?;

    let owner = authorized_state(context, &stack).await?.tenants().of_stack(&stack).map(|it| it.name.clone());
    let turn = context.server.upload_turns.enter(owner).await;
    // The previous turn may have used up the quota.
    let state = authorized_state(context, &stack).await?;
    check_count(&state, &stack, id)?;

    let store = context.server.node.upload_store()?;
    let present = layers_of_base(&*store, &state, &stack, base).await?;
    let import = UploadImport { id, present, bytes_max: bytes_max(&state, &stack) };
    let UploadContent { image, architecture, layers } =
        store.import(import, archive).await.map_err(|error| import_error(context, &state, &stack, error))?;

    let holders = context.api.local().node_id.into_iter().collect();
    let upload = Upload { stack, image, architecture, layers, holders, renewed_at: clock::now() };
    record(context, upload.clone()).await?;
    drop(turn);

    let upload = replicate(&*store, Arc::new(upload)).await?;
    if upload.copies == 0 {
        return Err(HttpError::unavailable("failed to find the upload on the manager: try again"));
    }
    Ok(Reply::json(&upload))
}

/// Returns the client's view of the state, if it may deploy the stack.
async fn authorized_state(context: &Context, stack: &str) -> Result<State, HttpError> {
    check_word("name", stack)?;
    let state = context.read_fresh().await?;

    if context.is_deployer() && !context.is_deployer_of(state.tenants().of_stack(stack)) {
        return Err(denied(context, format!("stack {stack} does not belong to a tenant of this user")));
    }
    Ok(state)
}

pub(super) fn denied(context: &Context, reason: String) -> HttpError {
    context.record_denial(reason.clone());
    HttpError::forbidden(reason)
}

fn check_count(state: &State, stack: &str, id: Digest) -> Result<(), HttpError> {
    if state.uploads().of_stack(stack).filter(|upload| upload.image.id != id).count() < UPLOADS_MAX {
        return Ok(());
    }
    Err(HttpError::too_many(format!(
        "stack {stack} has {UPLOADS_MAX} uploads: wait an hour for the unused ones to expire"
    )))
}

/// Returns the layers that an archive may omit. A foreign upload counts as a missing one.
async fn layers_of_base(
    store: &dyn UploadStore,
    state: &State,
    stack: &str,
    base: Option<Digest>,
) -> Result<Vec<UploadLayer>, ImportError> {
    let Some(id) = base else { return Ok(Vec::new()) };
    let base =
        uploads::of_owner(state, stack).find(|it| it.image.id == id).ok_or(ImportError::MissingLayers)?;

    if store.present(&[base.image]).await.is_empty() {
        return Err(ImportError::MissingLayers);
    }
    Ok(base.layers.clone())
}

fn import_error(context: &Context, state: &State, stack: &str, error: ImportError) -> HttpError {
    let (ImportError::TooLarge(_), Some(tenant)) = (&error, state.tenants().of_stack(stack)) else {
        return error.into();
    };

    let name = &tenant.name;
    let limit = Quota::Uploads.format(tenant.limit(Quota::Uploads));
    let used = Quota::Uploads.format(uploads::stored_bytes(uploads::of_owner(state, stack)));
    let reason = format!(
        "quota uploads of tenant {name} exceeded: the limit is {limit}, the usage is {used} and the upload \
         does not fit (an administrator can run `shoal tenant update {name} --quota uploads=LIMIT`)"
    );
    denied(context, reason)
}

async fn record(context: &Context, upload: Upload) -> Result<(), HttpError> {
    context.commit(Vec::new(), vec![UploadWrite::Add(upload).into()]).await??;
    Ok(())
}

async fn replicate(store: &dyn UploadStore, upload: Arc<Upload>) -> Result<v1::Upload, HttpError> {
    let copies = store.replicate(Arc::clone(&upload)).await;
    let copies = copies.map_err(|error| HttpError::unavailable(error.to_string()))?;

    Ok(v1::Upload {
        image: upload_ref_json(upload.image),
        architecture: upload.architecture.clone(),
        size: upload.size(),
        copies: copies as u32,
    })
}

struct RequestArchive(BoxStream<'static, io::Result<Bytes>>);

impl DataReader for RequestArchive {
    fn read(&mut self) -> BoxFuture<'_, Result<Option<Vec<u8>>, StreamError>> {
        Box::pin(async {
            let part = self.0.try_next().await.map_err(StreamError::broken)?;
            Ok(part.map(Vec::from))
        })
    }
}
