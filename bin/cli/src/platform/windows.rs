//! Windows. The Unix versions of the items describe their purpose.

use std::fs::{File, Metadata};
use std::io::{self, IsTerminal, stdin, stdout};
use std::path::Path;
use std::time::Duration;

use crossterm_winapi::{ConsoleMode, Handle};
use ratatui::crossterm::{ansi_support, terminal};
use tokio::signal::windows::{CtrlBreak, CtrlC, CtrlClose, ctrl_break, ctrl_c, ctrl_close};

use super::signal::Signal;

pub(crate) const HOME_VARIABLE: &str = "USERPROFILE";

/// The size of the main thread's stack on Linux. Windows gives that thread only 1 MiB.
const STACK_BYTES: usize = 8 << 20;
/// A console reports a resize only among its input, which belongs to the container.
const RESIZE_INTERVAL: Duration = Duration::from_millis(250);

// The input flags of `SetConsoleMode`.
const PROCESSED_INPUT: u32 = 0x1;
const LINE_INPUT: u32 = 0x2;
const ECHO_INPUT: u32 = 0x4;
const VIRTUAL_TERMINAL_INPUT: u32 = 0x200;

pub(crate) fn run_main<T: Send>(main: impl FnOnce() -> T + Send) -> T {
    // This also enables escape sequences in the console.
    ansi_support::supports_ansi();

    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().stack_size(STACK_BYTES).spawn_scoped(scope, main);
        let result = thread.expect("a new process should be able to start a thread").join();
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// The file inherits the access rights of its directory, which are private in a user's profile.
pub(crate) fn create_with_mode(path: &Path, _mode: u32) -> io::Result<File> {
    File::create_new(path)
}

pub(crate) fn file_mode(_status: &Metadata) -> Option<u32> {
    None
}

pub(crate) fn file_owner(_status: &Metadata) -> Option<(u32, u32)> {
    None
}

pub(crate) async fn connect_socket(_path: &Path) -> io::Result<tokio::io::Empty> {
    Err(io::Error::new(io::ErrorKind::Unsupported, "Unix sockets are not supported on Windows"))
}

/// OpenSSH for Windows cannot share a login.
pub(crate) fn ssh_control_directory() -> Option<String> {
    None
}

pub(crate) fn has_redirected_input() -> bool {
    !stdin().is_terminal()
}

pub(crate) fn terminal_size(stream: impl IsTerminal) -> Option<(u16, u16)> {
    stream.is_terminal().then(terminal::size)?.ok().filter(|(columns, _)| *columns > 0)
}

pub(crate) struct TerminalMode {
    console: ConsoleMode,
    before: u32,
}

impl TerminalMode {
    /// Unlike crossterm's raw mode, this one turns the arrow keys into escape sequences.
    pub(crate) fn raw() -> io::Result<Self> {
        Self::enter(|mode| (mode & !(PROCESSED_INPUT | LINE_INPUT | ECHO_INPUT)) | VIRTUAL_TERMINAL_INPUT)
    }

    pub(crate) fn without_echo() -> io::Result<Self> {
        Self::enter(|mode| mode & !ECHO_INPUT)
    }

    fn enter(change: impl FnOnce(u32) -> u32) -> io::Result<Self> {
        let console = ConsoleMode::from(Handle::current_in_handle()?);
        let before = console.mode()?;

        console.set_mode(change(before))?;
        Ok(Self { console, before })
    }
}

impl Drop for TerminalMode {
    fn drop(&mut self) {
        let _ = self.console.set_mode(self.before);
    }
}

pub(crate) struct Resizes {
    size: Option<(u16, u16)>,
}

impl Resizes {
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self { size: terminal_size(stdout()) })
    }

    pub(crate) async fn next(&mut self) {
        let before = self.size;
        while self.size == before {
            tokio::time::sleep(RESIZE_INTERVAL).await;
            self.size = terminal_size(stdout());
        }
    }
}

pub(crate) struct Signals {
    interrupt: CtrlC,
    terminate: CtrlBreak,
}

impl Signals {
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self { interrupt: ctrl_c()?, terminate: ctrl_break()? })
    }

    pub(crate) async fn next(&mut self) -> Signal {
        tokio::select! {
            _ = self.interrupt.recv() => Signal::Interrupt,
            _ = self.terminate.recv() => Signal::Terminate,
        }
    }
}

pub(crate) fn hangups() -> io::Result<CtrlClose> {
    ctrl_close()
}
