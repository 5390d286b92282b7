//! Shoal's wire and storage formats. This crate performs no I/O.
//!
//! - `Protocol` and `Kind` list the protocols between nodes and their message kinds.
//! - `codec` encodes and decodes values with size limits.
//! - `v1` defines the messages.
//!
//! `v1` serializes the structs of `shoal_model` directly. The tests in `tests/golden` fail
//! if their encoding changes. `docs/internals/formats.md` describes how to extend them.
//!
//! # Example
//!
//! ```
//! use shoal_model::NodeId;
//! use shoal_wire::codec;
//! use shoal_wire::v1::ManagerAddr;
//!
//! let manager = ManagerAddr { node_id: NodeId::from_u128(1), addr: "10.0.0.1:2377".into() };
//! let mut bytes = codec::encode(&manager)?;
//! assert_eq!(codec::decode::<ManagerAddr>(&bytes)?, manager);
//!
//! // Trailing bytes are rejected.
//! bytes.push(0);
//! assert!(codec::decode::<ManagerAddr>(&bytes).is_err());
//! # Ok::<(), codec::CodecError>(())
//! ```

#![forbid(unsafe_code)]

pub mod codec;
mod protocol;
pub mod v1;

pub use protocol::{Kind, Protocol};
