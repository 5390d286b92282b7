//! Fuzzes the decoding of snapshots and log commands. After a decoded command is applied to a
//! decoded state, the state must still encode and decode to the same value.
#![no_main]

use libfuzzer_sys::fuzz_target;
use shoal_model::version::ShoalVersion;
use shoal_wire::codec;
use shoal_state::store::{Command, Record, State};

fuzz_target!(|data: &[u8]| {
    let Some((split, rest)) = data.split_first() else { return };
    let at = usize::from(*split).min(rest.len());
    let (state, command) = rest.split_at(at);
    let load = |bytes: &[u8]| State::from_records(codec::decode::<Vec<Record>>(bytes, ShoalVersion::CURRENT).ok()?).ok();
    let mut state = load(state).unwrap_or_default();
    if let Ok(command) = codec::decode::<Command>(command, ShoalVersion::CURRENT) {
        let _ = state.apply(state.applied().saturating_add(1), 1, command);
        let bytes = codec::encode(&state.records().collect::<Vec<_>>(), ShoalVersion::CURRENT).expect("failed to encode the state");
        assert_eq!(load(&bytes).expect("failed to decode the encoded state"), state);
    }
});
