//! Code specific to Linux, macOS or Windows: terminals, signals, files and local sockets.
//!
//! `unix` and `windows` have the same items. Outside this module, only the code for a node on the
//! same machine may use the interfaces of one system.

mod signal;
#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::path::Path;
use std::process::Stdio;

pub(crate) use signal::Signal;
#[cfg(unix)]
pub(crate) use unix::*;
#[cfg(windows)]
pub(crate) use windows::*;

/// Creates a file for secrets, which must not exist yet.
pub(crate) fn create_private(path: &Path) -> io::Result<File> {
    create_with_mode(path, 0o600)
}

/// Returns whether this session can open a browser.
pub(crate) fn has_desktop() -> bool {
    cfg!(any(windows, target_os = "macos"))
        || ["DISPLAY", "WAYLAND_DISPLAY"].into_iter().any(|name| std::env::var_os(name).is_some())
}

/// Opens a file in its default application.
pub(crate) fn open_document(path: impl AsRef<OsStr>) -> io::Result<()> {
    let program = match std::env::consts::OS {
        "macos" => "open",
        "windows" => "explorer",
        _ => "xdg-open",
    };

    let mut opener = tokio::process::Command::new(program);
    opener.arg(path).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().map(drop)
}
