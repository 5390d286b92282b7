//! Runs a user's command on a temporary copy of a backup.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use shoal_api_types::v1;
use shoal_api_types::v1::operations::RunOnBackup;
use shoal_control::volume_protection::{BackupCommand, BackupRun, BackupRunError};
use shoal_model::{BoxFuture, DrillId, ObjectId};
use shoal_state::storage::{DataWriter, OutputStream, StreamError};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::backup_destination::inventory;
use super::volume_protection::PROGRESS_INTERVAL;
use crate::context::Context;
use crate::convert::protection::backup_json;
use crate::http::body::{self, HttpResponse};
use crate::http::download::IDLE_TIMEOUT;
use crate::http::error::HttpError;
use crate::http::reply::{Handled, Reply};
use crate::{clock, lookup};

const QUEUED_LINES: usize = 4;

impl From<BackupRunError> for HttpError {
    fn from(error: BackupRunError) -> Self {
        match error {
            BackupRunError::Selection(error) => error.into(),
            _ => Self::conflict(error.to_string()),
        }
    }
}

/// The lines of the response.
#[derive(Clone)]
struct Lines(mpsc::Sender<Bytes>);

impl Lines {
    fn encode(line: &v1::BackupRun) -> Bytes {
        format!("{}\n", serde_json::json!(line)).into()
    }

    async fn send(&self, line: v1::BackupRun) -> Result<(), StreamError> {
        self.0.send_timeout(Self::encode(&line), IDLE_TIMEOUT).await.map_err(|_| StreamError::ReceiverStopped)
    }
}

impl DataWriter for Lines {
    fn write(&mut self, part: Vec<u8>) -> BoxFuture<'_, Result<(), StreamError>> {
        Box::pin(async move {
            let mut line = v1::BackupRun::default();
            match OutputStream::parse(&part).ok_or(StreamError::ReceiverStopped)? {
                (OutputStream::Stdout, bytes) => line.stdout = BASE64_STANDARD.encode(bytes),
                (OutputStream::Stderr, bytes) => line.stderr = BASE64_STANDARD.encode(bytes),
            }
            self.send(line).await
        })
    }
}

/// The command is stopped, and its copy removed, if the client disconnects.
pub(crate) async fn run(
    context: &Context,
    RunOnBackup { name, request }: RunOnBackup,
) -> Handled<v1::Lines<v1::BackupRun>> {
    let v1::BackupRunRequest { backup, command, env, user, dir } = request;
    let words = command.filter(|words| !words.is_empty());
    let words = words.ok_or_else(|| HttpError::field("Command", "missing value: expected a program"))?;

    let state = context.read().await?.state;
    let service = lookup::exact_service(&state, &name)?;

    let command = BackupCommand { backup, words, env: env.unwrap_or_default(), user, dir };
    let (inventory, id) = (inventory(context, &state).await?, context.with_rng(DrillId::random));
    let run = BackupRun::new(&state, &inventory, service, command, id, clock::now())?;

    // The record omits the command, which may contain a password.
    let backup = run.snapshots.first().map_or("", |snapshot| snapshot.id.as_str());
    let description = format!("ran a command on a copy of backup {backup:.8}");
    context.propose_described_if(Vec::new(), Vec::new(), ObjectId::Service(service.id), description).await?;

    let (lines, queue) = mpsc::channel(QUEUED_LINES);
    tokio::spawn(relay(context.clone(), run, Lines(lines)));
    Ok(Reply::stream(HttpResponse::new(body::queued(queue))))
}

async fn relay(context: Context, run: BackupRun, lines: Lines) -> Result<(), StreamError> {
    let backups = run.snapshots.iter().map(backup_json).collect();
    lines.send(v1::BackupRun { backups, ..v1::BackupRun::default() }).await?;

    let (bytes, mut output) = (Arc::<AtomicU64>::default(), lines.clone());
    let mut running = context.api.run_on_backup(run, &bytes, &mut output);

    while !lines.0.is_closed() {
        let line = v1::BackupRun { copied_bytes: bytes.load(Ordering::Relaxed), ..v1::BackupRun::default() };
        match timeout(PROGRESS_INTERVAL, &mut running).await {
            Ok(Ok(code)) => return lines.send(v1::BackupRun { exit_code: Some(code), ..line }).await,
            Ok(Err(error)) => return lines.send(v1::BackupRun { error: error.to_string(), ..line }).await,
            Err(_) => _ = lines.0.try_send(Lines::encode(&line)),
        }
    }
    Ok(())
}
