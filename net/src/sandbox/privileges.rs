//! The user and the capabilities of a sandboxed process.

use std::io;

use nix::unistd::{Gid, Uid, setgroups, setresgid, setresuid};
use rustix::process::{DumpableBehavior, set_dumpable_behavior};
use rustix::thread::{
    CapabilitySet, CapabilitySets, remove_capability_from_bounding_set, set_capabilities, set_no_new_privs,
};

/// The user and group ID, from a range that neither distributions nor systemd assign. As `nobody`,
/// the process could be killed by every other program of that user.
pub(super) const ID: u32 = 65523;

pub(super) fn leave_root() -> io::Result<()> {
    for bit in 0..u64::BITS {
        // This fails for unknown capabilities. The set only matters for `exec`, which is denied.
        let _ = remove_capability_from_bounding_set(CapabilitySet::from_bits_retain(1 << bit));
    }

    let (user, group) = (Uid::from_raw(ID), Gid::from_raw(ID));
    setgroups(&[])?;
    setresgid(group, group, group)?;
    Ok(setresuid(user, user, user)?)
}

/// Returns whether this process is root. In a user namespace with a single ID, root is only another
/// name for the ordinary user who created it.
pub(super) fn is_root() -> bool {
    let map = std::fs::read_to_string("/proc/self/uid_map").unwrap_or_default();
    let is_alias = matches!(Vec::from_iter(map.split_whitespace())[..], [_, _, "1"]);
    Uid::effective().is_root() && !is_alias
}

/// Drops all capabilities for good, and hides the memory from core dumps and from the same user.
pub(super) fn drop_all() -> io::Result<()> {
    let none = CapabilitySet::empty();
    set_capabilities(None, CapabilitySets { effective: none, permitted: none, inheritable: none })?;
    set_no_new_privs(true)?;
    Ok(set_dumpable_behavior(DumpableBehavior::NotDumpable)?)
}
