//! Keeps the socket of a stopped relay working for the containers that mount it.
//!
//! A mount refers to the file and not to its path, and no other listener can be bound to that file.
//! A helper process therefore inherits the listener, and exits after the last such container.

use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;
use std::{fs, io};

use shoal_runtime_docker::socket::file_id;
use tokio::net::UnixListener;

use super::accept;
use super::engine::forward;

/// Internal subcommand that runs the helper. Its arguments are the engine's socket, and the device
/// and the inode of the relay's. Its standard input is the listener.
pub const DRAIN_SOCKET: &str = "drain-socket";
const SCAN_INTERVAL: Duration = Duration::from_secs(30);

/// Starts the helper if a container mounts `file`, which must already have been unlinked.
pub(super) fn start_if_mounted(listener: UnixListener, file: (u64, u64), engine: &Path) -> io::Result<()> {
    if !is_mounted(Path::new("/proc"), file) {
        return Ok(());
    }
    tracing::info!("leaving a helper process for the containers that mount the socket");

    let (device, inode) = file;
    // `/proc/self/exe` is the running binary, even after an upgrade has replaced the file.
    Command::new("/proc/self/exe")
        .arg0("node")
        .arg(DRAIN_SOCKET)
        .arg(engine)
        .args([device.to_string(), inode.to_string()])
        .stdin(OwnedFd::from(listener.into_std()?))
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .process_group(0)
        .spawn()
        .map(drop)
}

/// Runs the helper.
///
/// # Errors
/// Fails if the arguments or the standard input are invalid.
pub fn drain_socket(engine: &Path, device: &str, inode: &str) -> anyhow::Result<()> {
    let file: (u64, u64) = (device.parse()?, inode.parse()?);
    let listener = io::stdin().as_fd().try_clone_to_owned()?;

    actix_rt::System::new().block_on(async {
        let listener = UnixListener::from_std(listener.into())?;
        let serving = accept(&listener, |client| {
            let engine = engine.to_owned();
            async move { forward(client, &engine).await }
        });
        let unmounted = tokio::task::spawn_blocking(move || {
            while is_mounted(Path::new("/proc"), file) {
                std::thread::sleep(SCAN_INTERVAL);
            }
        });

        tokio::select! {
            biased;
            _ = unmounted => {}
            () = serving => {}
        }
        anyhow::Ok(())
    })
}

pub(super) fn is_mounted(proc: &Path, file: (u64, u64)) -> bool {
    fs::read_dir(proc).into_iter().flatten().flatten().any(|process| {
        let root = process.path().join("root");
        let mounts = fs::read(process.path().join("mountinfo")).unwrap_or_default();
        let mounts = String::from_utf8_lossy(&mounts);

        mounts.lines().filter_map(unlinked_mount).any(|target| file_id(&root.join(target)) == Some(file))
    })
}

/// Returns the relative mount point in a line of `mountinfo` if its source has been unlinked. Other
/// mounts are not examined, because a network file system can hang.
fn unlinked_mount(line: &str) -> Option<&str> {
    let mut fields = line.split(' ').skip(3);
    let (source, target) = (fields.next()?, fields.next()?);

    target.strip_prefix('/').filter(|_| source.ends_with("//deleted"))
}
