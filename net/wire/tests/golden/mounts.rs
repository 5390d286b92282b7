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

pub(crate) fn implicit() -> Vec<u8> {
    let mount = |source| ImplicitMount { target: "/a".into(), source };
    let implicit_volumes = [("b".into(), mount(ImplicitSource::Anonymous("c".into())))].into();
    let task = Task { implicit_volumes, ..task() };

    let implicit = Some(mount(ImplicitSource::Directory("/d".into())));
    let pin =
        VolumePin { node: node(2), hostname: "h2".into(), is_provisional: false, claim: claim(), implicit };
    codec::encode(&(TaskRecord::of(&task, 0), task, pin), VERSION).unwrap()
}
