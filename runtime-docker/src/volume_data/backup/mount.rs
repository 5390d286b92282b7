//! Mounts a [`View`] without attaching it to the host's directory tree.
//!
//! Only a file descriptor leads to it. Other programs therefore do not find it, and the kernel
//! removes it when restic exits, even if the daemon has crashed. The daemon must never access it:
//! a process that is killed while it waits for its own file system cannot exit.

#![allow(clippy::disallowed_methods, reason = "the paths are constants")]

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;

use fuser::{Config, Session, SessionACL};
use nix::mount::{MntFlags, MsFlags};
use nix::sched::CloneFlags;
use rustix::process::{getegid, geteuid};
use tokio::sync::oneshot;

use super::remote::RemoteFiles;
use super::view::View;
use crate::volume_data::entry::Handle;

/// Any directory that exists. It is covered only for the mounting thread.
const MOUNT_POINT: &str = "/dev";

/// The root directory of a mounted replica, to be passed as the standard input of
/// [`Self::LAUNCHER`].
pub struct MountRoot(File);

impl MountRoot {
    /// The start of a command line that runs its remaining arguments in the directory. restic needs
    /// `PWD`, because the directory has no other path.
    pub const LAUNCHER: [&str; 4] =
        ["sh", "-c", r#"cd /proc/self/fd/0 && PWD=/proc/self/cwd exec "$@" </dev/null"#, "sh"];
}

impl From<MountRoot> for Stdio {
    fn from(root: MountRoot) -> Self {
        root.0.into()
    }
}

/// Mounts a file system that has `files` in the directory `volume`.
///
/// # Errors
/// If the kernel has no FUSE, or the daemon may not mount file systems.
pub async fn mount(volume: &str, files: Arc<RemoteFiles>) -> io::Result<MountRoot> {
    let volume = volume.to_owned();
    let (sender, mounted) = oneshot::channel();

    std::thread::Builder::new().name("backup-files".into()).spawn(move || {
        match start(View::new(volume, files)) {
            Ok((session, root)) => {
                drop(sender.send(Ok(root)));
                if let Err(error) = session.run() {
                    // If restic was still reading, it fails too.
                    tracing::debug!(%error, "the file system of a backup has ended");
                }
            }
            Err(error) => drop(sender.send(Err(error))),
        }
    })?;
    mounted.await.map_err(io::Error::other)?
}

fn start(view: View) -> io::Result<(Session<View>, MountRoot)> {
    let device = File::options().read(true).write(true).open("/dev/fuse")?;

    // The namespace ends with its thread, so it does not keep the host's other mounts busy.
    let root = std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, || mount_detached(&device))?;
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })?;
    Ok((Session::from_fd(view, device.into(), SessionACL::Owner, Config::default())?, root))
}

/// Moves the calling thread into a new mount namespace.
fn mount_detached(device: &File) -> io::Result<MountRoot> {
    const NONE: Option<&str> = None;
    nix::sched::unshare(CloneFlags::CLONE_NEWNS)?;
    nix::mount::mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_PRIVATE, NONE)?;

    let flags = MsFlags::MS_RDONLY | MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    let options = format!(
        "fd={},rootmode=40000,user_id={},group_id={}",
        device.as_raw_fd(),
        geteuid().as_raw(),
        getegid().as_raw()
    );
    nix::mount::mount(Some("shoal"), MOUNT_POINT, Some("fuse"), flags, Some(options.as_str()))?;

    let root = Handle::open_trusted(Path::new(MOUNT_POINT))?;
    nix::mount::umount2(MOUNT_POINT, MntFlags::MNT_DETACH)?;
    Ok(MountRoot(root.0))
}
