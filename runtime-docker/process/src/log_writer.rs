//! The helper process that writes task output to size-limited files.
//!
//! Tasks keep running while the Shoal daemon (the node) is down, so it cannot read their output
//! itself. The output must also neither fill the disk nor block the task. All tasks therefore write
//! to pipes that one helper process reads. The node passes the read ends over a socket, which is
//! the helper's stdin. The helper exits once the node has exited and every pipe is closed.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ffi::{CStr, OsStr};
use std::io::{self, IoSlice, IoSliceMut, PipeReader, PipeWriter, Read as _};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use rustix::buffer::spare_capacity;
use rustix::cmsg_space;
use rustix::event::epoll;
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, SocketFlags, SocketType, recvmsg, sendmsg, socketpair,
};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use shoal_model::TaskId;
use tokio::process::Command;

use crate::log_file::{self, LogFile};

/// Log file names, in the order in which the pipes are passed.
const FILES: [&str; 2] = ["stdout.log", "stderr.log"];
/// Buffer size for the name of a task's directory.
const NAME_BYTES_MAX: usize = 255;
/// Read buffer size, equal to the default pipe capacity.
const READ_BYTES: usize = 65_536;
/// Process name shown by `ps`. It differs from the node's, so that `pkill` on the node's name does
/// not kill the helper, which would break the tasks' output pipes.
const NAME: &CStr = c"shoal-logs";

/// The node's handle to the helper process.
#[derive(Debug)]
pub(crate) struct LogWriter {
    /// Command line that runs [`write_logs`], without the directory argument.
    program: Vec<String>,
    dir: PathBuf,
    socket: Mutex<Option<OwnedFd>>,
}

impl LogWriter {
    /// Creates the handle. The helper is started with the first task.
    pub(crate) fn new(program: Vec<String>, dir: &Path) -> Self {
        Self { program, dir: dir.to_path_buf(), socket: Mutex::default() }
    }

    /// Returns the pipes for a task's stdout and stderr. The task's directory must exist.
    pub(crate) fn pipes(&self, task: TaskId) -> io::Result<[PipeWriter; 2]> {
        for name in FILES {
            log_file::create(&self.dir.join(task.to_string()).join(name))?;
        }
        let ((output, to_output), (errors, to_errors)) = (io::pipe()?, io::pipe()?);
        let ends = [output, errors];
        let mut socket = self.socket.lock();
        // Start a new helper if there is none or it was killed.
        let sent = socket.as_ref().is_some_and(|socket| send(socket, task, &ends).is_ok());
        if !sent {
            let new = self.spawn()?;
            send(&new, task, &ends)?;
            *socket = Some(new);
        }
        Ok([to_output, to_errors])
    }

    fn spawn(&self) -> io::Result<OwnedFd> {
        let (ours, theirs) =
            socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        let [program, arguments @ ..] = &self.program[..] else {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "no log writer program is configured"));
        };
        let mut command = std::process::Command::new(program);
        // Use a separate process group so that terminal signals for the node do not reach the
        // helper. Clear the environment, which may contain the node's secrets.
        command.arg0(OsStr::from_bytes(NAME.to_bytes()));
        command.args(arguments).arg(&self.dir).env_clear().current_dir("/").process_group(0);
        command.stdin(Stdio::from(theirs)).stdout(Stdio::null()).stderr(Stdio::null());
        // SAFETY: between fork and exec, the closure only resets the priority inherited from the
        // node.
        unsafe {
            command.pre_exec(|| {
                libc::setpriority(libc::PRIO_PROCESS, 0, 0);
                Ok(())
            });
        }
        // tokio reaps the dropped child when it exits.
        Command::from(command).kill_on_drop(false).spawn()?;
        Ok(ours)
    }
}

fn send(socket: &OwnedFd, task: TaskId, ends: &[PipeReader; 2]) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(2))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    let ends = ends.each_ref().map(|end| end.as_fd());
    control.push(SendAncillaryMessage::ScmRights(&ends));
    let name = task.to_string();
    // Do not block, or a hung helper would hang the node.
    sendmsg(
        socket,
        &[IoSlice::new(name.as_bytes())],
        &mut control,
        SendFlags::NOSIGNAL | SendFlags::DONTWAIT,
    )?;
    Ok(())
}

/// Runs the log writer for the task directories in `dir`. Returns once the node has closed stdin
/// and all pipes that it sent are closed.
///
/// # Errors
/// Returns an error if stdin is not the node's socket or an epoll call fails.
pub fn write_logs(dir: &Path) -> io::Result<()> {
    prepare();
    let node = io::stdin().as_fd().try_clone_to_owned()?;
    let mut streams =
        Streams { epoll: epoll::create(epoll::CreateFlags::CLOEXEC)?, open: BTreeMap::new(), last: 0 };
    epoll::add(&streams.epoll, &node, epoll::EventData::new_u64(0), epoll::EventFlags::IN)?;
    let mut node = Some(node);
    let (mut buffer, mut events) = (vec![0; READ_BYTES], Vec::with_capacity(64));
    while node.is_some() || !streams.open.is_empty() {
        match epoll::wait(&streams.epoll, spare_capacity(&mut events), None) {
            Err(rustix::io::Errno::INTR) => continue,
            waited => drop(waited?),
        }
        for event in events.drain(..) {
            match (event.data.u64(), &node) {
                (0, Some(socket)) => match receive(socket) {
                    Some((name, ends)) => streams.add(&dir.join(name), ends),
                    None => {
                        let _ = epoll::delete(&streams.epoll, socket);
                        node = None;
                    }
                },
                (stream, _) => streams.pass(stream, &mut buffer),
            }
        }
    }
    Ok(())
}

/// Sets the process name, raises the file limit and ignores termination signals. On host shutdown
/// all processes get SIGTERM at once, and the tasks' final output must still be written.
fn prepare() {
    let _ = nix::sys::prctl::set_name(NAME);
    // SAFETY: `SIG_IGN` installs no handler.
    unsafe {
        for signal in [libc::SIGTERM, libc::SIGINT, libc::SIGHUP] {
            libc::signal(signal, libc::SIG_IGN);
        }
    }
    // Each task needs four descriptors, so the default soft limit would soon be reached.
    let limit = getrlimit(Resource::Nofile);
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
}

/// Receives a task's directory name and pipes. Returns `None` once the node has closed the socket.
fn receive(socket: &OwnedFd) -> Option<(String, Vec<OwnedFd>)> {
    let mut name = [0; NAME_BYTES_MAX];
    let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(2))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let received =
        recvmsg(socket, &mut [IoSliceMut::new(&mut name)], &mut control, RecvFlags::CMSG_CLOEXEC).ok()?;
    let ends = control.drain().flat_map(|message| match message {
        RecvAncillaryMessage::ScmRights(ends) => ends.collect(),
        _ => Vec::new(),
    });
    let ends = ends.collect();
    let name = std::str::from_utf8(&name[..received.bytes]).ok().filter(|name| !name.is_empty())?;
    Some((name.to_owned(), ends))
}

/// The open pipes and their log files.
struct Streams {
    epoll: OwnedFd,
    open: BTreeMap<u64, (PipeReader, Option<LogFile>)>,
    /// Last assigned epoll token. Token 0 is the node's socket.
    last: u64,
}

impl Streams {
    fn add(&mut self, task: &Path, ends: Vec<OwnedFd>) {
        for (end, name) in ends.into_iter().zip(FILES) {
            self.last += 1;
            let data = epoll::EventData::new_u64(self.last);
            if epoll::add(&self.epoll, &end, data, epoll::EventFlags::IN).is_ok() {
                // Keep reading even without a log file, or SIGPIPE would kill the task on its next
                // write.
                self.open.insert(self.last, (end.into(), LogFile::open(task.join(name)).ok()));
            }
        }
    }

    /// Copies available data to the log file, or closes the pipe at EOF.
    fn pass(&mut self, stream: u64, buffer: &mut [u8]) {
        let Some((end, file)) = self.open.get_mut(&stream) else { return };
        match end.read(buffer) {
            Ok(bytes) if bytes > 0 => {
                if let Some(file) = file {
                    file.write(&buffer[..bytes]);
                }
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            _ => {
                let _ = epoll::delete(&self.epoll, &*end);
                self.open.remove(&stream);
            }
        }
    }
}
