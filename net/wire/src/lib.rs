//! Shoal's wire and storage formats. This crate performs no I/O.
//!
//! - `Protocol` and `Kind` list the protocols between nodes and their message kinds.
//! - `codec` encodes and decodes values with size limits, in the format of a given version.
//! - `Body` and `Payload` take that version from a connection, and `tagged` from the data itself.
//! - `v1` defines the messages.
//! - `withhold` reduces a message to the objects that an older version can read.
//!
//! `v1` serializes the structs of `shoal_model` directly. The tests in `tests/golden` fail
//! if their encoding changes. `docs/internals/formats.md` describes how to extend them.
//!
//! # Example
//!
//! ```
//! use shoal_model::NodeId;
//! use shoal_model::version::ShoalVersion;
//! use shoal_wire::codec;
//! use shoal_wire::v1::ManagerAddr;
//!
//! let manager = ManagerAddr { node_id: NodeId::from_u128(1), addr: "10.0.0.1:2377".into() };
//! let mut bytes = codec::encode(&manager, ShoalVersion::CURRENT)?;
//! assert_eq!(codec::decode::<ManagerAddr>(&bytes, ShoalVersion::CURRENT)?, manager);
//!
//! // Trailing bytes are rejected.
//! bytes.push(0);
//! assert!(codec::decode::<ManagerAddr>(&bytes, ShoalVersion::CURRENT).is_err());
//! # Ok::<(), codec::CodecError>(())
//! ```

#![forbid(unsafe_code)]

pub mod codec;
mod payload;
mod protocol;
pub mod tagged;
pub mod v1;
pub mod withhold;

pub use payload::{Body, Payload, Raw, Report};
pub use protocol::{Kind, Protocol};
