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

use super::{Change, RECORD_TTL};

/// The tolerated difference between the clocks, in seconds.
const FUDGE: u16 = 300;

/// Parses a key in the notation of `nsupdate -y`.
fn signer(key: &str) -> Option<TSigner> {
    let (algorithm, name, secret) = match Vec::from_iter(key.split(':'))[..] {
        ["hmac-sha256", name, secret] | [name, secret] => (TsigAlgorithm::HmacSha256, name, secret),
        ["hmac-sha384", name, secret] => (TsigAlgorithm::HmacSha384, name, secret),
        ["hmac-sha512", name, secret] => (TsigAlgorithm::HmacSha512, name, secret),
        _ => return None,
    };
    TSigner::new(BASE64_STANDARD.decode(secret).ok()?, algorithm, Name::from_ascii(name).ok()?, FUDGE).ok()
}

pub(super) async fn apply(server: &str, change: Change<'_>) -> Result<(), String> {
    let signer = signer(change.credentials)
        .ok_or("invalid TSIG key: expected hmac-sha256:NAME:SECRET in the secret")?;
    let exchange = async {
        let (zone, name) =
            (Name::from_ascii(format!("{}.", change.zone))?, Name::from_ascii(format!("{}.", change.name))?);
        let records =
            Record::from_rdata(name, RECORD_TTL, RData::TXT(TXT::new(vec![change.value.to_owned()]))).into();
        let mut update = match change.is_present {
            true => update_message::append(records, zone, false, false),
            false => update_message::delete_by_rdata(records, zone, false),
        };
        update.finalize(&signer, UNIX_EPOCH.elapsed()?.as_secs())?;
        let (request, mut stream) = (update.to_vec()?, TcpStream::connect(server).await?);
        stream.write_all(&[&u16::try_from(request.len())?.to_be_bytes(), &request[..]].concat()).await?;
        let mut response = vec![0; stream.read_u16().await?.into()];
        stream.read_exact(&mut response).await?;
        // A forged success only makes the CA's validation fail, so the response is not verified.
        anyhow::Ok(Message::from_vec(&response)?.metadata.response_code)
    };
    match exchange.await.map_err(|error| format!("{server}: {error}"))? {
        ResponseCode::NoError => Ok(()),
        code => {
            Err(format!("{server} responds with \"{code}\": check the TSIG key and the zone's update policy"))
        }
    }
}
