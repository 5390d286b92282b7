//! Confines a process to the descriptors that its parent passes to it.
//!
//! The seccomp filter alone denies access to files, new sockets and other processes, and the
//! process does not run without it. The empty root directory and Landlock are second barriers,
//! which not every host provides.

mod filter;
mod log;
mod memory;
mod privileges;
#[cfg(test)]
mod tests;

use std::fmt::Display;
use std::io;
use std::os::fd::RawFd;
use std::process::{Command, Stdio};

use landlock::{
    ABI, Access as _, AccessFs, AccessNet, Ruleset, RulesetAttr as _, RulesetError, RulesetStatus, Scope,
};
use rustix::process::{Signal, chroot, set_parent_process_death_signal};

pub use log::log_pipe;
pub use memory::memory_limit;

/// The only variable that the program may need in order to start.
const LIBRARY_PATH: &str = "LD_LIBRARY_PATH";

/// Keeps this process's environment, which can hold credentials, from a child that calls [`enter`].
pub fn prepare(command: &mut Command) {
    command.env_clear().current_dir("/").stdout(Stdio::null());
    command.envs(std::env::var_os(LIBRARY_PATH).map(|path| (LIBRARY_PATH, path)));
}

/// Confines this process, which must not have started a thread. It keeps the standard streams, and
/// is killed when the thread that spawned it exits.
///
/// # Errors
/// Returns an error if a required restriction is unavailable. The process must then exit.
pub fn enter() -> io::Result<()> {
    require("close inherited descriptors", close_inherited())?;
    // The first runtime creates a socket pair for signals, which later ones share.
    drop(tokio::runtime::Builder::new_current_thread().enable_all().build()?);
    require("limit the memory", memory::restrict())?;

    if privileges::is_root() {
        if let Err(error) = enter_empty_root() {
            tracing::warn!(%error, "failed to give the sandbox an empty root directory");
        }
        require("change the user, which needs CAP_SETUID and CAP_SETGID", privileges::leave_root())?;
    }
    require("drop privileges", privileges::drop_all())?;
    // A change of the user resets this setting.
    set_parent_process_death_signal(Some(Signal::KILL))?;

    match apply_landlock() {
        Ok(RulesetStatus::NotEnforced) => tracing::info!("the kernel has no Landlock for the sandbox"),
        Ok(_) => {}
        Err(error) => tracing::warn!(%error, "failed to apply Landlock to the sandbox"),
    }
    require("filter system calls, which needs a kernel with seccomp", filter::install())
}

fn require(step: &str, result: Result<(), impl Display>) -> io::Result<()> {
    result.map_err(|error| io::Error::other(format!("failed to {step}: {error}")))
}

/// Closes the descriptors that have survived `exec`, except for the standard streams.
fn close_inherited() -> io::Result<()> {
    for entry in std::fs::read_dir("/proc/self/fd")? {
        let fd = entry?.file_name().to_str().and_then(|name| name.parse::<RawFd>().ok());
        let Some(fd) = fd.filter(|fd| *fd > libc::STDERR_FILENO) else { continue };

        // SAFETY: the calls take no pointers. This program opens everything with `FD_CLOEXEC`, so
        // no object owns a descriptor without that flag.
        unsafe {
            if libc::fcntl(fd, libc::F_GETFD) == 0 {
                libc::close(fd);
            }
        }
    }
    Ok(())
}

/// Changes the root to a deleted directory, in which nothing can be created.
fn enter_empty_root() -> io::Result<()> {
    let dir = tempfile::tempdir_in("/run").or_else(|_| tempfile::tempdir())?;
    std::env::set_current_dir(dir.path())?;
    dir.close()?;
    Ok(chroot(".")?)
}

/// Denies all files, TCP ports, abstract sockets and other processes, as far as the kernel can.
fn apply_landlock() -> Result<RulesetStatus, RulesetError> {
    let rules = Ruleset::default()
        .handle_access(AccessFs::from_all(ABI::V6))?
        .handle_access(AccessNet::from_all(ABI::V6))?
        .scope(Scope::from_all(ABI::V6))?;
    Ok(rules.create()?.restrict_self()?.ruleset)
}
