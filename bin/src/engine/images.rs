//! Image requests to the engine of any node. The responses are untrusted.

use std::io;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::header::HOST;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use shoal_actors::engine::{EngineConnection, InspectedImage};
use shoal_model::{EngineImage, NodeId, Reference};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// Maximum size of a JSON response.
const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// The limit of the overlay file system.
const LAYERS_MAX: usize = 128;

#[derive(serde::Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ImageJson {
    id: String,
    repo_digests: Option<Vec<String>>,
    created: Option<String>,
    size: u64,
    #[serde(rename = "RootFS")]
    root_fs: Option<RootFsJson>,
}

#[derive(serde::Deserialize)]
#[serde(rename_all = "PascalCase")]
struct RootFsJson {
    layers: Option<Vec<String>>,
}

fn unexpected(status: StatusCode) -> io::Error {
    io::Error::other(format!("the engine responded with status {status}"))
}

pub(super) async fn inspect(
    engine: EngineConnection,
    node: NodeId,
    name: &str,
) -> io::Result<Option<InspectedImage>> {
    let path = format!("/images/{}/json", utf8_percent_encode(name, NON_ALPHANUMERIC));
    let response = send_get(engine, &path).await?;
    let json: ImageJson = match response.status() {
        StatusCode::OK => read_json(response).await?,
        StatusCode::NOT_FOUND => return Ok(None),
        status => return Err(unexpected(status)),
    };
    let reference = Reference::parse(name);
    let mut pulled = json.repo_digests.iter().flatten().map(|name| Reference::parse(name));
    let digest =
        reference.sha256().or_else(|| pulled.find(|other| other.has_repository_of(&reference))?.sha256());
    let image = EngineImage { node, id: json.id.parse().map_err(io::Error::other)?, digest, size: json.size };
    let created = json.created.and_then(|text| OffsetDateTime::parse(&text, &Rfc3339).ok());
    let layers = json.root_fs.and_then(|root| root.layers).unwrap_or_default();
    let layers = layers.iter().take(LAYERS_MAX).map_while(|layer| layer.parse().ok()).collect();
    Ok(Some(InspectedImage { image, layers, created: created.map_or(0, OffsetDateTime::unix_timestamp) }))
}

async fn read_json<T: serde::de::DeserializeOwned>(response: Response<Incoming>) -> io::Result<T> {
    let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await;
    // The parser's message would quote the response, which may come from a worker.
    serde_json::from_slice(&body.map_err(io::Error::other)?.to_bytes())
        .map_err(|_| io::Error::other("the engine sent an invalid response"))
}

async fn send_get(connection: EngineConnection, path: &str) -> io::Result<Response<Incoming>> {
    let (mut sender, driver) = http1::handshake(TokioIo::new(connection)).await.map_err(io::Error::other)?;
    tokio::spawn(async move {
        if let Err(error) = driver.await {
            tracing::debug!(%error, "engine connection failed");
        }
    });
    let request = Request::get(path).header(HOST, "docker").body(Empty::<Bytes>::new());
    sender.send_request(request.map_err(io::Error::other)?).await.map_err(io::Error::other)
}
