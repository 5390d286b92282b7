//! `shoal volume export` and `shoal volume import`.

use std::fs::File;
use std::io::{self, IsTerminal as _, Read, Write};
use std::path::Path;

use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use shoal_api_types::v1::operations::{ExportVolume, ImportVolume};

use crate::client::Client;
use crate::draft::{Draft, PRIVATE};
use crate::error::{CliError, Outcome};
use crate::output;

fn write_failed(error: io::Error) -> CliError {
    CliError::failed(format!("failed to write the archive: {error}"))
}

pub(super) async fn export(
    client: &Client,
    volume: &str,
    node: Option<&str>,
    file: Option<&Path>,
    is_live: bool,
) -> Outcome {
    if file.is_none() && io::stdout().is_terminal() {
        return Err(CliError::Usage("the archive cannot be written to a terminal: use --output".into()));
    }
    let export = ExportVolume { name: volume.to_owned(), node: node.map(str::to_owned), live: is_live };
    let archive = client.call_for_stream(export).await?;
    let Some(file) = file else { return download(archive, &mut io::stdout()).await };
    if file.metadata().is_ok_and(|existing| !existing.is_file()) {
        return download(archive, &mut File::create(file).map_err(write_failed)?).await;
    }
    // A failure must neither leave a partial archive nor destroy an earlier one.
    let mut draft = Draft::create(file, PRIVATE).map_err(write_failed)?;
    download(archive, draft.file()).await?;
    draft.persist().map_err(write_failed)
}

async fn download(mut archive: Incoming, out: &mut impl Write) -> Outcome {
    while let Some(frame) = archive.frame().await {
        let frame = frame.map_err(|error| {
            CliError::failed(format!("the archive is incomplete: {error}; see the node's log for the cause"))
        })?;
        out.write_all(&frame.into_data().unwrap_or_default()).map_err(write_failed)?;
    }
    out.flush().map_err(write_failed)
}

pub(super) async fn import(client: &Client, volume: &str, file: Option<&Path>) -> Outcome {
    let input: Box<dyn Read + Send> = match file {
        Some(file) => Box::new(
            File::open(file)
                .map_err(|error| CliError::failed(format!("failed to open {}: {error}", file.display())))?,
        ),
        None if io::stdin().is_terminal() => {
            return Err(CliError::Usage("no archive: use --input, or pipe one to the command".into()));
        }
        None => Box::new(io::stdin()),
    };
    client.call_with_upload(ImportVolume { name: volume.to_owned() }, input).await?;
    output::print(volume);
    Ok(())
}
