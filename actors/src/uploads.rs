//! Keeps the uploads of stacks on two managers. [`shoal_control::uploads`] has the decisions.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use shoal_agent::image::cleanup::KEYS_PER_REQUEST;
use shoal_agent::image::{ImportError, UploadContent, UploadImport};
use shoal_control::uploads::{COPIES, Survey, evictions};
use shoal_model::disk_limits::BuildPhase;
use shoal_model::host::DiskSpace;
use shoal_model::{BoxFuture, NodeId, Upload, UploadRef};
use shoal_raft::{ProposeError, RaftHandle};
use shoal_state::storage::DataReader;
use shoal_state::store::{Command, State, Write};
use shoal_state::uploads::UploadWrite;
use tokio::time::{sleep, timeout};

use crate::clock::Clock;
use crate::images::Images;

/// A manager that does not answer in this time gets no copy.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(10);
const HISTORY_INTERVAL: Duration = Duration::from_secs(10);
const COMMAND_WRITES_MAX: usize = 512;

/// A manager's access to the content of uploads. It does not authorize its callers.
pub trait UploadStore: Send + Sync {
    /// Returns those of `images` that this manager is known to hold.
    fn present<'a>(&'a self, images: &'a [UploadRef]) -> BoxFuture<'a, BTreeSet<UploadRef>>;

    /// Verifies an archive, and stores it on this manager.
    fn import(
        &self,
        import: UploadImport,
        archive: Box<dyn DataReader>,
    ) -> BoxFuture<'_, Result<UploadContent, ImportError>>;

    /// Copies a recorded upload until two managers have it, or all that answer. Returns the number
    /// of copies, which is 0 if the client must send it again.
    fn replicate(&self, upload: Arc<Upload>) -> BoxFuture<'_, Result<usize, CopyError>>;

    /// Has a node free space for a build that is starting, and measure its engine's disk. Returns
    /// `None` if the node cannot access that disk.
    fn check_build(
        &self,
        node: NodeId,
        phase: BuildPhase,
    ) -> BoxFuture<'_, Result<Option<DiskSpace>, String>>;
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
    /// Keeps the uploads of earlier releases within their share of this manager's disk. Every manager
    /// runs this, because only it can measure that disk.
    pub(crate) async fn limit_history(self: Arc<Self>) {
        loop {
            sleep(HISTORY_INTERVAL).await;

            let Some(disk) = self.images.upload_disk().await else { continue };
            let writes = evictions(&self.raft.state(), self.node, &disk);
            if writes.is_empty() {
                continue;
            }

            match self.commit(None, &writes).await {
                Ok(()) => tracing::info!(
                    uploads = writes.len(),
                    "removed earlier releases because their uploads exceed their share of the disk"
                ),
                Err(error) => tracing::warn!(%error, "failed to remove earlier releases; retrying"),
            }
        }
    }

    /// Asks the managers which of `uploads` they have, and corrects the recorded holders.
    pub(crate) async fn survey(
        &self,
        term: Option<u64>,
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
        self.commit(term, &corrections).await?;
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

    /// Replaces the lost copies of an upload, for the leader of `term`.
    pub(crate) async fn repair(&self, term: u64, upload: &Arc<Upload>) -> Result<(), CopyError> {
        let state = self.raft.state();
        let mut survey = self.survey(Some(term), &state, std::slice::from_ref(upload)).await?;
        self.complete(Some(term), &state, &mut survey, upload).await
    }

    /// Makes the missing copies of an upload, and adds them to `survey`.
    async fn complete(
        &self,
        term: Option<u64>,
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

            self.commit(term, &[UploadWrite::Holder { id: image.id, node, has_copy: true }.into()]).await?;
            survey.found.entry(node).or_default().insert(image);
            if survey.copies(state, image) >= COPIES {
                return Ok(());
            }
        }
        result
    }

    /// `term` is `None` for work that any manager does.
    pub(crate) async fn commit(&self, term: Option<u64>, writes: &[Write]) -> Result<(), ProposeError> {
        for part in writes.chunks(COMMAND_WRITES_MAX) {
            self.raft
                .propose(Command { term, at: (self.clock)(), writes: part.to_vec(), ..Command::default() })
                .await?;
        }
        Ok(())
    }
}

impl UploadStore for UploadKeeper {
    fn check_build(
        &self,
        node: NodeId,
        phase: BuildPhase,
    ) -> BoxFuture<'_, Result<Option<DiskSpace>, String>> {
        Box::pin(self.images.check_build(node, phase))
    }

    fn present<'a>(&'a self, images: &'a [UploadRef]) -> BoxFuture<'a, BTreeSet<UploadRef>> {
        Box::pin(async move { self.find_on(self.node, images).await.unwrap_or_default() })
    }

    fn import(
        &self,
        import: UploadImport,
        archive: Box<dyn DataReader>,
    ) -> BoxFuture<'_, Result<UploadContent, ImportError>> {
        Box::pin(self.images.import_upload(import, archive))
    }

    fn replicate(&self, upload: Arc<Upload>) -> BoxFuture<'_, Result<usize, CopyError>> {
        Box::pin(async move {
            let state = self.raft.state();
            let mut survey = self.survey(None, &state, std::slice::from_ref(&upload)).await?;

            if survey.copies(&state, upload.image) > 0 {
                self.complete(None, &state, &mut survey, &upload).await?;
            }
            Ok(survey.copies(&state, upload.image))
        })
    }
}
