//! Keeps the uploads of stacks on two managers. [`shoal_control::uploads`] has the decisions.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use shoal_agent::image::cleanup::KEYS_PER_REQUEST;
use shoal_agent::image::{ImageArchive, ImportError, UploadContent, UploadImport};
use shoal_control::uploads::{COPIES, Survey};
use shoal_model::{BoxFuture, NodeId, Upload, UploadRef};
use shoal_raft::{ProposeError, RaftHandle};
use shoal_state::store::{Command, State, Write};
use shoal_state::uploads::UploadWrite;
use tokio::time::timeout;

use crate::clock::Clock;
use crate::images::Images;

/// A manager whose engine does not answer in this time gets no copy.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(10);
const COMMAND_WRITES_MAX: usize = 512;

/// A manager's access to the content of uploads. It does not authorize its callers.
pub trait UploadStore: Send + Sync {
    /// Returns those of `images` that this manager's engine is known to have.
    fn present<'a>(&'a self, images: &'a [UploadRef]) -> BoxFuture<'a, BTreeSet<UploadRef>>;

    /// Verifies an archive, and loads it into this manager's engine.
    fn import(
        &self,
        import: UploadImport,
        archive: Box<dyn ImageArchive>,
    ) -> BoxFuture<'_, Result<UploadContent, ImportError>>;

    /// Copies a recorded upload until two managers have it, or all that answer. Returns the number
    /// of copies, which is 0 if the client must send it again.
    fn replicate(&self, upload: Arc<Upload>) -> BoxFuture<'_, Result<usize, CopyError>>;
}

/// The reason why an upload has too few copies.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    #[error("failed to copy the upload to manager {node}: {cause}")]
    Transfer { node: String, cause: String },
    #[error("failed to record the copies of uploads: {0}")]
    Record(#[from] ProposeError),
}

pub(crate) struct UploadKeeper {
    pub(crate) node: NodeId,
    pub(crate) raft: RaftHandle,
    pub(crate) clock: Clock,
    pub(crate) images: Arc<Images>,
}

impl UploadKeeper {
    /// Asks the managers which of `uploads` they have, and corrects the recorded holders.
    pub(crate) async fn survey(
        &self,
        state: &State,
        uploads: &[Arc<Upload>],
    ) -> Result<Survey, ProposeError> {
        let images: Vec<_> = uploads.iter().map(|upload| upload.image).collect();
        let nodes = Survey::nodes(state, uploads);
        let calls: Vec<_> = nodes.iter().map(|node| self.find_on(*node, &images)).collect();
        let answers = join_all(calls).await;

        let found = nodes.into_iter().zip(answers).filter_map(|(node, found)| Some((node, found?))).collect();
        let survey = Survey { found };
        let corrections: Vec<_> = uploads.iter().flat_map(|it| survey.corrections(state, it)).collect();
        self.commit(&corrections).await?;
        Ok(survey)
    }

    /// Returns `None` if the node does not answer.
    async fn find_on(&self, node: NodeId, images: &[UploadRef]) -> Option<BTreeSet<UploadRef>> {
        let mut found = BTreeSet::new();
        for part in images.chunks(KEYS_PER_REQUEST) {
            let answer = timeout(SURVEY_TIMEOUT, self.images.has_uploads(node, part.to_vec())).await.ok()?;
            found.extend(
                answer.inspect_err(|error| tracing::debug!(%node, %error, "failed to list uploads")).ok()?,
            );
        }
        Some(found)
    }

    /// Makes the missing copies of an upload, and adds them to `survey`.
    pub(crate) async fn complete(
        &self,
        state: &State,
        survey: &mut Survey,
        upload: &Upload,
    ) -> Result<(), CopyError> {
        let image = upload.image;

        let mut result = Ok(());
        for node in survey.targets(state, upload) {
            if let Err(cause) = self.images.copy_upload(node, image).await {
                let node = state.node(node).map_or_else(|| node.to_string(), |it| it.name().to_owned());
                result = Err(CopyError::Transfer { node, cause });
                continue;
            }

            self.commit(&[UploadWrite::Holder { id: image.id, node, has_copy: true }.into()]).await?;
            survey.found.entry(node).or_default().insert(image);
            if survey.copies(state, image) >= COPIES {
                return Ok(());
            }
        }
        result
    }

    /// The writes need no term, because each is valid whichever manager proposes it.
    pub(crate) async fn commit(&self, writes: &[Write]) -> Result<(), ProposeError> {
        for part in writes.chunks(COMMAND_WRITES_MAX) {
            self.raft
                .propose(Command { at: (self.clock)(), writes: part.to_vec(), ..Command::default() })
                .await?;
        }
        Ok(())
    }
}

impl UploadStore for UploadKeeper {
    fn present<'a>(&'a self, images: &'a [UploadRef]) -> BoxFuture<'a, BTreeSet<UploadRef>> {
        Box::pin(async move { self.find_on(self.node, images).await.unwrap_or_default() })
    }

    fn import(
        &self,
        import: UploadImport,
        archive: Box<dyn ImageArchive>,
    ) -> BoxFuture<'_, Result<UploadContent, ImportError>> {
        Box::pin(self.images.import_upload(import, archive))
    }

    fn replicate(&self, upload: Arc<Upload>) -> BoxFuture<'_, Result<usize, CopyError>> {
        Box::pin(async move {
            let state = self.raft.state();
            let mut survey = self.survey(&state, std::slice::from_ref(&upload)).await?;

            if survey.copies(&state, upload.image) > 0 {
                self.complete(&state, &mut survey, &upload).await?;
            }
            Ok(survey.copies(&state, upload.image))
        })
    }
}
