//! The parts of recovery points and takeovers that version 0.4 has added.

use std::time::Duration;

use shoal_model::{VolumeId, VolumeStamp};
use shoal_state::protection::*;
use shoal_state::storage::{Preflight, Replacement, TargetDirectory};
use shoal_wire::v1::VolumeCall;

use super::*;

pub(crate) fn takeovers() -> Vec<u8> {
    let stamp = VolumeStamp::new(VolumeId::from_u128(1));
    let points = [Consistency::Consistent, Consistency::Inconsistent].map(|consistency| RecoveryPoint {
        stamp,
        at: Timestamp(2),
        content: 3,
        bytes: 4,
        has_files: false,
        pause: Duration::ZERO,
        consistency,
        kept_at: Some(Timestamp(5)),
    });
    let revert = Takeover {
        node: node(1),
        data: TakeoverData::Restored("a".into()),
        stamp,
        replaced_name: "b".into(),
        previous: Some(PreviousData { node: node(2), stamp, first_generation: 6 }),
        reverts: Some("c".into()),
        directories: [("i".to_owned(), "/j".to_owned())].into(),
    };
    let record = VolumeProtection { reverted: Some("d".into()), ..VolumeProtection::default() };
    let call = VolumeCall::Preflight(Preflight {
        replacements: vec![Replacement {
            volume: "e".into(),
            replica: Some(stamp),
            accepts_inconsistent: true,
        }],
        directories: [("g".to_owned(), TargetDirectory { path: "/h".into(), bytes: 7 })].into(),
        host_paths: ["/f".to_owned()].into(),
    });
    codec::encode(&(points, revert, record, call), ShoalVersion::new(0, 4)).unwrap()
}
