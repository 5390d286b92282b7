//! Returns a group to its previous data after a failed takeover.
//!
//! A revert is itself a takeover, with a later generation. It therefore survives restarts, and a
//! delayed call for the failed one has no effect. It loses nothing, because no task starts before
//! all volumes of a takeover are in place.

use std::collections::BTreeMap;

use shoal_model::{FoundCopy, Timestamp, VolumeClaim};

use super::group::Group;
use crate::storage::CopyCause;
use crate::store::{State, Write};
use crate::tables::protection::{PreviousData, ProtectionChange, Takeover, TakeoverData};

/// Returns the data of a volume, unless its node is known to have lost it.
pub(super) fn previous_data(state: &State, name: &str) -> Option<PreviousData> {
    let group = Group::of(state, name)?;
    let node = group.source;
    let is_held = group.services.iter().any(|service| state.is_held(service.id));
    let volume = state.volume(name).filter(|volume| !is_held && volume.fault_on(node).is_none())?;

    let stamp = volume.found_on(node).stamp()?;
    Some(PreviousData { node, stamp, first_generation: state.protection().of(name).lineage_of(stamp).first })
}

/// Returns the unfinished takeovers of a volume and of the others in its group, by volume.
#[must_use]
pub fn joint_takeovers<'a>(state: &'a State, volume: &str) -> BTreeMap<String, &'a Takeover> {
    let volumes = Group::of(state, volume).map_or_else(|| [volume.to_owned()].into(), |group| group.volumes);
    volumes.into_iter().filter_map(|name| state.protection().takeover(&name).map(|it| (name, it))).collect()
}

/// Returns the write that reverts the takeover of a volume, or `None` if there is nothing to go back
/// to.
#[must_use]
pub fn revert(state: &State, name: &str, cause: &str, now: Timestamp) -> Option<Write> {
    let failed = state.protection().takeover(name).filter(|takeover| takeover.reverts.is_none())?;
    let previous = failed.previous?;

    // Only the takeover's own node has a reason to rename the data.
    let claim = VolumeClaim { stamp: Some(failed.stamp), origin: Some(FoundCopy::Stamped(previous.stamp)) };
    if previous.node != failed.node {
        claim.check(state.volume(name)?.found_on(previous.node)).ok()?;
    }

    let takeover = Takeover {
        node: previous.node,
        data: TakeoverData::Restored(failed.replaced_name.clone()),
        stamp: failed.stamp.next_generation(),
        replaced_name: CopyCause::Failed.name(name, now),
        previous: Some(previous),
        reverts: Some(cause.to_owned()),
        directories: failed.directories.clone(),
    };
    Some(ProtectionChange::TakeOver { takeover, continues: true }.of(name))
}
