//! The overlay's TUN device. `tun_rs` creates it, but cannot adopt an inherited device with offloads.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use shoal_model::{OVERLAY_MTU, TUNNEL_DEVICE};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tun_rs::{DeviceBuilder, SyncDevice};

use crate::handover::{self, Inherit, Inheritable};
use crate::host::namespace::Namespace;

/// Opens the device in the calling thread's namespace, and creates it if necessary. It is persistent,
/// so that packets are dropped silently while no daemon reads them, and TCP retransmits them.
pub(super) fn attach() -> io::Result<SyncDevice> {
    // The tunnel carries packets of any size, so the MTU need not leave room for headers.
    let device = DeviceBuilder::new().name(TUNNEL_DEVICE).mtu(OVERLAY_MTU).offload(true).build_sync()?;
    device.persist()?;
    Ok(device)
}

/// A TUN device whose packets start with a virtio header.
#[derive(Debug)]
pub(super) struct Device(AsyncFd<File>);

impl Device {
    /// Opens the device, or takes it over with its queued packets. Must be called inside the runtime
    /// that reads from it.
    pub(super) fn open(namespace: &Namespace) -> io::Result<Inheritable<Self>> {
        handover::open(&format!("tun {}", namespace.id()), || {
            let device = namespace.enter(attach)?;
            device.set_nonblocking(true)?;
            Self::inherit(device.as_fd().try_clone_to_owned()?)
        })
    }

    /// Waits for a packet. Fails if the device has been deleted.
    pub(super) async fn recv(&self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.async_io(Interest::READABLE | Interest::ERROR, |mut file| file.read(buffer)).await
    }

    pub(super) fn try_recv(&self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.try_io(Interest::READABLE, |mut file| file.read(buffer))
    }

    pub(super) fn try_send(&self, packet: &[u8]) -> io::Result<()> {
        self.0.get_ref().write(packet).map(drop)
    }

    pub(super) async fn send(&self, packet: &[u8]) -> io::Result<usize> {
        self.0.async_io(Interest::WRITABLE, |mut file| file.write(packet)).await
    }
}

impl AsFd for Device {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.get_ref().as_fd()
    }
}

impl Inherit for Device {
    fn inherit(fd: OwnedFd) -> io::Result<Self> {
        // SAFETY: the file owns its descriptor and is never replaced inside the `AsyncFd`.
        Ok(Self(unsafe { AsyncFd::register(File::from(fd)) }?))
    }
}
