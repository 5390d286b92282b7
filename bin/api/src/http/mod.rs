//! HTTP building blocks: listeners, bodies, paths, queries and errors.

pub mod accept;
pub(crate) mod body;
pub(crate) mod case_insensitive;
pub(crate) mod client;
pub(crate) mod cross_site;
pub(crate) mod decode;
pub(crate) mod download;
pub(crate) mod error;
pub(crate) mod input;
pub(crate) mod lenient;
pub(crate) mod listen;
pub(crate) mod path;
pub(crate) mod query;
pub(crate) mod rejections;
pub(crate) mod reply;
pub(crate) mod routes;
pub mod shutdown;
pub(crate) mod stale;
pub(crate) mod tls;
pub(crate) mod unread;
pub(crate) mod write_timeout;
