//! Golden-byte tests for the version 1 wire and storage formats. Once a layout is released, its
//! bytes must not change. `docs/internals/formats.md` describes how to extend it.
//!
//! After adding a message, regenerate the file with `UPDATE_GOLDEN=1 cargo test -p shoal-wire
//! --test golden`.
#![allow(clippy::unwrap_used)]

mod containers;
mod discovery;
mod ingress;
mod networks;
mod notifications;
mod objects;
mod operations;
mod protection;
mod round_trips;
mod samples;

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
use crate::samples::*;

const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/v1.txt");

fn records(state: &State) -> Vec<Record> {
    state.records().collect()
}

/// Returns the state that results from encoding and decoding each record.
fn decoded(records: &[Record]) -> State {
    State::from_records(records.iter().map(|record| codec::decode_record(&bytes(record)).unwrap())).unwrap()
}

fn bytes<T: serde::Serialize>(value: &T) -> Vec<u8> {
    codec::encode(value).unwrap()
}

#[test]
fn encodings_match_golden_bytes() {
    let mut text = String::new();
    for (name, bytes) in samples() {
        let hex = bytes.iter().fold(String::new(), |mut hex, b| {
            let _ = write!(hex, "{b:02x}");
            hex
        });
        let _ = writeln!(text, "{name}: {hex}");
    }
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
