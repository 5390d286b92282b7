//! Intercepts the system calls that make a change durable, with a seccomp filter.
//!
//! The filter reports each call to a supervising thread, which lets it continue or fail. The programs
//! under test need no support for this. See `seccomp_unotify(2)`.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd, RawFd};
use std::os::unix::fs::FileExt as _;
use std::sync::mpsc;
use std::thread;

use anyhow::{Context as _, Result, anyhow};
use rustix::event::{PollFd, PollFlags, poll};

/// How a call names its file.
#[derive(Debug, Clone, Copy)]
enum Operand {
    Descriptor,
    /// The argument with this index points to a path.
    Path(usize),
}

const CALLS: &[(libc::c_long, &str, Operand)] = &[
    (libc::SYS_fsync, "fsync", Operand::Descriptor),
    (libc::SYS_fdatasync, "fdatasync", Operand::Descriptor),
    (libc::SYS_syncfs, "syncfs", Operand::Descriptor),
    (libc::SYS_renameat, "rename", Operand::Path(1)),
    (libc::SYS_renameat2, "rename", Operand::Path(1)),
    (libc::SYS_unlinkat, "unlink", Operand::Path(1)),
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_rename, "rename", Operand::Path(0)),
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_unlink, "unlink", Operand::Path(0)),
];

/// A call that waits for its verdict.
#[derive(Debug)]
pub(super) struct Call(libc::seccomp_notif);

#[derive(Debug, Clone, Copy)]
pub(super) enum Verdict {
    Continue,
    /// The call does nothing, and returns this error number.
    Fail(i32),
}

impl Call {
    /// Returns the ID of the calling thread in this process's PID namespace.
    pub(super) fn thread(&self) -> u32 {
        self.0.pid
    }

    /// Returns the name of the call and its file, such as `fsync /var/lib/shoal`.
    pub(super) fn describe(&self) -> String {
        let (thread, arguments) = (self.thread(), self.0.data.args);
        let Some((_, name, operand)) = CALLS.iter().find(|call| call.0 == libc::c_long::from(self.0.data.nr))
        else {
            return format!("system call {}", self.0.data.nr);
        };

        let file = match *operand {
            Operand::Descriptor => fs::read_link(format!("/proc/{thread}/fd/{}", arguments[0]))
                .map(|it| it.display().to_string()),
            Operand::Path(index) => read_string(thread, arguments[index]),
        };
        format!("{name} {}", file.unwrap_or_else(|error| error.to_string()))
    }
}

fn read_string(thread: u32, address: u64) -> io::Result<String> {
    let mut bytes = [0; 256];
    File::open(format!("/proc/{thread}/mem"))?.read_at(&mut bytes, address)?;

    let text = bytes.split(|&byte| byte == 0).next().unwrap_or_default();
    Ok(String::from_utf8_lossy(text).into_owned())
}

/// Runs `work` on a new thread. `judge` decides about the calls of that thread and of every process
/// that it starts, for as long as any of them lives.
///
/// # Errors
/// Returns an error if `work` fails, or the filter cannot be installed, which needs root.
pub(super) fn intercept<T: Send>(
    judge: impl FnMut(&Call) -> Verdict + Send + 'static,
    work: impl FnOnce() -> Result<T> + Send,
) -> Result<T> {
    // The supervisor starts first, because it would otherwise inherit the filter.
    let (sender, receiver) = mpsc::sync_channel(1);
    thread::spawn(move || receiver.recv().map(|listener| supervise(&listener, judge)));

    let filtered = || {
        let listener = install_filter().context("failed to install the seccomp filter")?;
        sender.send(listener).context("the supervisor has ended")?;
        work()
    };
    thread::scope(|scope| {
        scope.spawn(filtered).join().map_err(|_| anyhow!("the filtered thread panicked"))?
    })
}

/// Installs the filter for this thread, and returns the descriptor that reports its calls.
fn install_filter() -> io::Result<OwnedFd> {
    let instruction = |code: u32, skip_unless_equal, k| libc::sock_filter {
        code: code as u16,
        jt: 0,
        jf: skip_unless_equal,
        k,
    };

    // The number of the call is the first field of `seccomp_data`.
    let mut filter = vec![instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0)];
    for &(number, ..) in CALLS {
        filter.push(instruction(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, 1, number as u32));
        filter.push(instruction(libc::BPF_RET | libc::BPF_K, 0, libc::SECCOMP_RET_USER_NOTIF));
    }
    filter.push(instruction(libc::BPF_RET | libc::BPF_K, 0, libc::SECCOMP_RET_ALLOW));

    let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
    let (operation, flags) = (libc::SECCOMP_SET_MODE_FILTER, libc::SECCOMP_FILTER_FLAG_NEW_LISTENER);

    // SAFETY: `program` points to `len` instructions, which outlive the call.
    let listener = unsafe { libc::syscall(libc::SYS_seccomp, operation, flags, &raw const program) };
    if listener < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the kernel has just created this descriptor.
    Ok(unsafe { OwnedFd::from_raw_fd(listener as RawFd) })
}

/// Answers calls until no thread has the filter any more.
fn supervise(listener: &OwnedFd, mut judge: impl FnMut(&Call) -> Verdict) {
    loop {
        let mut ready = [PollFd::new(listener, PollFlags::IN)];
        if poll(&mut ready, None).is_err() {
            continue;
        }
        if !ready[0].revents().contains(PollFlags::IN) {
            return;
        }

        // SAFETY: the structure is plain data, and the kernel requires it to be zero.
        let mut call = Call(unsafe { std::mem::zeroed() });
        // SAFETY: the request takes a pointer to a `seccomp_notif`. It fails if the caller has died.
        if unsafe { libc::ioctl(listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_RECV, &raw mut call.0) } < 0 {
            continue;
        }

        let (error, flags) = match judge(&call) {
            Verdict::Continue => (0, libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE as u32),
            Verdict::Fail(number) => (-number, 0),
        };
        let mut response = libc::seccomp_notif_resp { id: call.0.id, val: 0, error, flags };
        // SAFETY: the request takes a pointer to a `seccomp_notif_resp`.
        unsafe { libc::ioctl(listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_SEND, &raw mut response) };
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn verdict_decides_about_the_call_of_a_child_process() {
        let dir = tempfile::tempdir().unwrap();
        let [kept, removed] = ["kept", "removed"].map(|name| dir.path().join(name));
        [&kept, &removed].into_iter().try_for_each(|file| fs::write(file, "")).unwrap();

        let fails = format!("unlink {}", kept.display());
        let judge = move |call: &Call| {
            if call.describe() == fails { Verdict::Fail(libc::EIO) } else { Verdict::Continue }
        };
        let output = intercept(judge, || Ok(Command::new("rm").args([&kept, &removed]).output()?)).unwrap();

        assert!(!output.status.success() && kept.exists() && !removed.exists(), "{output:?}");
    }
}
