//! Golden-byte tests for the version 1 wire and storage formats. Once a layout is released, its
//! bytes must not change. `docs/internals/formats.md` describes how to extend it.
//!
//! After adding a message, regenerate the file with `UPDATE_GOLDEN=1 cargo test -p shoal-wire
//! --test golden`. That does not change the lines that a release has recorded.
#![allow(clippy::unwrap_used)]

mod backup_files;
mod containers;
mod departures;
mod discovery;
mod drills;
mod ingress;
mod mounts;
mod networks;
mod next_version;
mod notifications;
mod objects;
mod one_offs;
mod operations;
mod protection;
#[path = "../../../../tests/releases/released.rs"]
mod released;
mod restores;
mod round_trips;
mod samples;
mod sources;
mod stack_releases;
mod stacks;
mod takeovers;
mod traffic;
mod uploads;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use shoal_agent::alerts::{Alert, AlertId};
use shoal_agent::container_reports::ContainerReport;
use shoal_agent::image::{ImageOffer, ImageRequest};
use shoal_agent::mesh::{Backend, Options, Reach, Route, RouteNetwork, RouteOwner, Routes};
use shoal_agent::metrics::{Sample, Subject};
use shoal_agent::task::{CreateFailure, EngineCreated, Input};
use shoal_model::version::{ShoalVersion, TooOld};
use shoal_model::*;
use shoal_model::{AlertKind, Balance, Metric, NetworkRequest, ObjectId};
use shoal_state::store::{
    ApplyError, Command, Expect, NewTask, Record, RootChange, SpecSource, State, Write,
};
use shoal_wire::codec;
use shoal_wire::v1::*;

use crate::containers::*;
use crate::discovery::*;
use crate::networks::*;
use crate::objects::*;
use crate::operations::*;
use crate::released::released;
use crate::samples::*;

const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/v1.txt");

fn records(state: &State) -> Vec<Record> {
    state.records().collect()
}

/// Returns the state that results from encoding and decoding each record.
fn decoded(records: &[Record]) -> State {
    State::from_records(
        records.iter().map(|record| codec::decode_record(&bytes(record), ShoalVersion::BASE).unwrap()),
    )
    .unwrap()
}

/// Encodes a sample of the first release. One for a marked field needs the version of its mark.
fn bytes<T: serde::Serialize>(value: &T) -> Vec<u8> {
    codec::encode(value, ShoalVersion::BASE).unwrap()
}

/// Returns one line for each sample, and for each constant that nodes exchange.
fn golden_text() -> String {
    let mut text = String::new();
    for (name, bytes) in samples() {
        let hex = bytes.iter().fold(String::new(), |mut hex, b| {
            let _ = write!(hex, "{b:02x}");
            hex
        });
        let _ = writeln!(text, "{name}: {hex}");
    }
    for kind in shoal_wire::Kind::ALL {
        let _ = writeln!(text, "kind {}: {} in {:?}", kind.name(), *kind as u16, kind.protocol());
    }
    for protocol in shoal_wire::Protocol::ALL {
        for name in protocol.alpn() {
            let _ = writeln!(text, "protocol {protocol:?}: {name}");
        }
    }
    let statuses = [connect_status::CONNECTED, connect_status::FAILED, connect_status::DRAINING];
    let _ = writeln!(text, "connect status: {statuses:?}");
    let option = EndpointOption {
        network: NetworkId::from_u128(9),
        mtu: 1400,
        gateways: vec!["10.1.0.1".parse().unwrap(), "fd00::1".parse().unwrap()],
        is_internal: true,
        tenant: Some("shop".into()),
    };
    let _ = writeln!(text, "endpoint option: {}={option}", EndpointOption::KEY);
    text
}

#[test]
fn released_encodings_are_unchanged() {
    let text = golden_text();
    for recorded in released("golden.txt", text.as_bytes()) {
        for line in String::from_utf8(recorded).unwrap().lines() {
            assert!(
                text.lines().any(|now| now == line),
                "a released encoding changed; see docs/internals/formats.md: {line}"
            );
        }
    }
}

#[test]
fn encodings_match_golden_bytes() {
    let text = golden_text();
    if std::env::var("UPDATE_GOLDEN").is_ok_and(|value| value == "1") {
        std::fs::create_dir_all(std::path::Path::new(FILE).parent().unwrap()).unwrap();
        std::fs::write(FILE, &text).unwrap();
    }
    let known = std::fs::read_to_string(FILE).unwrap();
    for (now, known) in text.lines().zip(known.lines()) {
        assert_eq!(now, known, "the version 1 encoding changed");
    }
    assert_eq!(text.lines().count(), known.lines().count());
}
