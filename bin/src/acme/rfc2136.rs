//! Changes TXT records with DNS updates (RFC 2136) that are signed with TSIG (RFC 8945).

use std::time::UNIX_EPOCH;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use hickory_proto::op::{Message, ResponseCode, update_message};
use hickory_proto::rr::rdata::TXT;
use hickory_proto::rr::rdata::tsig::TsigAlgorithm;
use hickory_proto::rr::{Name, RData, Record, TSigner};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::dns::{Change, RECORD_TTL, UpdateError};

/// The tolerated difference between the clocks, in seconds.
const FUDGE: u16 = 300;

/// Parses a key in the notation of `nsupdate -y`.
fn signer(key: &str) -> Option<TSigner> {
    let (rest, secret) = key.rsplit_once(':')?;
    let (algorithm, name) = rest.split_once(':').unwrap_or(("hmac-sha256", rest));
    if name.contains(':') {
        return None;
    }

    let algorithm = match algorithm {
        "hmac-sha256" => TsigAlgorithm::HmacSha256,
        "hmac-sha384" => TsigAlgorithm::HmacSha384,
        "hmac-sha512" => TsigAlgorithm::HmacSha512,
        _ => return None,
    };
    TSigner::new(BASE64_STANDARD.decode(secret).ok()?, algorithm, Name::from_ascii(name).ok()?, FUDGE).ok()
}

fn signed_update(change: Change<'_>, signer: &TSigner) -> anyhow::Result<Vec<u8>> {
    let zone = Name::from_ascii(format!("{}.", change.zone))?;
    let name = Name::from_ascii(format!("{}.", change.name))?;
    let record = Record::from_rdata(name, RECORD_TTL, RData::TXT(TXT::try_from(change.value.to_owned())?));

    let mut update = if change.is_present {
        update_message::append(record.into(), zone, false, false)
    } else {
        update_message::delete_by_rdata(record.into(), zone, false)
    };
    update.finalize(signer, UNIX_EPOCH.elapsed()?.as_secs())?;

    Ok(update.to_vec()?)
}

async fn send(server: &str, change: Change<'_>, signer: &TSigner) -> anyhow::Result<ResponseCode> {
    let request = signed_update(change, signer)?;
    let length = u16::try_from(request.len())?.to_be_bytes();

    let mut stream = TcpStream::connect(server).await?;
    stream.write_all(&[&length, &request[..]].concat()).await?;

    let mut response = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut response).await?;

    // A forged success only makes the CA's validation fail, so the response is not verified.
    Ok(Message::from_vec(&response)?.metadata.response_code)
}

pub(super) async fn apply(server: &str, change: Change<'_>) -> Result<(), UpdateError> {
    let signer = signer(change.credentials).ok_or(UpdateError::InvalidKey)?;

    match send(server, change, &signer).await {
        Ok(ResponseCode::NoError) => Ok(()),
        Ok(code) => Err(UpdateError::ServerRejected { server: server.to_owned(), code }),
        Err(cause) => Err(UpdateError::ServerUnreachable { server: server.to_owned(), cause }),
    }
}
