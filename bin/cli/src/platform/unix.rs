//! Linux and macOS.

use std::fs::{DirBuilder, File, Metadata};
use std::io::{self, stdin};
use std::os::fd::AsFd;
use std::os::unix::fs::{DirBuilderExt as _, FileTypeExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;

use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};
use tokio::net::UnixStream;
use tokio::signal::unix::{Signal as Listener, SignalKind, signal};

use super::signal::Signal;

/// The variable with the user's home directory.
pub(crate) const HOME_VARIABLE: &str = "HOME";

/// Runs the program's main function.
pub(crate) fn run_main<T>(main: impl FnOnce() -> T) -> T {
    main()
}

/// Creates a file, which must not exist yet. The umask applies to `mode`.
pub(crate) fn create_with_mode(path: &Path, mode: u32) -> io::Result<File> {
    File::options().read(true).write(true).create_new(true).mode(mode).open(path)
}

/// Returns the mode of a file, if the system has modes.
pub(crate) fn file_mode(status: &Metadata) -> Option<u32> {
    Some(status.mode())
}

/// Returns the IDs of a file's user and group, if the system has them.
pub(crate) fn file_owner(status: &Metadata) -> Option<(u32, u32)> {
    Some((status.uid(), status.gid()))
}

pub(crate) async fn connect_socket(path: &Path) -> io::Result<UnixStream> {
    UnixStream::connect(path).await
}

/// Returns a directory that only this user can access. Its path is short, as sockets require.
pub(crate) fn ssh_control_directory() -> Option<String> {
    let user = nix::unistd::geteuid().as_raw();
    let path = format!("/tmp/shoal-ssh-{user}");
    let _ = DirBuilder::new().mode(0o700).create(&path);
    let found = std::fs::symlink_metadata(&path).ok()?;
    (found.is_dir() && found.uid() == user && found.mode() & 0o077 == 0).then_some(path)
}

/// Returns whether the input is a pipe or a file, and not a terminal or `/dev/null`.
pub(crate) fn has_redirected_input() -> bool {
    !std::fs::metadata("/dev/stdin").is_ok_and(|it| it.file_type().is_char_device())
}

/// Returns the terminal's columns and rows, or `None` if `descriptor` is not a terminal.
pub(crate) fn terminal_size(descriptor: impl AsFd) -> Option<(u16, u16)> {
    let size = rustix::termios::tcgetwinsize(descriptor).ok()?;
    (size.ws_col > 0).then_some((size.ws_col, size.ws_row))
}

/// A changed mode of the terminal. Dropping it restores the previous one.
pub(crate) struct TerminalMode(Termios);

impl TerminalMode {
    /// Passes every key on at once and unchanged.
    pub(crate) fn raw() -> io::Result<Self> {
        Self::enter(Termios::make_raw)
    }

    pub(crate) fn without_echo() -> io::Result<Self> {
        Self::enter(|mode| mode.local_modes.remove(LocalModes::ECHO))
    }

    fn enter(change: impl FnOnce(&mut Termios)) -> io::Result<Self> {
        let before = tcgetattr(stdin())?;
        let mut mode = before.clone();
        change(&mut mode);

        tcsetattr(stdin(), OptionalActions::Now, &mode)?;
        Ok(Self(before))
    }
}

impl Drop for TerminalMode {
    fn drop(&mut self) {
        let _ = tcsetattr(stdin(), OptionalActions::Now, &self.0);
    }
}

/// The changes of the terminal's size.
pub(crate) struct Resizes(Listener);

impl Resizes {
    pub(crate) fn new() -> io::Result<Self> {
        signal(SignalKind::window_change()).map(Self)
    }

    pub(crate) async fn next(&mut self) {
        self.0.recv().await;
    }
}

/// The requests to interrupt or terminate this process, which no longer end it.
pub(crate) struct Signals {
    interrupt: Listener,
    terminate: Listener,
}

impl Signals {
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self { interrupt: signal(SignalKind::interrupt())?, terminate: signal(SignalKind::terminate())? })
    }

    pub(crate) async fn next(&mut self) -> Signal {
        tokio::select! {
            _ = self.interrupt.recv() => Signal::Interrupt,
            _ = self.terminate.recv() => Signal::Terminate,
        }
    }
}

/// Listens for the closing of the terminal. It is not among the [`Signals`], because that would
/// override `nohup`.
pub(crate) fn hangups() -> io::Result<Listener> {
    signal(SignalKind::hangup())
}
