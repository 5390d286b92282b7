//! `shoal run --backup`: runs a command on a temporary copy of a backup.

use std::io::{self, Write};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use shoal_api_types::v1::operations::RunOnBackup;
use shoal_api_types::v1::{BackupRun, BackupRunRequest};

use super::backup_destination::RESTIC_TIMEOUT;
use super::volume_protection::{LATEST, RestoreLines, print_backup};
use crate::args::OneOffArgs;
use crate::client::Client;
use crate::error::{CliError, Outcome};
use crate::platform::Signal;
use crate::spec::environment;

/// Runs the command and propagates its exit code.
pub(super) async fn run(client: &Client, backup: String, flags: OneOffArgs) -> Outcome {
    let request = BackupRunRequest {
        backup: Some(backup).filter(|it| it != LATEST),
        command: Some(flags.command),
        env: Some(environment(&[], &flags.env, &|name: &str| std::env::var(name).ok())?),
        user: flags.user,
        dir: flags.workdir,
    };
    let slow = client.clone().with_timeout(RESTIC_TIMEOUT);
    let mut lines =
        RestoreLines::new(slow.call_for_stream(RunOnBackup { name: flags.service, request }).await?);

    loop {
        let BackupRun { backups, stdout, stderr, exit_code, error, .. } = lines.next().await?;
        if let Some(backup) = backups.first() {
            print_backup(backup);
            print_status!("Starting a container on a temporary copy of it, without a network.");
        }

        write(&mut io::stdout(), &stdout)?;
        write(&mut io::stderr(), &stderr)?;

        match exit_code {
            _ if !error.is_empty() => {
                return Err(CliError::Failed(format!("failed to run the command: {error}")));
            }
            Some(0) => return Ok(()),
            Some(code) => return Err(CliError::Exited(u8::try_from(code).unwrap_or(u8::MAX))),
            None => {}
        }
    }
}

fn write(target: &mut dyn Write, encoded: &str) -> Outcome {
    let bytes =
        BASE64_STANDARD.decode(encoded).map_err(|_| CliError::failed("the manager sent invalid output"))?;

    target.write_all(&bytes).and_then(|()| target.flush()).map_err(|error| match error.kind() {
        io::ErrorKind::BrokenPipe => CliError::Exited(Signal::BrokenPipe.exit_code()),
        _ => CliError::Failed(format!("failed to write the output: {error}")),
    })
}
