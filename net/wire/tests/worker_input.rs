//! Checks that `docs/internals/worker-input.md` lists every message kind and every field that a
//! worker can send.

use serde::de::{DeserializeOwned, Deserializer, Error as _, Visitor, value};
use shoal_agent::alerts::Alert;
use shoal_model::{EngineInfo, NetworkRequest, NodeDescription, NodeTrust, Platform, Resources, TaskStatus};
use shoal_wire::{Kind, v1};

const PAGE: &str = include_str!("../../../docs/internals/worker-input.md");

/// Records the field or variant names that a derived `Deserialize` passes to the deserializer.
struct Names<'a>(&'a mut &'static [&'static str]);

impl<'de> Deserializer<'de> for Names<'_> {
    type Error = value::Error;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, value::Error> {
        Err(value::Error::custom("no data"))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, value::Error> {
        *self.0 = fields;
        self.deserialize_any(visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, value::Error> {
        self.deserialize_struct(name, variants, visitor)
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit
        unit_struct newtype_struct seq tuple tuple_struct map identifier ignored_any
    }
}

fn names<T: DeserializeOwned>() -> &'static [&'static str] {
    let mut names: &[&str] = &[];
    let _ = T::deserialize(Names(&mut names));
    assert!(!names.is_empty(), "{} is neither a struct nor an enum", std::any::type_name::<T>());
    names
}

/// Returns the first column of every table row.
fn rows() -> impl Iterator<Item = &'static str> {
    PAGE.lines().filter_map(|line| line.strip_prefix('|')?.split('|').next())
}

fn is_listed(cell: &str, name: &str) -> bool {
    cell.contains(&format!("`{name}`"))
}

#[test]
fn every_message_kind_is_listed_in_worker_input_doc() {
    let kinds = Kind::ALL.iter().map(|kind| kind.name());
    let missing: Vec<_> = kinds.filter(|kind| !rows().any(|cell| is_listed(cell, kind))).collect();
    assert!(missing.is_empty(), "add {missing:?} to docs/internals/worker-input.md");
}

#[test]
fn every_field_from_a_worker_is_listed_in_worker_input_doc() {
    // Each name must be in a row that also names the message.
    let messages = [
        ("Hello", names::<v1::Hello>()),
        ("Join", names::<v1::JoinRequest>()),
        ("Renew", names::<v1::RenewRequest>()),
        ("Reissue", names::<v1::ReissueRequest>()),
        ("Reauthenticate", names::<v1::NodeSignature>()),
        ("Session", names::<v1::SessionRequest>()),
        ("FromNode", names::<v1::FromNode>()),
        ("Described", names::<NodeDescription>()),
        ("Described", names::<Platform>()),
        ("Described", names::<Resources>()),
        ("Described", names::<EngineInfo>()),
        ("Reports", names::<v1::TaskReport>()),
        ("Reports", names::<TaskStatus>()),
        ("Reports", names::<shoal_model::ContainerStatus>()),
        ("Trust", names::<NodeTrust>()),
        ("Attach", names::<v1::AttachRequest>()),
        ("Attach", names::<NetworkRequest>()),
        ("ContainerRecords", names::<v1::RecordsRequest>()),
        ("ContainerRecords", names::<shoal_agent::container_reports::ContainerReport>()),
        ("ContainerCall", names::<v1::ContainerReply>()),
        ("ContainerCall", names::<shoal_agent::task::EngineCreated>()),
        ("ContainerCall", names::<shoal_agent::task::CreateFailure>()),
        ("VolumeCall", names::<v1::VolumeReply>()),
        ("VolumeCall", names::<v1::VolumeOutcome>()),
        ("VolumeCall", names::<shoal_state::protection::RecoveryPoint>()),
        ("VolumeCall", names::<shoal_state::storage::VolumeError>()),
        ("Discovery", names::<v1::DiscoveryCall>()),
        ("Discovery", names::<shoal_state::discovery::Request>()),
        ("Feed", names::<v1::FeedRequest>()),
        ("Input", names::<v1::InputRequest>()),
        ("Metrics", names::<v1::NodeMetrics>()),
        ("Metrics", names::<Alert>()),
        ("Metrics", names::<shoal_agent::traffic::RouteReport>()),
        ("Metrics", names::<shoal_agent::traffic::Outlier>()),
        ("Metrics", names::<shoal_agent::overlay::NodePath>()),
        ("Metrics", names::<shoal_agent::port_errors::PortError>()),
        ("Problems", names::<v1::ProblemReport>()),
        ("Problems", names::<v1::ReportedProblem>()),
        ("History", names::<shoal_agent::metrics::Point>()),
        ("Logs", names::<shoal_agent::logs::LogBatch>()),
        ("Logs", names::<shoal_agent::logs::LogSource>()),
        ("Logs", names::<shoal_agent::logs::LogLine>()),
        ("Wake", names::<v1::WakeRequest>()),
        ("PeerStatus", names::<v1::PeerStatus>()),
        ("Instance", names::<v1::Instance>()),
        ("Diagnose", names::<v1::Finding>()),
        ("Restore", names::<v1::RestoreReply>()),
        ("ConnectRequest", names::<v1::ConnectRequest>()),
    ];
    let fields = messages.iter().flat_map(|(message, names)| names.iter().map(move |name| (*message, *name)));
    let missing: Vec<_> = fields
        .filter(|(message, name)| !rows().any(|cell| is_listed(cell, message) && is_listed(cell, name)))
        .collect();
    assert!(missing.is_empty(), "add {missing:?} to docs/internals/worker-input.md");
}
