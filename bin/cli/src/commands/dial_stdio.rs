//! `shoal dial-stdio`: connects stdin and stdout to a node's socket. Clients run it through ssh.

use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use crate::connection::default_socket;
use crate::error::{CliError, Outcome};

pub(crate) fn run(socket: Option<PathBuf>) -> Outcome {
    let path = socket.unwrap_or_else(default_socket);
    let failed = |error| CliError::Failed(format!("failed to connect to {}: {error}", path.display()));
    let node = UnixStream::connect(&path).map_err(failed)?;
    let requests = node.try_clone().map_err(failed)?;
    std::thread::spawn(move || {
        let _ = copy(io::stdin(), &requests);
        // The output of an exec session continues after its input has ended.
        let _ = requests.shutdown(Shutdown::Write);
    });
    copy(&node, io::stdout()).map_err(|error| CliError::Failed(format!("the connection failed: {error}")))
}

/// Copies without buffering. `io::copy` would use `splice`, which locks a pipe while it waits for the
/// socket, so that sshd could not read the data already written.
fn copy(mut from: impl Read, mut to: impl Write) -> io::Result<()> {
    let mut buffer = vec![0; 64 << 10];
    loop {
        match from.read(&mut buffer) {
            Ok(0) => return Ok(()),
            Ok(length) => to.write_all(&buffer[..length]).and_then(|()| to.flush())?,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}
