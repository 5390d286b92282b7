//! The mounts that nodes report, and the volumes that stand for them.

use super::*;

const VERSION: ShoalVersion = ShoalVersion::new(0, 4);

pub(crate) fn reported() -> Vec<u8> {
    let kinds = [WritableKind::Named, WritableKind::Anonymous, WritableKind::Bind];
    let backings = [
        Backing::Local,
        Backing::Shared,
        Backing::File,
        Backing::System,
        Backing::Volatile,
        Backing::Unknown,
    ];
    let mount = |(kind, backing)| WritableMount { kind, source: "/a".into(), target: "/b".into(), backing };
    let mounts = kinds.into_iter().cycle().zip(backings).map(mount).collect();
    codec::encode(&ContainerStatus { mounts, ..with_port() }, VERSION).unwrap()
}
