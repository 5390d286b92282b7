//! `shoal exec`: runs a command in a task's container on any node.

use std::io::{IsTerminal as _, Read as _};

use bytes::BytesMut;
use hyper::Method;
use hyper_util::rt::TokioIo;
use nix::sys::termios::{SetArg, Termios, cfmakeraw, tcgetattr, tcsetattr};
use serde_json::{Value, json};
use shoal_api_types::{ExecCreate, ExecCreated, ExecInspect, ExecStart};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, ReadHalf, WriteHalf};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use crate::args::ExecArgs;
use crate::client::{Client, encode};
use crate::error::{CliError, ClientError, Outcome};
use crate::frames::{self, Stream};
use crate::names;
use crate::objects::decode;
use crate::output::terminal_size;

const CHUNK_BYTES: usize = 32 << 10;
/// Maximum number of buffered input chunks.
const CHUNKS_MAX: usize = 4;
type Upgraded = TokioIo<hyper::upgrade::Upgraded>;

/// Runs the command and propagates its exit code.
pub(crate) async fn run(client: &Client, flags: &ExecArgs) -> Outcome {
    if flags.tty && !std::io::stdin().is_terminal() {
        return Err(CliError::Usage("--tty requires a terminal: omit it when the input is a pipe".into()));
    }
    let wanted = json!(ExecCreate {
        attach_stdin: Some(flags.interactive),
        attach_stdout: Some(true),
        attach_stderr: Some(true),
        tty: Some(flags.tty),
        cmd: Some(flags.command.clone()),
        env: Some(flags.env.clone()),
        user: Some(flags.user.clone().unwrap_or_default()),
        working_dir: Some(flags.workdir.clone().unwrap_or_default()),
        privileged: Some(flags.privileged),
    });
    let created = create(client, &flags.task, &wanted).await?;
    let id = encode(decode::<ExecCreated>(&created)?.id());
    let start = format!("/exec/{id}/start");
    let options = json!(ExecStart { detach: Some(flags.detach), tty: Some(flags.tty) });
    if flags.detach {
        client.post(&start, &options).await?;
        return Ok(());
    }
    let headers = [("connection", "Upgrade"), ("upgrade", "tcp"), ("content-type", "application/json")];
    let headers = headers.map(|(name, value)| (name, value.to_owned()));
    let response = client.open(Method::POST, &start, &headers, options.to_string().into()).await?;
    let upgraded = hyper::upgrade::on(response).await;
    let upgraded = upgraded
        .map_err(|error| CliError::Failed(format!("failed to open a stream to the node: {error}")))?;
    let raw = if flags.tty { Some(RawTerminal::enter()?) } else { None };
    let (read, write) = tokio::io::split(TokioIo::new(upgraded));
    let input = async {
        if flags.interactive {
            send_input(write).await;
        }
        // The command keeps running after the input ends.
        std::future::pending::<()>().await;
    };
    let sizes = async {
        if flags.tty {
            forward_resizes(client, &id).await;
        }
        std::future::pending::<()>().await;
    };
    let copied = tokio::select! {
        copied = receive(client, read, flags.tty) => copied,
        () = input => Ok(()),
        () = sizes => Ok(()),
    };
    drop(raw);
    copied?;
    let ended: ExecInspect = client.get_as(&format!("/exec/{id}/json")).await?;
    match ended.exit_code().unwrap_or_default() {
        0 => Ok(()),
        code => Err(CliError::Exited(u8::try_from(code).unwrap_or(u8::MAX))),
    }
}

/// Creates an exec instance in a service, task or container. The service is looked up first, because
/// a deployer's request for an unknown container is audited as a denial.
async fn create(client: &Client, name: &str, exec: &Value) -> Outcome<Value> {
    let create_in = async |name: &str| client.post(&format!("/containers/{}/exec", encode(name)), exec).await;

    match names::service(client, name).await {
        Ok(service) => Ok(create_in(&names::healthy_task(client, &service).await?).await?),
        // A worker rejects the lookup, but can run commands in its own containers.
        Err(CliError::Client(lookup @ ClientError::Rejected { .. })) => match create_in(name).await {
            // The name of a task has a dot, and that of a service has none.
            Err(error) if error.is_not_found() && lookup.is_not_found() && !name.contains('.') => {
                Err(lookup.into())
            }
            created => Ok(created?),
        },
        Err(error) => Err(error),
    }
}

async fn receive(client: &Client, mut from: ReadHalf<Upgraded>, is_terminal: bool) -> Outcome {
    let mut buffer = BytesMut::with_capacity(CHUNK_BYTES);
    loop {
        match from.read_buf(&mut buffer).await {
            Ok(0) => return Ok(()),
            Ok(_) => {}
            Err(_) => return Err(client.interrupted("exec stream").await),
        }
        if is_terminal {
            let bytes = buffer.split();
            if frames::write(Stream::Out, &bytes).is_err() {
                return Ok(());
            }
            continue;
        }
        while let Some((stream, bytes)) = frames::next(&mut buffer).map_err(CliError::failed)? {
            if frames::write(stream, &bytes).is_err() {
                return Ok(());
            }
        }
    }
}

async fn send_input(mut to: WriteHalf<Upgraded>) {
    let (sender, mut chunks) = mpsc::channel::<Vec<u8>>(CHUNKS_MAX);
    // A blocking read from stdin cannot be cancelled, so it runs on a detached thread.
    std::thread::spawn(move || {
        let mut buffer = vec![0; CHUNK_BYTES];
        while let Ok(read) = std::io::stdin().lock().read(&mut buffer)
            && read > 0
            && sender.blocking_send(buffer[..read].to_vec()).is_ok()
        {}
    });
    while let Some(chunk) = chunks.recv().await {
        if to.write_all(&chunk).await.is_err() {
            return;
        }
    }
    // Signal EOF to the command.
    let _ = to.shutdown().await;
}

/// Sends the terminal size to the exec session, initially and after every resize.
async fn forward_resizes(client: &Client, id: &str) {
    let Ok(mut changes) = signal(SignalKind::window_change()) else { return };
    loop {
        if let Some((columns, rows)) = terminal_size(std::io::stdout()) {
            // Ignore errors: the command may have exited already.
            let _ = client.post(&format!("/exec/{id}/resize?h={rows}&w={columns}"), &Value::Null).await;
        }
        if changes.recv().await.is_none() {
            return;
        }
    }
}

/// Guard that puts the terminal in raw mode and restores the previous mode on drop.
struct RawTerminal(Termios);

impl RawTerminal {
    fn enter() -> Outcome<Self> {
        let failed = |error| CliError::Failed(format!("failed to set up the terminal: {error}"));
        let before = tcgetattr(std::io::stdin()).map_err(failed)?;
        let mut raw = before.clone();
        cfmakeraw(&mut raw);
        tcsetattr(std::io::stdin(), SetArg::TCSANOW, &raw).map_err(failed)?;
        Ok(Self(before))
    }
}

impl Drop for RawTerminal {
    fn drop(&mut self) {
        let _ = tcsetattr(std::io::stdin(), SetArg::TCSANOW, &self.0);
    }
}
