//! The messages between a daemon and its proxies.
//!
//! A connection starts with one byte that selects its purpose. Each message then has a 32-bit
//! length. A daemon also talks to the retired proxies of earlier versions, so variants are only
//! appended, and a proxy ignores messages that it cannot decode.
//!
//! A daemon learns a proxy's version from its [`Hello`], and [tags](shoal_wire::tagged) its
//! messages with the older of the two. A proxy responds in the format of the message that it has
//! received.

use std::io::{self, Read};
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use shoal_agent::dns::ContainerResolver;
use shoal_agent::feed::Update;
use shoal_agent::mesh::{Exclusions, IngressChange, OpenConnections, Origins, Perimeter, Routes};
use shoal_agent::traffic::{PathCounts, PathLabel};
use shoal_model::version::ShoalVersion;
use shoal_model::{AttachmentId, NodeId, ServiceId, TaskId};
use shoal_state::store::is_readable;
use shoal_wire::codec::{CodecError, RECORD_BYTES_MAX};
use shoal_wire::tagged;
use shoal_wire::withhold::{Withhold, encode_readable};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use crate::dns::DnsStats;
use crate::mesh::{Location, MeshStats};

/// A daemon's session. The proxy sends [`Hello`] and then [`ToDaemon`], and receives [`ToProxy`].
pub(super) const SESSION: u8 = b'S';
/// One [`Query`] and its [`Answer`].
pub(super) const QUERY: u8 = b'Q';
/// A newer proxy asks for the sockets.
pub(super) const RETIRE: u8 = b'R';

pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);

/// Always in the format of [`ShoalVersion::BASE`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Hello {
    /// The proxy's version, which determines the messages that it can decode.
    pub(super) version: ShoalVersion,
    /// Identifies the proxy's program and settings.
    pub(super) fingerprint: Vec<u8>,
    pub(super) is_retired: bool,
    pub(super) has_routes: bool,
    /// Whether another daemon has a session, in which case this one ends.
    pub(super) is_taken: bool,
    /// The proxy's descriptor of the overlay namespace, or the reason why it has none.
    pub(super) overlay: Result<i32, String>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum ToProxy {
    Heartbeat,
    /// The daemon is stopping and will not be replaced soon.
    Stop,
    /// The node has left its cluster.
    Leave,
    /// Route updates, which are applied together.
    Routes(Vec<Routes>),
    /// Changes to the catalog. The first of a session apply to an empty one.
    Catalog(Vec<Update>),
    Exclusions(Exclusions),
    Resolver(AttachmentId, Option<ContainerResolver>),
    PeerRestarting(NodeId),
    /// The response to the call with this number.
    Response(u64, Result<Response, String>),
    Perimeter(Perimeter),
    /// Changes to the HTTP ingress, which are applied together.
    Ingress(Vec<IngressChange>),
    /// A proxy of version 0.3 ignores it.
    Origins(Origins),
}

impl Withhold for ToProxy {
    fn for_reader(&self, version: ShoalVersion) -> Self {
        match self {
            Self::Routes(routes) => Self::Routes(routes.for_reader(version)),
            Self::Catalog(updates) => Self::Catalog(updates.for_reader(version)),
            Self::Perimeter(perimeter) => Self::Perimeter(perimeter.for_reader(version)),
            Self::Ingress(changes) => Self::Ingress(changes.for_reader(version)),
            Self::Resolver(id, resolver) => {
                Self::Resolver(*id, resolver.clone().filter(|it| is_readable(it, version)))
            }
            other => other.clone(),
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum ToDaemon {
    Heartbeat,
    Call(u64, Call),
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Call {
    Locate(TaskId),
    Wake(ServiceId),
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum Response {
    Location(Location),
    Hold(Option<Duration>),
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) enum Query {
    Mesh,
    Names,
    /// Starts or continues draining a task.
    Drain(TaskId),
    TunneledRequests,
    /// Since version 0.5.
    Paths(ServiceId),
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Answer {
    Mesh(MeshStats),
    Names(DnsStats),
    Open(OpenConnections),
    /// `None` if the proxy does not respond.
    Paths(Option<Vec<(PathLabel, PathCounts)>>),
}

fn with_length(body: &[u8]) -> io::Result<Vec<u8>> {
    Ok([&u32::try_from(body.len()).map_err(io::Error::other)?.to_be_bytes(), body].concat())
}

pub(super) fn encode(message: &impl Serialize, version: ShoalVersion) -> io::Result<Vec<u8>> {
    with_length(&tagged::encode(message, version).map_err(io::Error::other)?)
}

/// Encodes the part of a message that a proxy of `version` can read, which may be nothing. Calls
/// `on_withheld` if that is not all of it.
pub(super) fn encode_for_proxy(
    message: &ToProxy,
    version: ShoalVersion,
    on_withheld: impl FnOnce(&CodecError),
) -> io::Result<Vec<u8>> {
    match encode_readable(message, version, tagged::encode, on_withheld) {
        Ok(body) => with_length(&body),
        Err(CodecError::TooNew { .. }) => Ok(Vec::new()),
        Err(error) => Err(io::Error::other(error)),
    }
}

/// Fails with `InvalidData` if the message is of an unknown kind. The next one can still be read.
fn decode<T: DeserializeOwned>(body: &[u8]) -> io::Result<T> {
    tagged::decode(body).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

fn buffer(length: [u8; 4]) -> io::Result<Vec<u8>> {
    let length = u32::from_be_bytes(length) as usize;
    if length > RECORD_BYTES_MAX { Err(io::Error::other("message too long")) } else { Ok(vec![0; length]) }
}

pub(super) async fn send(
    to: &mut (impl AsyncWrite + Unpin),
    message: &impl Serialize,
    version: ShoalVersion,
) -> io::Result<()> {
    to.write_all(&encode(message, version)?).await
}

/// Returns the next message, and the version of its format.
pub(super) async fn receive<T: DeserializeOwned>(
    from: &mut (impl AsyncRead + Unpin),
) -> io::Result<(T, ShoalVersion)> {
    let mut body = buffer(from.read_u32().await?.to_be_bytes())?;
    from.read_exact(&mut body).await?;
    Ok((decode(&body)?, tagged::version(&body)))
}

pub(super) fn receive_blocking<T: DeserializeOwned>(from: &mut impl Read) -> io::Result<T> {
    let mut length = [0; 4];
    from.read_exact(&mut length)?;
    let mut body = buffer(length)?;
    from.read_exact(&mut body)?;
    decode(&body)
}

/// Returns the fingerprint of a proxy that runs this process's program with `config`.
pub(super) fn fingerprint(config: Option<&super::Config>) -> io::Result<Vec<u8>> {
    use std::os::unix::fs::MetadataExt as _;
    let program = std::fs::metadata("/proc/self/exe")?;
    encode(
        &(program.dev(), program.ino(), program.mtime(), program.mtime_nsec(), config),
        ShoalVersion::CURRENT,
    )
}
