//! Checks the streams, journals and listings that releases have recorded.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_model::{Timestamp, VolumeId, VolumeStamp};
use shoal_state::protection::Consistency;
use shoal_state::storage::{DataReader as _, VolumeError};

use super::entry::{Attributes, Entry, Kind};
use super::index::{Fingerprint, segment_fingerprint, send_listing};
use super::pipe;
use super::record::{Capture, Change, Header, Record, Summary};
use super::tests::{block_on, stream};
use crate::id_map::IdMap;
use crate::released::released;
use crate::volume_data::Root;

fn records() -> Vec<Record> {
    let xattrs = BTreeMap::from([(b"user.a".to_vec(), vec![1])]);
    let attributes = Attributes { mode: 0o640, uid: 2, gid: 3, modified: -4, accessed: 5, xattrs };
    let labels = BTreeMap::from([("a".to_owned(), "b".to_owned())]);
    let stamp = Some(VolumeStamp::new(VolumeId::from_u128(u128::MAX)));
    let mut records = vec![Record::Base(Some(6)), Record::Volume(7), Record::Begin(Header { labels, stamp })];
    let mut listing = Fingerprint::default();
    for (change, kind) in [
        (Change::Unchanged, Kind::Directory),
        (Change::Replaced, Kind::Symlink(b"c".to_vec())),
        (Change::Replaced, Kind::HardLink(b"d".to_vec())),
        (Change::Replaced, Kind::Fifo),
        (Change::Replaced, Kind::Socket),
        (Change::Replaced, Kind::Whiteout),
        (Change::Patched, Kind::File { size: 20 }),
    ] {
        let entry = Entry { path: b"e/f".to_vec(), kind, attributes: attributes.clone() };
        listing.add_entry(&entry);
        records.push(Record::Entry(change, entry));
    }
    records.extend([
        Record::Data { offset: 8, fingerprint: segment_fingerprint(8, b"g"), data: b"g".to_vec() },
        Record::Hole { offset: 9, length: 11 },
        Record::KeepAlive,
        Record::End(Summary { pass: 12, listing: listing.finish(), bytes: 13, digest: None }),
        Record::Captured(Capture {
            at: Timestamp(14),
            pause: Duration::from_millis(15),
            is_unchanged: true,
            consistency: Consistency::Unknown,
        }),
        Record::Result(Ok(())),
        Record::Result(Err(VolumeError::Disk("h".into()))),
    ]);
    records
}

#[test]
fn released_stream_is_decoded() {
    let current: Vec<u8> = records().iter().flat_map(|record| record.encode().unwrap()).collect();
    for recorded in released("records/volume-stream", &current) {
        let mut input = &recorded[..];
        for record in records() {
            assert_eq!(Record::decode(&mut input).unwrap(), record);
        }
        assert!(input.is_empty());
    }
}

#[test]
fn released_listing_is_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().to_owned();
    std::fs::write(root.join("file"), "data").unwrap();
    let (mut writer, mut reader) = stream();
    let work = move |output: &mut pipe::Pipe| send_listing(&Root::private(&root), &IdMap::default(), output);
    block_on(pipe::run(None, Some(&mut writer), work)).unwrap();
    let current = block_on(reader.read()).unwrap().unwrap();
    assert_eq!(current.len(), 64, "expected one segment and the end");
    for recorded in released("records/volume-listing", &current) {
        assert_eq!(recorded, current);
    }
}
