//! A slow link between two groups of hosts. It delays frames in this process, because not every
//! kernel has the `netem` queueing discipline.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::fd::AsRawFd as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};

use super::namespace::Namespace;

const FRAME_BYTES_MAX: usize = 65_536;
/// Maximum number of frames in flight in each direction.
const QUEUE_FRAMES: usize = 4_096;

/// The link between the lab's bridge and a second one. Once it is dropped, the link ends with the
/// next frame.
#[derive(Debug)]
pub struct Wan {
    is_cut: Arc<AtomicBool>,
}

impl Wan {
    pub(super) fn start(switch: &Namespace, far: &[usize], round_trip: Duration) -> Result<Self> {
        let (near_end, far_end) = switch.in_network(|| Ok((open_tap("wan0")?, open_tap("wan1")?)))?;
        let wan = Self { is_cut: Arc::default() };
        wan.carry(near_end.try_clone()?, far_end.try_clone()?, round_trip / 2);
        wan.carry(far_end, near_end, round_trip / 2);
        let ports: String = far.iter().map(|host| format!("ip link set vh{host} master br1\n")).collect();
        switch.script(&format!(
            "ip link add br1 up type bridge\nip link set wan0 master br0 up\nip link set wan1 master br1 up\n{ports}"
        ))?;
        Ok(wan)
    }

    /// Sets whether the link drops all frames.
    pub fn set_cut(&self, is_cut: bool) {
        self.is_cut.store(is_cut, Ordering::Relaxed);
    }

    fn carry(&self, mut from: File, mut to: File, delay: Duration) {
        let (queue, queued) = mpsc::sync_channel::<(Instant, Vec<u8>)>(QUEUE_FRAMES);
        let is_cut = Arc::downgrade(&self.is_cut);
        thread::spawn(move || {
            let mut frame = vec![0; FRAME_BYTES_MAX];
            while let (Ok(length), Some(is_cut)) = (from.read(&mut frame), is_cut.upgrade()) {
                if !is_cut.load(Ordering::Relaxed) {
                    let _ = queue.try_send((Instant::now() + delay, frame[..length].to_vec()));
                }
            }
        });
        thread::spawn(move || {
            for (due, frame) in queued {
                thread::sleep(due.saturating_duration_since(Instant::now()));
                // A frame is lost if the device is not up yet.
                let _ = to.write_all(&frame);
            }
        });
    }
}

/// Creates a TAP device in the calling thread's network namespace.
fn open_tap(name: &str) -> Result<File> {
    let file = File::options().read(true).write(true).open("/dev/net/tun")?;
    // SAFETY: `ifreq` is plain data, for which all zeros is a valid value.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    request.ifr_name.iter_mut().zip(name.bytes()).for_each(|(to, from)| *to = from as libc::c_char);
    request.ifr_ifru.ifru_flags = (libc::IFF_TAP | libc::IFF_NO_PI) as libc::c_short;
    // SAFETY: the descriptor is open, and `TUNSETIFF` takes a pointer to an `ifreq`.
    if unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, &raw mut request) } < 0 {
        return Err(io::Error::last_os_error())
            .with_context(|| format!("failed to create TAP device {name}"));
    }
    Ok(file)
}
